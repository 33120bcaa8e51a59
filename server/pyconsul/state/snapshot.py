"""Write and read ``state.bin``, the state snapshot in Consul's format.

The file has a header, followed by records in Consul's order. Each record is a type byte
and one msgpack value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

import msgspec

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.state import identity
from pyconsul.state.commands import (
    KVS,
    REGISTER,
    SKIPPED_TYPES,
    SYSTEM_METADATA,
    TOMBSTONE,
)
from pyconsul.state.memdb.schema import (
    TRANSIENT_INDEX_PREFIX,
    plain_map,
    with_default_indexes,
)
from pyconsul.state.rules.versions import RULES, Rules
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.tables import kv_history, overrides, virtual_ips
from pyconsul.state.tables.all import Tables
from pyconsul.state.tables.catalog import CONNECT, EXTINCTION, SERVICE, Catalog
from pyconsul.state.unused_records import (
    UNUSED_TYPES,
    describe_unused,
    imported_from,
    record_since,
)
from pyconsul.types.catalog_keys import LOCAL, Scope, split_scope
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    decode,
    from_plain,
    pack,
    to_plain,
    unpack,
)
from pyconsul.types.kv.history import UndonePeriod
from pyconsul.types.messages import Row
from pyconsul.types.overrides.records import Override
from pyconsul.types.records import DirEntry, HealthCheck, Node, NodeService

INDEX, CHUNKING = 16, 29
_ORDER = (0, 6, 3, 17, 19, 23, 25, 27, 4, 2, 5, 7, 9, 12, 13, 14, 15, 22, 30, 31, 11)
"""The type bytes of snapshot records, in the order in which Consul writes them.

