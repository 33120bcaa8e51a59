"""The config entry table, and the gateway services derived from it.

Entries are keyed by kind and name. A gateway's services are derived at read time from
its config entry. Wildcards in that entry are expanded from the catalog.

The Raft command and the snapshot record of a config entry both have type 22. Their body
is a msgpack raw value that contains two nested msgpack values: the kind and the
request.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from msgspec.structs import replace

from pyconsul.entry_kinds.base import Entry, Role
from pyconsul.entry_kinds.ingress_gateway import IngressGateway
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.registry import KINDS, decoded, kind_named, kinds_with
from pyconsul.entry_kinds.sameness_group import (
    DEFAULT_GROUP,
    SamenessGroup,
    uses_groups,
    without_groups,
)
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_intentions import ServiceIntentions
from pyconsul.entry_kinds.terminating_gateway import TerminatingGateway
from pyconsul.mesh.chain import CompileRequest
from pyconsul.mesh.chain_cache import ChainCache
from pyconsul.mesh.entries import Entries as MeshEntries
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import Schema, Table
from pyconsul.state.memdb.watch import Read
from pyconsul.state.rules.chains_v2 import (
    ROUTES_TO_INDEX,
    find_services_routing_to,
    routed_services,
)
from pyconsul.state.rules.consul.entries import (
    REFERS_TO_INDEX,
    Entries,
    referenced_services,
)
from pyconsul.state.rules.entries_consul import check_entry, is_from_consul
from pyconsul.state.rules.versions import Rules
from pyconsul.state.tables.case_conflicts import (
    CaseConflict,
    DroppedRecord,
    find_conflicts,
)
from pyconsul.state.tables.catalog_items import INSTANCES_OF
from pyconsul.state.tables.chain_validation import (
    FAILS_OVER_TO_INDEX,
    failover_services,
    with_failover_callers,
)
from pyconsul.types.catalog_keys import ScopedName, ServiceKey, service_key
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryRequest,
    GatewayService,
    entry_key,
)
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    pack,
    raw_bytes,
    split_values,
    unpack,
    unpack_any_keys,
)
from pyconsul.types.messages import Row
from pyconsul.types.proxy_config import BlockError, validate_free_form
from pyconsul.types.records import NodeService
from pyconsul.types.wire_fields import fill_zero_values, is_zero, without_hash

if TYPE_CHECKING:  # Client agents import this module, but have no catalog.
    from pyconsul.state.tables.catalog import Catalog

CONFIG_ENTRY = 22
GATEWAYS = "gateway-services"
WILDCARD = "*"
BY_SOURCE, BY_LEGACY_ID = "source", "legacy ID"
"""The names of the indexes that find entries by a field of one of their intentions."""

_ROUTING_OF = "routing of "
"""The prefix of the watched item of one service's config entries.

Such an item covers the service's router, splitter, resolver and defaults entries.
"""
_CHAIN_KINDS = kinds_with(Role.CHAIN_INPUT)
_LINKS = "links"
"""The name of the index that finds terminating gateways by a linked service's key."""
_DESTINATIONS = "destinations"
"""The name of the index of ``Destination`` entries, by service key and by ``True``."""
_REACHES = "reaches"
"""The name of the index of the entries that make a service reachable, by its key."""
_REACHABLE_KINDS = kinds_with(Role.REACHABLE)
"""The kinds of config entries that make a service reachable without its own proxy."""
_DIRECT = "dialed directly"
_KIND = "kind"
_HEADER_FIELD = "SamenessGroups"
_DEFAULT_GROUPS = "default sameness groups"
_API_GATEWAYS = "api-gateways"
_API_GATEWAY_KINDS = kinds_with(Role.API_GATEWAY)
_CONSUL, _ANY_SERVICE = service_key("consul"), service_key(WILDCARD)
_GATEWAY_KINDS = kinds_with(Role.GATEWAY)
_LIMIT = 64 << 20
_WITH_STATUS = "upsert-with-status-cas"
_OPERATIONS = ("upsert", "upsert-cas", _WITH_STATUS, "delete", "delete-cas")
_KINDS_WITH_STATUS = ("api-gateway", "http-route", "tcp-route")
"""The kinds whose ``Status`` only the leader's ``_WITH_STATUS`` operation changes."""


