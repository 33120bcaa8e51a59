"""Config entries, and the services of gateways that follow from them.

Entries are kept by kind and name. Which services a gateway serves is derived
when asked, from its entry and, for wildcards, from the names in the catalog.
Command and snapshot record are number 22: one raw of two msgpack values.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from pyconsul.mesh.chain import CompileRequest
from pyconsul.mesh.chain_cache import ChainCache
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import IN_MEMORY, Schema, Table
from pyconsul.state.memdb.watch import Cell, Read
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.chain_validation import (
    MENTIONS,
    check_chains,
    check_change,
    mentioned,
    reaching,
)
from pyconsul.types.config_entries import (
    FIXED_NAMES,
    KINDS,
    ConfigEntry,
    ConfigEntryRequest,
    GatewayService,
    complete,
    entry_key,
)
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    pack,
    raw_bytes,
    unpack,
    unpack_stream,
)
from pyconsul.types.messages import Row
from pyconsul.types.proxy_config import BlockError, checked

CONFIG_ENTRY = 22
GATEWAYS = "gateway-services"
WILDCARD = "*"

_ROUTING_OF = IN_MEMORY + "routing "
"""Begins the cell of a name: of all entries of the name that route requests."""
_ROUTING_KINDS = frozenset(
    (
        "proxy-defaults",
        "service-defaults",
        "service-resolver",
        "service-router",
        "service-splitter",
    )
)
_LINKS = "links"
"""The index of terminating gateways by their services, in small letters."""
_GATEWAY_KINDS = ("ingress-gateway", "terminating-gateway")
_LIMIT = 64 << 20


def _fields_in(rows: dict[tuple[str, str], Row], kind: str, name: str) -> Plain | None:
    """Find fields; no method of the table, which would be held in a circle."""
    row = rows.get(entry_key(kind, name))
    return None if row is None else row.record.fields


class ConfigEntryTable(Table[ConfigEntry]):
    """Config entries by kind and name, with their reads."""

    __slots__ = ("_catalog", "_chains")

    def __init__(self, journal: Journal, catalog: Catalog) -> None:
        super().__init__(SCHEMA, journal)
        self._catalog = catalog
        self._chains = ChainCache(partial(_fields_in, self.rows))

    def find(self, key: tuple[str, str]) -> ConfigEntry | None:
        """Return the entry of a kind and a name, whatever its case."""
        return super().find(entry_key(*key))

    # -- writes

    def apply(self, index: int, body: Any) -> bool:
        """Apply a command; raises ``CommandError`` when it may not be.

        ``False`` means the entry's index was not the one expected.
        """
        request = decode_record(body)
        entry = request.entry
        key = _key(entry)
        old = self.find(key)
        found = old.modify_index if old is not None else 0
        if request.op.endswith("-cas") and entry.modify_index != found:
            return False
        if request.op in ("delete", "delete-cas"):
            if self.delete(index, key):
                check_chains(self, entry, old, request.datacenter)
            return True
        if request.op not in ("upsert", "upsert-cas"):
            raise UnknownCommandError(f"ConfigEntry operation {request.op!r}")
        self._refuse_clash(entry)
        self.put(index, entry)
        check_chains(self, entry, old, request.datacenter)
        return True

    def check_change(self, entry: ConfigEntry, datacenter: str, *, gone: bool) -> None:
        """Raise ``CommandError`` for what a write would break, before it is one."""
        check_change(self, entry, datacenter, gone=gone)

    def _changed(self, index: int, key: Any, record: ConfigEntry) -> None:
        super()._changed(index, key, record)
        if record.kind in _ROUTING_KINDS:
            watch = self.journal.watch
            watch.touch(watch.tables, _ROUTING_OF + record.name.lower())

    def insert(self, record: ConfigEntry, last_index: int) -> None:
        """Take the newer of two whose names differ by case alone.

        Earlier versions had both.
        """
        known = self.find(_key(record))
        if known is not None:
            if known.modify_index > record.modify_index:
                return
            self._unlink(_key(record), known)
        super().insert(record, last_index)

    def _refuse_clash(self, entry: ConfigEntry) -> None:
        """One name cannot be a gateway of two kinds."""
        if entry.kind not in _GATEWAY_KINDS:
            return
        for other in _GATEWAY_KINDS:
            if other != entry.kind and entry_key(other, entry.name) in self.rows:
                raise CommandError(
                    f'cannot create a "{entry.kind}" config entry with name'
                    f' "{entry.name}", a "{other}" config entry with that name'
                    " already exists"
                )

    # -- reads

    def list(self, kind: str = "") -> Read:
        """``list[Row]`` by kind and name; an empty kind means all."""
        return self.answer(
            [self.rows[k] for k in sorted(self.rows) if kind in ("", k[0])]
        )

    def chain(self, question: CompileRequest) -> Read:
        """``Chain``; raises ``ChainError``. Only entries it looked for wake waiters."""
        chain = self._chains.ask(question)
        return self.of_names(chain, {name for _, name in chain.seen})

    def of_names(self, value: Any, names: Iterable[str]) -> Read:
        """Return a read of ``value`` that waits for the entries of some names.

        Those that route requests or set up proxies. The index is the table's, as in
        Consul.
        """
        journal = self.journal
        space = journal.watch.tables
        cells = tuple(Cell(space, _ROUTING_OF + name.lower()) for name in names)
        index = journal.index(self.schema.name)
        return Read(value, index, cells, keeps=False)

    def gateway_services(self, gateway: str) -> Read:
        """``list[GatewayService]`` of a gateway by service name and port.

        With a wildcard every change of a service may change the answer.
        """
        tables = [GATEWAYS]
        services: list[GatewayService] = []
        for kind in _GATEWAY_KINDS:
            row = self.rows.get(entry_key(kind, gateway))
            if row is None:
                continue
            declared = list(_declared(row.record))
            named = {(one.service.lower(), one.port) for one in declared}
            for service in declared:
                if service.service == WILDCARD:
                    tables.append("services")
                    services.extend(self._expanded(service, named))
                else:
                    services.append(service)
        services.sort(key=lambda service: (service.service, service.port))
        journal = self.journal
        return Read(services, journal.index(*tables), journal.table_cells(*tables))

    def all_gateway_services(self) -> Read:
        """``list[GatewayService]`` of every gateway, by its name."""
        read = Read([], self.journal.index(GATEWAYS), ())
        cells = set(self.journal.table_cells(GATEWAYS))
        for name in sorted({n for kind, n in self.rows if kind in _GATEWAY_KINDS}):
            found = self.gateway_services(name)
            read.value += found.value
            cells.update(found.cells)
        read.cells = tuple(cells)
        return read

    def ingress_gateways(self, service: str) -> Read:
        """``list[str]``: the ingress gateways that expose a service, by name."""
        journal = self.journal
        names: list[str] = []
        wanted = service.lower()
        cells = set(journal.table_cells(GATEWAYS))
        for entry in self.all():
            if entry.kind == "ingress-gateway":
                read = self.gateway_services(entry.name)
                cells.update(read.cells)  # those of a wildcard's services, too
                if any(one.service.lower() == wanted for one in read.value):
                    names.append(entry.name)
        return Read(names, journal.index(GATEWAYS), tuple(cells))

    def routed_to(self, service: str) -> Read:
        """``list[str]``: services whose entries send requests on to one, near first."""
        found = [name for name in reaching(self, service) if name != service]
        return self.answer(found)

    def terminating_gateways(self, service: str) -> Read:
        """``list[str]``: the terminating gateways through which one gets to a service.

        A wildcard stands for the typical services of the catalog.
        """
        journal, wanted = self.journal, service.lower()
        cells = journal.table_cells(GATEWAYS)
        found = {entry.name for entry in self.where(_LINKS, wanted)}
        wildcards = self.where(_LINKS, WILDCARD)
        if wildcards and wanted != "consul":
            cells += (Cell(journal.watch.services, wanted),)
            group = self._catalog.groups.get(wanted)
            if group and any(not one.svc.kind for one in group.members.values()):
                found.update(entry.name for entry in wildcards)
        return Read(sorted(found), journal.index(GATEWAYS), cells)

    def _expanded(
        self, wildcard: GatewayService, named: set[tuple[str, int]]
    ) -> Iterator[GatewayService]:
        for group in self._catalog.groups.values():
            known = (group.name.lower(), wildcard.port) in named
            if known or group.name == "consul":
                continue
            typical = [
                member.svc.create_index
                for member in group.members.values()
                if not member.svc.kind
            ]
            if typical:
                index = max(wildcard.modify_index, min(typical))
                yield replace(
                    wildcard,
                    service=group.name,
                    from_wildcard=True,
                    create_index=index,
                    modify_index=index,
                )


def _declared(entry: ConfigEntry) -> Iterator[GatewayService]:
    base = GatewayService(
        gateway=entry.name,
        gateway_kind=entry.kind,
        create_index=entry.modify_index,
        modify_index=entry.modify_index,
    )
    if entry.kind == "terminating-gateway":
        for linked in entry.fields["Services"] or ():
            yield replace(
                base,
                service=linked["Name"],
                ca_file=linked["CAFile"],
                cert_file=linked["CertFile"],
                key_file=linked["KeyFile"],
                sni=linked["SNI"],
            )
        return
    for listener in entry.fields["Listeners"] or ():
        for service in listener["Services"] or ():
            yield replace(
                base,
                service=service["Name"],
                port=listener["Port"],
                protocol=listener["Protocol"],
                hosts=service["Hosts"],
            )


# -- the wire


def _key(entry: ConfigEntry) -> tuple[str, str]:
    return entry_key(entry.kind, entry.name)


def entry_of(kind: str, plain: Plain) -> ConfigEntry:
    """Return an entry of a wire map; missing fields get their zeros."""
    try:
        fields = cast(Plain, checked(plain, "Entry"))
    except BlockError as error:
        raise MsgpackError(f"msgpack decode error: {error}") from None
    created, modified = fields.pop("CreateIndex", 0), fields.pop("ModifyIndex", 0)
    name = fields.get("Name") or FIXED_NAMES.get(kind, "")
    if not isinstance(name, str) or not (type(created) is type(modified) is int):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    if kind in KINDS:
        fields = complete(KINDS[kind], fields)
    return ConfigEntry(
        kind=kind,
        name=name,
        fields=fields,
        create_index=created,
        modify_index=modified,
    )


def wire_entry(entry: ConfigEntry) -> Plain | bytes:
    """Return an entry as the wire has it (``proxy-defaults`` is a raw)."""
    plain = {
        **entry.fields,
        "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index,
    }
    if entry.kind != "mesh":  # which has no such fields
        plain |= {"Kind": entry.kind, "Name": entry.name}
    plain = dict(sorted(plain.items()))
    return pack(plain) if entry.kind == "proxy-defaults" else plain


def record_body(request: ConfigEntryRequest) -> bytes:
    """Return command or snapshot record without the type byte."""
    return pack(_raw(request))


def _raw(request: ConfigEntryRequest) -> bytes:
    entry = request.entry
    body = {
        "Datacenter": request.datacenter,
        "Entry": wire_entry(entry),
        "Op": request.op,
        "Token": request.token,
    }
    # The weights of splits are single floats on the wire.
    single = entry.kind == "service-splitter"
    return pack(entry.kind) + pack(body, single_floats=single)


def encode_config_entry(request: ConfigEntryRequest) -> bytes:
    """Return the command of a config entry's write."""
    return bytes((CONFIG_ENTRY,)) + record_body(request)