Record types that are not listed are written last.
"""

_LOG_RULES = "LogRules"
HEADER_FIELDS = frozenset(
    (
        "LastIndex",
        _LOG_RULES,
        "SamenessGroups",
        *(virtual_ips.HEADER_FIELD, overrides.HEADER_FIELD),
    )
)
_KV_HISTORY = "KVHistory"
"""The field of an index record that holds a part of KV history. Consul ignores it."""
_SLICE = 1000  # records per chunk
_PEER_INDEX = re.compile(r"peer\.([^:]+):(.*)", re.DOTALL)
"""The name of a catalog index since Consul 1.13; the peer ``~`` is the local scope."""
_CATALOG_INDEXES = ("nodes", "services", "checks", EXTINCTION)
_NodeParts = tuple[Node, list[NodeService], list[Row]]


# The errors that untyped nested fields cause when they have an unexpected shape.
MALFORMED_ERRORS = (AttributeError, LookupError, TypeError, ValueError)


class Snapshot:
    """A point-in-time copy of the state store that can be written as ``state.bin``.

    Creating it copies each table's references to its records, but not the records
    themselves.
    """

    __slots__ = (
        "_chunks",
        "_groups",
        "_header",
        "_indexes",
        "_overrides",
        "_parts",
        "_service_names",
        "_virtual_ips",
        "last_index",
    )

    def __init__(self, tables: Tables, initial_rules: Rules) -> None:
        # Consul and earlier releases ignore the field, but would reject a new record.
        has_changed = tables.rules is not initial_rules
        self._header = {_LOG_RULES: tables.rules.version} if has_changed else {}
        self._indexes = {
            name: index
            for name, index in tables.journal.indexes.items()
            if not name.startswith(TRANSIENT_INDEX_PREFIX)
        }
        # A restore gives this index to the virtual IPs, so it must not be below theirs.
        self.last_index = max(
            tables.virtual_ips.index, max(self._indexes.values(), default=0)
        )
        """The index of the newest change in the snapshot."""
        self._service_names = {
            SERVICE + key: _index_name(catalog.scope, SERVICE + group.name)
            for catalog in tables.catalogs.values()
            for key, group in catalog.groups.items()
        }
        self._groups = tables.config.snapshot_header()
        self._overrides = tables.catalog.overrides.all()
        self._chunks = tables.chunks.to_plain()
        parts: dict[int, Callable[[], Iterator[bytes]]] = {
            REGISTER: _nodes(tables),
            KVS: _keys(tables),
            TOMBSTONE: _tombstones(tables),
            **{
                number: table.snapshot_records()
                for number, table in tables.declared.items()
            },
        }
        if SYSTEM_METADATA in parts:
            parts[SYSTEM_METADATA] = _system_metadata(tables)
        self._parts = [parts.pop(n) for n in _ORDER if n in parts] + [*parts.values()]
        self._virtual_ips, virtual_ip_records = tables.virtual_ips.capture()
        unused = tables.unused  # Only a restore changes this list.
        self._parts = [lambda: iter(unused), *self._parts, virtual_ip_records]
        self._parts.append(_history(tables))

    def chunks(self) -> Iterator[bytes]:
        """Yield ``state.bin`` in slices of about a thousand records."""
        header = {"LastIndex": self.last_index, **self._header, **self._virtual_ips()}
        if self._overrides:
            header[overrides.HEADER_FIELD] = [*map(to_plain, self._overrides)]
        parts = [pack(header | self._groups())]
        for record in self._records():
            parts.append(record)
            if len(parts) >= _SLICE:
                yield b"".join(parts)
                parts = []
        if parts:
            yield b"".join(parts)

    def _records(self) -> Iterator[bytes]:
        for part in self._parts:
            yield from part()
        for name, value in sorted(self._indexes_with_consul_names()):
            yield _record(INDEX, {"Key": name, "Value": value})
        yield _record(CHUNKING, self._chunks)

    def _indexes_with_consul_names(self) -> Iterator[tuple[str, int]]:
        for name, value in self._indexes.items():
            yield (
                self._service_names.get(name) or _index_name(*split_scope(name)),
                value,
            )


def _index_name(scope: Scope, name: str) -> str:
    return f"peer.{scope.peer}:{name}" if scope.peer else name


def _nodes(tables: Tables) -> Callable[[], Iterator[bytes]]:
    nodes: list[_NodeParts] = [
        (
            entry.row.record,
            [instance.registered for instance in entry.instances.values()],
            list(entry.checks.values()),
        )
        for catalog in tables.catalogs.values()
        for entry in catalog.nodes.values()
    ]

    def records() -> Iterator[bytes]:
        for node, services, checks in sorted(nodes, key=_node_name):
            yield from _node_records(node, services, checks)

    return records


def _keys(tables: Tables) -> Callable[[], Iterator[bytes]]:
    rows = tables.kv.all_rows()
    return lambda: (_record(KVS, to_plain(row.record)) for row in rows)


def _history(tables: Tables) -> Callable[[], Iterator[bytes]]:
    parts = tables.kv.history.capture()
    index = {"Key": kv_history.TABLE, "Value": tables.journal.index(kv_history.TABLE)}
    return lambda: (_record(INDEX, {**index, _KV_HISTORY: part}) for part in parts())


def _system_metadata(tables: Tables) -> Callable[[], Iterator[bytes]]:
    table = tables.declared[SYSTEM_METADATA]
    others = table.snapshot_records_without(*identity.KEYS)
    own = [
        _identity_record(key, entry["Value"], entry["ModifyIndex"])
        for key in identity.KEYS
        if (entry := table.find(key))
    ]
    return lambda: chain(others(), own)


def with_restore_id(
    chunks: Iterable[bytes], restore_id: str, index: int
) -> Iterator[bytes]:
    """Replace the restore ID of a ``state.bin`` whose indexes are below ``index``."""
    yield from chunks
    yield _identity_record(identity.RESTORE_ID, restore_id, index)


def with_undone_period(
    chunks: Iterable[bytes], period: UndonePeriod
) -> Iterator[bytes]:
    """Add the period that a restore undoes to those that a ``state.bin`` has."""
    yield from chunks
    yield _record(INDEX, identity.to_undone_record(period))


def without_skipped_records(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Remove the records of ``SKIPPED_TYPES``, which older servers cannot read."""
    header, _, records = split_state(chunks)
    yield pack(header)
    kept = (b"%c%b" % record for record in records if record[0] not in SKIPPED_TYPES)
    yield from iter(lambda: b"".join(islice(kept, _SLICE)), b"")


def _identity_record(key: str, value: str, index: int) -> bytes:
    return _record(INDEX, identity.to_index_record(key, value, index))


def _tombstones(tables: Tables) -> Callable[[], Iterator[bytes]]:
    tombstones = tables.kv.tombstones()
    return lambda: (
        _record(TOMBSTONE, to_plain(DirEntry(key=key, modify_index=index)))
        for key, index in tombstones
    )


def _node_name(item: _NodeParts) -> tuple[str, str]:
    return item[0].peer_name, item[0].node