def _entry_in[E: Entry](
    rows: dict[tuple[str, str], Row],
    default_groups: Mapping[Any, Collection[Any]],
    kind: type[E],
    name: str,
) -> E | None:
    """Return a config entry's content, or ``None`` if the entry is not in ``rows``.

    This is not a method, because the table would form a reference cycle if it stored
    its own bound method.
    """
    if name == DEFAULT_GROUP and kind is SamenessGroup:
        # Concurrent writes can create two, which must not make servers disagree.
        keys = default_groups.get(True)
        return kind.of(rows[min(keys)].record) if keys else None
    # This inlines ``row``, because each read of a cached chain repeats its lookups.
    row = rows.get((kind.KIND, name)) or rows.get(entry_key(kind.KIND, name))
    return None if row is None else kind.of(row.record)


class ConfigEntryTable(Table[ConfigEntry]):
    """Stores config entries by kind and name.

    It also answers queries for gateway services and discovery chains.
    """

    __slots__ = ("_catalog", "_chains", "dropped", "on_deleted", "on_written", "rules")

    def __init__(self, journal: Journal, catalog: Catalog, rules: Rules) -> None:
        super().__init__(_schema(rules), journal)
        self.rules = rules
        self.dropped: list[DroppedRecord] = []
        self.on_written: Callable[[int, ConfigEntry, ConfigEntry | None], None] | None
        self.on_deleted: Callable[[int, ConfigEntry], None] | None
        self.on_written = self.on_deleted = None
        self._catalog = catalog
        self._chains = ChainCache(
            partial(_entry_in, self.rows, self._secondary[_DEFAULT_GROUPS])
        )

    def row(self, kind: str, name: str) -> Row | None:
        """Return the row of an entry; the name is case-insensitive."""
        # Version 1 of the log rules stores entries under their exact names.
        return self.rows.get((kind, name)) or self.rows.get(entry_key(kind, name))

    def find(self, key: tuple[str, str]) -> ConfigEntry | None:
        """Return the entry for a ``(kind, name)`` key; the name is case-insensitive."""
        row = self.row(*key)
        return None if row is None else row.record

    def case_conflicts(self) -> Iterator[CaseConflict]:
        """Yield pairs of entries of the same kind whose names differ only by case."""
        names: dict[str, set[str]] = {}
        for kind, name in self.rows:
            names.setdefault(kind, set()).add(name)
        for kind in sorted(names):
            yield from find_conflicts(kind, "", names[kind])

    def use_rules(self, rules: Rules) -> None:
        """Switch this table to another version of the rules for applying Raft commands.

        The version decides whether config entry names are case-sensitive, so this
        method recomputes each entry's lookup key. The caller must ensure that no two
        entries get the same key.
        """
        self.rules, self.schema = rules, _schema(rules)
        for key, row in [*self.rows.items()]:
            if self.schema.key(row.record) != key:
                self._unlink(key, row.record)
                del self.rows[key]
                super().insert(row.record, row.record.modify_index)

    # -- writes

    def apply(self, index: int, body: Any) -> bool:
        """Apply a config entry command; raises ``CommandError`` to reject it.

        Returns ``False`` if a check-and-set index does not match.
        """
        request = decode_record(body, restrict=False)
        if request.op not in _OPERATIONS:
            raise UnknownCommandError(f"ConfigEntry operation {request.op!r}")
        entry = request.entry
        key = self.schema.key(entry)
        old = super().find(key)
        stored_index = old.modify_index if old is not None else 0
        if request.op.endswith("-cas") and entry.modify_index != stored_index:
            return False
        is_deletion = request.op in ("delete", "delete-cas")
        if self.journal.as_consul:
            is_strict = self.journal.is_consul_entry
            entries = Entries(self, request.datacenter, is_strict=is_strict)
            entries.check_change(entry, gone=is_deletion)
        if is_deletion:
            if self.delete(index, key):
                self._check(request, old)
            return True
        if entry.kind in _KINDS_WITH_STATUS and request.op != _WITH_STATUS:
            status = old.fields.get("Status") if old else {"Conditions": None}
            entry = replace(entry, fields=entry.fields | {"Status": status})
        self._check_gateway_name(entry)
        self.put(index, entry)
        self._check(request, old)
        return True

    def put(self, index: int, record: ConfigEntry) -> ConfigEntry:
        """Store an entry, and pass it and the replaced entry to ``on_written``."""
        old = super().find(self.schema.key(record))
        stored = super().put(index, record)
        if self.on_written is not None:
            self.on_written(index, stored, old)
        return stored

    def delete(self, index: int, key: Any) -> bool:
        """Delete an entry and pass it to ``on_deleted``; return whether it existed."""
        old = super().find(key)
        if old is not None and super().delete(index, key) and self.on_deleted:
            self.on_deleted(index, old)
        return old is not None

    def _check(self, request: ConfigEntryRequest, old: ConfigEntry | None) -> None:
        if self.journal.as_consul:
            return
        self.rules.check_chains(self, request.entry, old, request.datacenter)
        if is_from_consul(request):
            check_entry(self, request.entry, old, request.datacenter)

    def _changed(self, index: int, key: Any, record: ConfigEntry) -> None:
        super()._changed(index, key, record)
        mark, is_group = self.journal.mark, record.kind == SamenessGroup.KIND
        mark(self.entry_item(record.kind, record.name), index)
        if is_group or record.kind in _CHAIN_KINDS:
            mark(_ROUTING_OF + service_key(record.name), index)
        if is_group:
            mark(_ROUTING_OF + service_key(DEFAULT_GROUP), index)

    def insert(self, record: ConfigEntry, last_index: int) -> None:
        """Insert a config entry from a snapshot.

        If an entry with the same kind and name already exists, the newer entry is kept.
        """
        key = self.schema.key(record)
        known = super().find(key)
        if known is not None:
            older, newer = sorted((known, record), key=lambda entry: entry.modify_index)
            conflict = CaseConflict(record.kind, "", older.name, newer.name)
            self.dropped.append(DroppedRecord(conflict, older))
            if newer is known:
                return
            self._unlink(key, known)
        super().insert(record, last_index)

    def snapshot_records(self) -> Callable[[], Iterator[bytes]]:
        """Capture the entries for a snapshot, without what needs sameness groups.

        Consul's community edition stops when it restores a group.
        """
        rows, number = self.rows.copy(), bytes((CONFIG_ENTRY,))

        def records() -> Iterator[bytes]:
            for key in sorted(rows):
                if entry := without_groups(rows[key].record):
                    yield number + pack(_snapshot_record(entry))

        return records

    def snapshot_header(self) -> Callable[[], Plain]:
        """Capture the whole entries that use sameness groups, for a header field."""
        rows = self.rows.copy()

        def header() -> Plain:
            entries = (rows[key].record for key in sorted(rows))
            records = [*map(_snapshot_record, filter(uses_groups, entries))]
            return {_HEADER_FIELD: records} if records else {}

        return header

    def load_header(self, header: Plain, last_index: int) -> None:
        """Restore the entries in a snapshot's header, which replace its records."""
        for body in header.get(_HEADER_FIELD) or ():
            entry = decode_record(body).entry
            if known := super().find(key := self.schema.key(entry)):
                self._unlink(key, known)
            super().insert(entry, last_index)

    def _check_gateway_name(self, entry: ConfigEntry) -> None:
        """Reject a gateway entry if another kind of gateway has the same name."""
        if entry.kind not in _GATEWAY_KINDS:
            return
        name = self.rules.fold(entry.name)
        for other in _GATEWAY_KINDS:
            if other != entry.kind and (other, name) in self.rows:
                raise CommandError(
                    f'cannot create a "{entry.kind}" config entry with name'
                    f' "{entry.name}", a "{other}" config entry with that name'
                    " already exists"
                )

    # -- reads

    def list(self, kind: str = "") -> Read:
        """Read the config entries of one kind, sorted by kind and name.

        An empty ``kind`` selects all supported kinds. Entries of other kinds can hold
        secrets, and the permission to read them is unknown.
        """
        if kind:
            rows = [self.rows[key] for key in self.keys_of(kind)]
            return self.items_read(rows, self.kind_item(kind))
        return self.as_read([self.rows[k] for k in sorted(self.rows) if k[0] in KINDS])

    def keys_of(self, kind: str) -> Sequence[tuple[str, str]]:
        """Return the sorted keys of the entries of one kind."""
        return sorted(self._secondary[_KIND].get(kind, ()))

    def kind_item(self, kind: str) -> str:
        """Return the watched item of all entries of one kind."""
        return self.item_where(_KIND, kind)

    def entry_item(self, kind: str, name: str) -> str:
        """Return the watched item of an entry, whose name is case-insensitive."""
        return self.item(entry_key(kind, name))

    def entry_read(self, value: Any, kind: str, name: str) -> Read:
        """Wrap ``value`` in a query result (``Read``) that watches one entry."""
        return self.items_read(value, self.entry_item(kind, name))

    def counts(self) -> dict[str, int]:
        """Return the number of entries of each stored kind, even an unsupported one."""
        return {kind: len(keys) for kind, keys in self._secondary[_KIND].items()}

    def api_gateway_entries(self) -> Read:
        """Read the entries of API gateways and what they refer to."""
        return self.as_read([*self.where(_API_GATEWAYS, True)])

    def sameness_group(self, name: str) -> Read:
        """Read the content of a sameness group, or ``None``."""
        entry = self.find((SamenessGroup.KIND, name))
        return self.entry_read(
            entry and SamenessGroup.of(entry), SamenessGroup.KIND, name
        )

    def chain(self, compile_request: CompileRequest) -> Read:
        """Compile a service's discovery chain and return it as a ``Read``.

        A blocking query on the result watches only the config entries that the compiler
        looked up. Raises ``ChainError`` if the chain is invalid.
        """
        chain = self._chains.get(compile_request)
        return self.routing_read(chain, {name for _, name in chain.seen})

    def routing_read(self, value: Any, names: Iterable[str]) -> Read:
        """Wrap ``value`` in a query result (``Read``) that watches config entries.

        ``names`` lists the config entry names to watch. A blocking query on the result
        wakes when a router, splitter, resolver, ``service-defaults`` or
        ``proxy-defaults`` entry with one of these names changes. As in Consul, the
        result has the Raft index of the whole config entry table.
        """
        read = Read(value, self.journal.index(self.schema.name), (), cacheable=False)
        items = [_ROUTING_OF + service_key(name) for name in names]
        return self.journal.narrow(read, *items)

    def service_names(self, kinds: Collection[str]) -> Read:
        """Read the names of the services that entries of these kinds configure."""
        names: dict[str, None] = {}
        for (kind, _), row in self.rows.items():
            if kind in kinds:
                names |= dict.fromkeys(configured_services(row.record))
        return self.as_read([*names])

    @property
    def has_reachable_names(self) -> bool:
        """Whether ``reachable_names`` has a result for any service."""
        return bool(self._secondary[_REACHES])

    def reachable_names(self, among: Collection[ServiceKey] | None = None) -> Read:
        """Read the names that entries make reachable, of all services or of some."""
        if among is None:
            names = self.service_names(_REACHABLE_KINDS).value
            return self.items_read(names, *map(self.kind_item, _REACHABLE_KINDS))
        spellings = {
            name: key
            for entry in self.where_any(_REACHES, among)
            for name in configured_services(entry)
            if (key := service_key(name)) in among
        }
        names = [*spellings]
        if len(set(spellings.values())) < len(names):
            # The order of the table decides which spelling of a name is used.
            names = [name for name in self.reachable_names().value if name in spellings]
        items = (self.item_where(_REACHES, key) for key in among)
        return self.items_read(names, *items)

    def directly_dialed(self) -> Read:
        """Read the rows of the ``service-defaults`` that set ``DialedDirectly``."""
        rows = [self.rows[k] for k in sorted(self._secondary[_DIRECT].get(True, ()))]
        return self.items_read(rows, self.item_where(_DIRECT, True))

    def destinations(self, among: Collection[ServiceKey] | None = None) -> Read:
        """Read the sorted names that have a ``Destination`` and are not registered.

        ``among`` limits the result and what it watches, but not its index.
        """
        read = self.items_read([], self.item_where(_DESTINATIONS, True))
        for entry in self.where(_DESTINATIONS, True):
            key = service_key(entry.name)
            is_registered = key in self._catalog.groups
            if not read.depend_on(self._catalog.instances_read(is_registered, key)):
                read.value.append(entry.name)
        read.value.sort()
        if among is None:
            return read
        read.value = [name for name in read.value if service_key(name) in among]
        defined = self._secondary[_DESTINATIONS]
        return self.journal.narrow(
            read,
            *(self.item_where(_DESTINATIONS, key) for key in among),
            *(INSTANCES_OF + key for key in among if key in defined),
        )

    def gateway_services(self, gateway: str) -> Read:
        """Read the services that a gateway serves, as ``GatewayService`` records.

        They are sorted by service and port. If the gateway's config entry has the
        wildcard ``*``, a blocking query on the result also wakes when the catalog's
        services change.
        """
        tables = [GATEWAYS]
        services: list[GatewayService] = []
        for kind in _GATEWAY_KINDS:
            row = self.row(kind, gateway)
            if row is None:
                continue
            declared = list(_declared_links(row.record))
            named = {(service_key(link.service), link.port) for link in declared}
            for service in declared:
                if service.service == WILDCARD:
                    tables += ("services", self.schema.name)
                    services.extend(self._expand_wildcard(service, named))
                    if kind == TerminatingGateway.KIND:
                        services += [
                            replace(service, service=name, from_wildcard=True)
                            for name in self.destinations().value
                            if (service_key(name), 0) not in named
                        ]
                else:
                    services.append(service)
        services.sort(key=lambda service: (service.service, service.port))
        journal = self.journal
        read = Read(services, journal.index(*tables), journal.table_cells(*tables))
        if len(tables) == 1:  # The entry has no wildcard.
            journal.narrow(read, *(self.entry_item(k, gateway) for k in _GATEWAY_KINDS))
        for at, link in enumerate(services):
            if link.gateway_kind == TerminatingGateway.KIND:
                kind = read.depend_on(self._service_kind(link.service))
                services[at] = replace(link, service_kind=kind)
        return read

    def _service_kind(self, name: str) -> Read:
        """Read whether a gateway's service is registered or is a ``Destination``."""
        key = service_key(name)
        read = self._catalog.instances_read("service", key)
        if key not in self._catalog.groups:
            defaults = read.depend_on(
                self.routing_read(self.find(("service-defaults", name)), (name,))
            )
            is_destination = defaults and _is_destination(defaults)
            read.value = "destination" if is_destination else ""
        return read

    def all_gateway_services(self) -> Read:
        """Read the ``GatewayService`` links of all gateways, sorted by gateway."""
        read = self._gateways_read([], *map(self.kind_item, _GATEWAY_KINDS))
        for name in sorted({n for k in _GATEWAY_KINDS for _, n in self.keys_of(k)}):
            read.value += read.depend_on(self.gateway_services(name))
        read.cells = tuple(set(read.cells))
        read.index_cells = tuple(set(read.index_cells))
        return read

    def ingress_gateways(self, service: ServiceKey) -> Read:
        """Read the sorted names of the ingress gateways that expose a service."""
        read = self._gateways_read([], self.kind_item(IngressGateway.KIND))
        for entry in self.where(_KIND, IngressGateway.KIND):
            links = [*_declared_links(entry)]
            keys = {service_key(link.service) for link in links}
            wanted = [link.protocol for link in links if link.service == WILDCARD]
            if service in keys - {_ANY_SERVICE} or (
                wanted
                and read.depend_on(self._is_in_mesh(service))
                and read.depend_on(self._protocol(service)) in wanted
            ):
                read.value.append(entry.name)
        return read

    def services_routing_to(self, service: str) -> Read:
        """Read the names of the services that route to ``service``.

        Services that route to it through other services are included.
        """
        names = with_failover_callers(self, find_services_routing_to(self, service))
        return self.as_read([name for name in names if name != service])

    def terminating_gateways(self, service: ServiceKey) -> Read:
        """Read the names of the terminating gateways that are linked to a service."""
        items = (self.item_where(_LINKS, key) for key in (service, _ANY_SERVICE))
        read = self._gateways_read(None, *items)
        names = {entry.name for entry in self.where(_LINKS, service)}
        wildcards = self.where(_LINKS, _ANY_SERVICE)
        if wildcards and (
            read.depend_on(self._needs_gateway(service))
            or read.depend_on(self._has_destination(service))
        ):
            names.update(entry.name for entry in wildcards)
        read.value = sorted(names)
        return read

    def gateway_keeps_address(self, service: ServiceKey) -> bool:
        """Return whether a terminating gateway keeps a service's virtual IP assigned.

        Here ``*`` also covers Connect-native services, because the result is part of
        the effect of released Raft commands.
        """
        if self.where(_LINKS, service):
            return True
        group = self._catalog.groups.get(service) if service != _CONSUL else None
        return bool(self.where(_LINKS, _ANY_SERVICE)) and (
            any(not i.svc.kind for i in (group.members.values() if group else ()))
            or self._has_destination(service).value
        )

    def _has_destination(self, service: ServiceKey) -> Read:
        entry = self.find((ServiceDefaults.KIND, service))
        is_outside = entry is not None and _is_destination(entry)
        is_outside = is_outside and service not in self._catalog.groups
        return self.routing_read(is_outside, [service])

    def _gateways_read(self, value: object, *items: str) -> Read:
        journal = self.journal
        read = Read(value, journal.index(GATEWAYS), journal.table_cells(GATEWAYS))
        return journal.narrow(read, *items)

    def _is_in_mesh(self, service: ServiceKey) -> Read:
        """Read whether an ingress gateway's ``*`` covers a service."""
        is_covered = service != _CONSUL and service in self._catalog.connect
        return self._catalog.instances_read(is_covered, service, connect=True)

    def _protocol(self, service: ServiceKey) -> Read:
        """Read a service's protocol, which must equal that of a wildcard listener."""
        find = partial(_entry_in, self.rows, self._secondary[_DEFAULT_GROUPS])
        protocol = MeshEntries(find).protocol(ScopedName(service))
        return self.routing_read(protocol, (service, ProxyDefaults.FIXED_NAME))

    def _needs_gateway(self, service: ServiceKey) -> Read:
        """Read whether a terminating gateway's ``*`` covers a registered service."""
        group = self._catalog.groups.get(service) if service != _CONSUL else None
        instances = group.members.values() if group else ()
        is_covered = any(_lacks_mesh_tls(instance.svc) for instance in instances)
        return self._catalog.instances_read(is_covered, service)

    def _expand_wildcard(
        self, wildcard: GatewayService, named: set[tuple[ServiceKey, int]]
    ) -> Iterator[GatewayService]:
        is_ingress = wildcard.gateway_kind == IngressGateway.KIND
        groups = self._catalog.connect if is_ingress else self._catalog.groups
        for key, group in groups.items():
            if key == _CONSUL or (key, wildcard.port) in named:
                continue
            if is_ingress and self._protocol(key).value != wildcard.protocol:
                continue
            created = [
                member.svc.create_index
                for member in group.members.values()
                if is_ingress or _lacks_mesh_tls(member.svc)
            ]
            if created:
                index = max(wildcard.modify_index, min(created))
                name = group.name
                if service_key(name) != key:
                    name = group.first.proxy_destination
                yield replace(
                    wildcard,
                    service=name,
                    from_wildcard=True,
                    create_index=index,
                    modify_index=index,
                )