def decode_record(body: Any) -> ConfigEntryRequest:
    """Return the request in an unpacked raw; raises ``MsgpackError``."""
    if not isinstance(body, str | bytes):
        raise MsgpackError("msgpack decode error: config entry is no raw")
    values = list(unpack_stream([raw_bytes(body)], _LIMIT))
    if len(values) != 2 or not isinstance(values[0], str):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    plain = _map(values[1])
    entry = plain.get("Entry")
    if isinstance(entry, str):
        entry = unpack(raw_bytes(entry))
    return ConfigEntryRequest(
        op=str(plain.get("Op") or ""),
        datacenter=str(plain.get("Datacenter") or ""),
        token=str(plain.get("Token") or ""),
        entry=entry_of(values[0], _map(entry)),
    )


def _map(value: Any) -> Plain:
    if not isinstance(value, dict):
        raise MsgpackError("msgpack decode error: config entry is malformed")
    return cast(Plain, value)


def _linked(entry: ConfigEntry) -> set[str]:
    if entry.kind != "terminating-gateway":
        return set()
    return {one["Name"].lower() for one in entry.fields["Services"] or ()}


SCHEMA = Schema(
    name="config-entries",
    number=CONFIG_ENTRY,
    key=_key,
    read=lambda body: decode_record(body).entry,
    write=lambda entry: _raw(ConfigEntryRequest(op="", entry=entry)),
    indexes={MENTIONS: mentioned, _LINKS: _linked},
    moves=lambda entry: (GATEWAYS,) if entry.kind in _GATEWAY_KINDS else (),
    commands={CONFIG_ENTRY: ConfigEntryTable.apply},
)