def _record(number: int, plain: Any) -> bytes:
    return bytes((number,)) + pack(plain)


def _node_records(
    node: Node, services: list[NodeService], checks: list[Row]
) -> Iterator[bytes]:
    plain: Plain = {
        "Address": node.address,
        "Check": None,
        "Checks": None,
        "CreateIndex": node.create_index,
        "Datacenter": node.datacenter,
        "ID": node.id,
        "ModifyIndex": node.modify_index,
        "Node": node.node,
        "NodeMeta": node.meta,
        "Service": None,
        "SkipNodeUpdate": False,
        "TaggedAddresses": node.tagged_addresses,
        "Token": "",
    }
    if node.locality:
        plain["Locality"] = to_plain(node.locality)
    if node.peer_name:
        plain["PeerName"] = node.peer_name
    yield _record(REGISTER, plain)
    for service in sorted(services, key=lambda service: service.id):
        plain["Service"] = to_plain(service)
        yield _record(REGISTER, plain)
    plain["Service"] = None
    for row in sorted(checks, key=lambda row: row.record.check_id):
        plain["Check"] = to_plain(row.record)
        yield _record(REGISTER, plain)


def read_state(tables: Tables, chunks: Iterable[bytes]) -> None:
    """Fill empty tables from ``state.bin``; raises ``MsgpackError``."""
    header, _, records = split_state(chunks)
    version = header.get(_LOG_RULES, tables.rules.version)
    if not isinstance(version, int) or version not in RULES:
        raise MsgpackError(
            f"the snapshot uses log rules {version}, which need a newer pyconsul"
        )
    if version > tables.rules.version:
        tables.use_rules(RULES[version])
    last = header.get("LastIndex")
    last = last if isinstance(last, int) else 0
    tables.virtual_ips.load_header(header, last)
    _load_overrides(tables, header.get(overrides.HEADER_FIELD, []))
    loader = _Loader(tables, last)
    for number, packed in records:
        try:
            loader.load(number, packed)
        except MALFORMED_ERRORS as error:
            raise MsgpackError(f"snapshot record of type {number}: {error}") from error
    try:
        tables.config.load_header(header, last)
    except MALFORMED_ERRORS as error:
        raise MsgpackError(f"sameness groups in the snapshot: {error}") from error
    loader.finish()
    tables.catalog.load_sidecars()


def _load_overrides(tables: Tables, plain: Any) -> None:
    """Load the rules, which then apply to each instance that is loaded."""
    try:
        for rule in (from_plain(item, Override) for item in plain):
            tables.catalog.overrides.put(rule.name, rule)
    except MALFORMED_ERRORS as error:
        raise MsgpackError(f"overrides in the snapshot: {error}") from error