def _lacks_mesh_tls(service: NodeService) -> bool:
    """Return whether an instance is no proxy or gateway and is not Connect-native.

    As observed in Consul 1.20, a sidecar proxy does not change the result.
    """
    return not (service.kind or (service.connect and service.connect.get("Native")))


def configured_services(entry: ConfigEntry) -> list[str]:
    """Return the services that a config entry configures, except the wildcard."""
    return [name for name in decoded(entry).configured_services() if name != WILDCARD]


def _declared_links(entry: ConfigEntry) -> Iterable[GatewayService]:
    gateway = GatewayService(
        gateway=entry.name,
        gateway_kind=entry.kind,
        create_index=entry.modify_index,
        modify_index=entry.modify_index,
    )
    return decoded(entry).links(gateway)


# -- wire format


def entry_from_wire(kind: str, plain: Plain, *, restrict: bool = True) -> ConfigEntry:
    """Build a ``ConfigEntry`` from its decoded msgpack map.

    Missing and malformed fields are set to their Go zero values, except that a
    malformed restriction gets its strictest value. Code that applies a Raft command
    must pass ``restrict=False``, because a logged command's effect must not change.
    """
    try:
        fields = dict(kind_named(kind).from_wire(plain))
        if kind in KINDS:
            fields = validate_free_form(fields, "Entry")
    except BlockError as error:
        raise MsgpackError(f"msgpack decode error: {error}") from None
    created, modified = fields.pop("CreateIndex", 0), fields.pop("ModifyIndex", 0)
    name = fields.get("Name") or kind_named(kind).FIXED_NAME
    if not isinstance(name, str) or not (type(created) is type(modified) is int):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    if struct := KINDS.get(kind):
        if restrict:
            struct.restrict_malformed(name, fields)
            struct.fill_omitted(fields)
        fields = fill_zero_values(struct.definitions(), fields)
        struct.complete(fields)
    return ConfigEntry(
        kind=kind,
        name=name,
        fields=fields,
        create_index=created,
        modify_index=modified,
    )


def wire_entry(entry: ConfigEntry, *, keep_hash: bool = False) -> Plain | bytes:
    """Convert a config entry to the map, or the msgpack bytes, that messages hold.

    A Consul secondary skips an entry whose ``Hash`` equals that of its own copy, but
    never one without a ``Hash``. pyconsul does not update the value, so it omits it.
    """
    kind = kind_named(entry.kind)
    plain = {
        **(entry.fields if keep_hash else without_hash(entry.fields)),
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }
    if kind.HAS_NAME:
        plain |= {"Kind": entry.kind, "Name": entry.name}
    if not kind.STORES_KIND:
        del plain["Kind"]
    plain = kind.to_wire(dict(sorted(plain.items())))
    return pack(plain) if kind.PACKED or entry.packed else plain


def record_body(request: ConfigEntryRequest) -> bytes:
    """Encode a config entry command or snapshot record without its type byte."""
    return pack(_raw(request))


def _snapshot_record(entry: ConfigEntry) -> bytes:
    # Only the intention command changes a part of an entry, which outdates its Hash.
    keep_hash = entry.kind != ServiceIntentions.KIND
    return _raw(ConfigEntryRequest(op="", entry=entry), keep_hash=keep_hash)


def _raw(request: ConfigEntryRequest, *, keep_hash: bool = False) -> bytes:
    entry = request.entry
    body = {
        "Datacenter": request.datacenter,
        "Entry": wire_entry(entry, keep_hash=keep_hash),
        "Op": request.op,
        "Token": request.token,
    }
    single = kind_named(entry.kind).SINGLE_FLOATS
    return pack(entry.kind) + pack(body, single_floats=single)