class _Loader:
    """Loads snapshot records into the tables of a state store.

    If the snapshot has no Raft index for a table, the index is derived from the table's
    records.
    """

    def __init__(self, tables: Tables, last_index: int) -> None:
        self._tables = tables
        self._last = last_index
        self._raise_index = tables.journal.raise_index
        self._written: dict[str, int] = {}
        self._identity: dict[str, Plain] = {}

    def load(self, number: int, packed: bytes) -> None:
        if number == KVS:
            entry = decode(packed, DirEntry)
            self._raise_index("kvs", entry.modify_index)
            self._tables.kv.load(entry)
            return
        if number in SKIPPED_TYPES:
            return
        is_unused = number in UNUSED_TYPES and number not in self._tables.declared
        body: Any = None if is_unused else unpack(packed)
        if is_unused or (
            number in virtual_ips.RECORD_TYPES and describe_unused(number, body)
        ):
            self._tables.unused.append(bytes((number,)) + packed)
            self._raise_version(number, body)
        elif number == REGISTER:
            self._node(plain_map(body))
        elif number == TOMBSTONE:
            tombstone = from_plain(body, DirEntry)
            self._raise_index("tombstones", tombstone.modify_index)
            self._tables.kv.load_tombstone(tombstone.key, tombstone.modify_index)
        elif number == SYSTEM_METADATA and as_map(body).get("Key") in identity.KEYS:
            self._identity_entry({"Value": "", "ModifyIndex": 0} | body)
        elif (table := self._tables.declared.get(number)) is not None:
            table.load(body, self._last)
        elif number in virtual_ips.RECORD_TYPES:
            self._tables.virtual_ips.load(number, body, packed, self._last)
            self._raise_version(number, body)
        elif number == INDEX:
            self._index(plain_map(body))
        elif number == CHUNKING:
            self._tables.chunks.load(body)
        else:
            raise MsgpackError(f"Unrecognized msg type {number}")

    def _raise_version(self, number: int, body: Any) -> None:
        tables = self._tables
        tables.readable_since = max(tables.readable_since, record_since(number, body))

    def _index(self, plain: Plain) -> None:
        name, value = plain.get("Key"), plain.get("Value")
        if not isinstance(name, str) or not isinstance(value, int):
            raise MsgpackError("snapshot index record is malformed")
        if entry := identity.from_index_record(name, value):
            self._identity_entry(entry)
            return
        if period := identity.from_undone_record(name, value):
            self._tables.kv.history.undone.append(period)
        if name.startswith(SERVICE):
            name = name.lower()
        self._written[name] = value
        if _KV_HISTORY in plain:
            self._tables.kv.history.load(plain_map(plain[_KV_HISTORY]))

    def _identity_entry(self, entry: Plain) -> None:
        known = self._identity.get(entry["Key"], {})
        if entry["ModifyIndex"] >= known.get("ModifyIndex", 0):
            self._identity[entry["Key"]] = entry

    def _node(self, plain: Plain) -> None:
        catalog = self._tables.catalog_of(imported_from(plain), True)
        prefix, service_key = catalog.scope.prefix, catalog.scope.service_key
        fields = {**plain, "Meta": plain.get("NodeMeta")}
        node = with_default_indexes(from_plain(fields, Node), self._last)
        entry = catalog.load_node(node)
        self._raise_index(prefix + "nodes", node.modify_index)
        if plain.get("Service") is not None:
            service = with_default_indexes(
                from_plain(plain["Service"], NodeService), self._last
            )
            catalog.load_service(entry, service)
            self._raise_index(prefix + "services", service.modify_index)
            self._raise_index(
                f"{prefix}service_kind.{service.kind or 'typical'}",
                service.modify_index,
            )
            # A change to the node also raises the index of its services.
            index = max(service.modify_index, node.modify_index)
            self._raise_index(SERVICE + service_key(service.service), index)
        checks = [plain.get("Check"), *(plain.get("Checks") or ())]
        for body in checks:
            if body is not None:
                self._check(catalog, from_plain(body, HealthCheck), node)

    def _check(self, catalog: Catalog, check: HealthCheck, node: Node) -> None:
        check = with_default_indexes(check, self._last)
        if not check.node:
            check = msgspec.structs.replace(check, node=node.node)
        scope = catalog.scope
        entry = catalog.load_node(node)
        catalog.load_check(entry, check)
        self._raise_index(scope.prefix + "checks", check.modify_index)
        instances = list(entry.instances.values())
        if check.service_id:
            instance = entry.instance(check.service_id)
            instances = [] if instance is None else [instance]
        for instance in instances:
            self._raise_index(
                SERVICE + scope.service_key(instance.svc.service), check.modify_index
            )

    def _adopt_index(self, written: str, peer: str, name: str) -> None:
        """Rename an index such as ``peer.~:service.web``, if pyconsul uses it."""
        scope = LOCAL if peer == "~" else Scope(peer)
        if name.startswith(SERVICE):
            service = scope.service_key(name.removeprefix(SERVICE))
            if service not in self._tables.catalog_of(scope.peer).groups:
                return
            name = SERVICE + service
        elif name in _CATALOG_INDEXES or name.startswith("service_kind."):
            name = scope.prefix + name
        else:
            return
        self._raise_index(name, self._tables.journal.indexes.pop(written))

    def finish(self) -> None:
        tables = self._tables
        for entry in self._identity.values():
            tables.declared[SYSTEM_METADATA].insert(entry, self._last)
        indexes = tables.journal.indexes
        indexes.update(self._written)
        for name in self._written:
            if match := _PEER_INDEX.fullmatch(name):
                self._adopt_index(name, *match.groups())
        tables.kv.finish_loading()
        for catalog in tables.catalogs.values():
            scope = catalog.scope
            for destination, group in catalog.connect.items():
                names = {proxy.svc.service for proxy in group.members.values()}
                # Only the table's index tells when a proxy of another name was removed.
                indexes[CONNECT + destination] = tables.journal.index(
                    scope.prefix + "services",
                    *(SERVICE + scope.service_key(name) for name in names),
                )