def encode_config_entry(request: ConfigEntryRequest) -> bytes:
    """Encode the Raft command that writes or deletes a config entry."""
    return bytes((CONFIG_ENTRY,)) + record_body(request)


def unpack_record(body: Any) -> tuple[str, Plain]:
    """Unpack a config entry command body into the entry kind and the request's fields.

    ``body`` is a msgpack raw value that itself contains msgpack. Raises
    ``MsgpackError``.
    """
    return _unpack_record(body)[:2]


def _unpack_record(body: Any) -> tuple[str, Plain, bool]:
    """Return the kind, the request, and whether the entry was a string of msgpack."""
    if not isinstance(body, str | bytes):
        raise MsgpackError("msgpack decode error: config entry is not a raw value")
    parts = [*split_values([raw_bytes(body)], _LIMIT)]
    if len(parts) != 2 or not isinstance(kind := unpack(parts[0]), str):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    plain = _map(unpack_any_keys(parts[1]))
    entry = plain.get("Entry")
    if is_packed := isinstance(entry, str):
        entry = unpack_any_keys(raw_bytes(entry))
    return kind, plain | {"Entry": _map(entry)}, is_packed


def decode_record(body: Any, *, restrict: bool = True) -> ConfigEntryRequest:
    """Decode the body of a config entry command or snapshot record into a request.

    Raises ``MsgpackError`` if the body is malformed.
    """
    kind, plain, is_packed = _unpack_record(body)
    entry = entry_from_wire(kind, plain["Entry"], restrict=restrict)
    return ConfigEntryRequest(
        op=str(plain.get("Op") or ""),
        datacenter=str(plain.get("Datacenter") or ""),
        token=str(plain.get("Token") or ""),
        entry=replace(entry, packed=True) if is_packed and kind not in KINDS else entry,
    )


def _map(value: Any) -> Plain:
    if not isinstance(value, dict):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    return cast(Plain, value)


def _is_destination(entry: ConfigEntry) -> bool:
    destination = entry.fields.get("Destination")
    return entry.kind == ServiceDefaults.KIND and not is_zero(destination)


def _as_destination(entry: ConfigEntry) -> Collection[object]:
    return (True, service_key(entry.name)) if _is_destination(entry) else ()


def _is_dialed_directly(entry: ConfigEntry) -> bool:
    return (
        entry.kind == ServiceDefaults.KIND
        and not is_zero(entry.fields.get("TransparentProxy"))
        and ServiceDefaults.of(entry).transparent_proxy.dialed_directly
    )


def _made_reachable(entry: ConfigEntry) -> set[ServiceKey]:
    if entry.kind not in _REACHABLE_KINDS:
        return set()
    return set(map(service_key, configured_services(entry)))


def _is_default_group(entry: ConfigEntry) -> bool:
    is_group = entry.kind == SamenessGroup.KIND
    return is_group and SamenessGroup.of(entry).default_for_failover


def _linked(entry: ConfigEntry) -> set[ServiceKey]:
    if entry.kind != TerminatingGateway.KIND:
        return set()
    return {service_key(name) for name in decoded(entry).configured_services()}


def _in_sources(field: str, entry: ConfigEntry) -> set[str]:
    if entry.kind != ServiceIntentions.KIND:
        return set()
    return {source.get(field) or "" for source in entry.fields.get("Sources") or ()}


def _schema(rules: Rules) -> Schema[ConfigEntry]:
    def key(entry: ConfigEntry) -> tuple[str, str]:
        # Log rules 1 could not write intentions, so these never have exact keys.
        fold = str.lower if entry.kind == ServiceIntentions.KIND else rules.fold
        return entry.kind, fold(entry.name)

    return Schema(
        name="config-entries",
        number=CONFIG_ENTRY,
        key=key,
        read=lambda body: decode_record(body).entry,
        write=_snapshot_record,
        indexes={
            ROUTES_TO_INDEX: routed_services,
            REFERS_TO_INDEX: referenced_services,
            FAILS_OVER_TO_INDEX: failover_services,
            _KIND: lambda entry: (entry.kind,),
            _LINKS: _linked,
            _DEFAULT_GROUPS: lambda entry: [True] if _is_default_group(entry) else [],
            _API_GATEWAYS: lambda entry: [True] * (entry.kind in _API_GATEWAY_KINDS),
            _DESTINATIONS: _as_destination,
            _REACHES: _made_reachable,
            _DIRECT: lambda entry: [True] if _is_dialed_directly(entry) else [],
            BY_SOURCE: partial(_in_sources, "Name"),
            BY_LEGACY_ID: lambda entry: _in_sources("LegacyID", entry) - {""},
        },
        unwatched=(BY_LEGACY_ID,),
        also_bumps=lambda entry: (GATEWAYS,) if entry.kind in _GATEWAY_KINDS else (),
        commands={CONFIG_ENTRY: ConfigEntryTable.apply},
    )
