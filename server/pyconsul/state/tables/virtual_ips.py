"""The virtual IPs of the services in the mesh, which transparent proxies dial.

An address is stored as its offset in the range. The leader chooses the offsets
(``endpoints/virtual_ip_allocator.py``), unless the cluster shares its log with Consul
(``virtual_ip_rules.py``).

Consul 1.11 and later store the table as snapshot records of the types 32 and 33, which
older servers cannot read. A cluster that never had such a server or snapshot therefore
writes the table into the snapshot header. See ``docs/design/log-rules.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

import msgspec

from pyconsul.entry_kinds.base import Role
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.registry import kinds_with
from pyconsul.mesh.virtual_range import DEFAULT_RANGE, OFFSET_MAX
from pyconsul.state.commands import (
    IGNORE_UNKNOWN,
    MANUAL_VIRTUAL_IPS,
    VIRTUAL_IPS,
    encode_plain,
)
from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.schema import TRANSIENT_INDEX_PREFIX, Table
from pyconsul.state.memdb.watch import Read
from pyconsul.types.catalog_keys import LOCAL, Scope, ServiceKey, service_key
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    from_plain,
    pack,
    raw_bytes,
    to_plain,
)
from pyconsul.types.mesh import ManualIPsResult, PeeredName, ServiceName
from pyconsul.types.records import NodeService, Record
from pyconsul.types.wire_fields import wire_name

SERVICE_VIRTUAL_IP, FREE_VIRTUAL_IP = RECORD_TYPES = (32, 33)
HEADER_FIELD = "VirtualIPs"
ADDRESSED_KINDS = kinds_with(Role.VIRTUAL_IP)
"""The kinds of config entries whose services get a virtual IP."""

ENABLED_KEY, GATEWAYS_KEY = "virtual-ips", "virtual-ips-term-gateway"
"""The system metadata keys that turn on Consul's rules if they have any value."""
HANDED_OVER = "pyconsul"
"""The value of those keys if a pyconsul leader set them. Consul writes ``true``."""

_TABLE = TRANSIENT_INDEX_PREFIX + "virtual-ips"
_IPV4_IN_16_BYTES = bytes(10) + b"\xff\xff"


class VirtualIP(NamedTuple):
    """The virtual IP of one service."""

    name: str
    offset: int
    create_index: int = 0
    modify_index: int = 0
    peer: str = ""
    manual: tuple[str, ...] = ()
    """The additional addresses that an operator assigned, in sorted order."""
    record: bytes = b""
    """The body of the snapshot record that the address was restored from."""

    @property
    def key(self) -> ServiceKey:
        """The key of the service, in the scope of its peer."""
        return (Scope(self.peer) if self.peer else LOCAL).service_key(self.name)


class _Change(msgspec.Struct, rename="pascal"):
    """The virtual IPs to assign to services, and the services that lose theirs.

    This struct is the body of the virtual IP Raft command. Snapshot headers store the
    whole virtual IP table in the same format.
    """

    assign: dict[str, int] = {}
    release: list[str] = []
    last: int = 0
    manual: dict[str, list[str]] = {}


class _ManualChange(Record, frozen=True, kw_only=True):
    service: PeeredName = PeeredName()
    manual_ips: list[str] | None = wire_name("ManualIPs", None)


def encode_change(assign: dict[str, int], release: list[str]) -> bytes:
    """Encode the Raft command that assigns and releases virtual IPs.

    ``assign`` maps service names to offsets in the range, and ``release`` lists the
    services that lose their address. Servers without virtual IP support skip the
    command.
    """
    body = {"Assign": assign, "Release": release}
    return encode_plain(VIRTUAL_IPS | IGNORE_UNKNOWN, body)


def encode_manual(name: str, addresses: list[str]) -> bytes:
    """Encode the Raft command that replaces a service's manual virtual IPs."""
    service = PeeredName(service_name=ServiceName(name=name))
    body = {"Service": to_plain(service), "ManualIPs": addresses}
    # Without the flag, a server that runs pyconsul 0.2 would stop.
    return encode_plain(MANUAL_VIRTUAL_IPS | IGNORE_UNKNOWN, body)


def mesh_name(service: NodeService) -> str:
    """Return a proxy's destination, a Connect-native instance's service, or ``""``."""
    if service.kind == "connect-proxy" and service.proxy_destination:
        return service.proxy_destination
    return service.service if service.connect and service.connect.get("Native") else ""


def is_readable(number: int, body: Plain) -> bool:
    """Return whether a virtual IP snapshot record (type 32 or 33) is valid.

    Every record needs a valid address. A type 32 record, which assigns the address to a
    service, also needs a service name.
    """
    return offset_in(body) > 0 and (number == FREE_VIRTUAL_IP or bool(_name_in(body)))


class VirtualIPTable:
    """Maps the keys of services to virtual IPs and back."""

    __slots__ = (
        "_journal",
        "_keys",
        "_metadata",
        "_numbers",
        "as_records",
        "by_key",
        "is_old_log",
        "range",
    )

    def __init__(self, journal: Journal, metadata: Table[Any] | None) -> None:
        self._journal = journal
        self._metadata = metadata
        self._keys: dict[int, ServiceKey] = {}
        self._numbers = {"last": 0, "freed": 0}  # The journal can undo dict writes.
        self.by_key: dict[ServiceKey, VirtualIP] = {}
        self.range = DEFAULT_RANGE
        self.as_records = False
        """Whether the table was restored from Consul's snapshot records."""
        self.is_old_log = False
        """Whether pyconsul 0.1 or 0.2, which ignored Consul's keys, began the log."""

    def setting(self, key: str) -> str:
        """Return a value of the system metadata, or ``""``."""
        entry = None if self._metadata is None else self._metadata.find(key)
        return str(entry.get("Value") or "") if entry else ""

    @property
    def follows_consul(self) -> bool:
        """Whether applying the log assigns the addresses, instead of the leader."""
        value = self.setting(ENABLED_KEY)
        return value == HANDED_OVER if self.is_old_log else bool(value)

    @property
    def has_records(self) -> bool:
        """Whether a snapshot contains records of the types 32 and 33."""
        return self.last > 0 and (self.as_records or self.follows_consul)

    @property
    def last(self) -> int:
        """The highest offset in the range that was ever assigned to a service."""
        return self._numbers["last"]

    @property
    def index(self) -> int:
        """The Raft index of the last change, or 0."""
        return self._journal.indexes.get(_TABLE, 0)

    def find(self, service: ServiceKey) -> VirtualIP | None:
        """Return the virtual IP of a service, or ``None``."""
        return self.by_key.get(service)

    def is_taken(self, offset: int) -> bool:
        """Return whether a service has the virtual IP at this offset in the range."""
        return offset in self._keys

    def holder(self, address: str) -> VirtualIP | None:
        """Return the assignment of an address, or ``None``."""
        key = self._keys.get(self.range.offset_of(address))
        return None if key is None else self.by_key[key]

    def read(self, service: ServiceKey) -> Read:
        """Read the address of a service, which is ``""`` if the service has none."""
        assigned, journal = self.find(service), self._journal
        address = "" if assigned is None else self.range.address(assigned.offset)
        read = Read(address, journal.index(_TABLE), (), cacheable=False)
        return journal.narrow(read, f"{_TABLE} {service}")

    # -- writes

    def assign(self, index: int, name: str, scope: Scope) -> str:
        """Return a service's address, and first assign one as Consul does if needed.

        Returns ``""`` if no address is left.
        """
        row = self.find(scope.service_key(name))
        if row is None:
            offset = self._numbers["freed"] or self.last + 1
            if offset > self.range.offset_max:
                return ""
            self._journal.put(self._numbers, "freed", 0)
            row = VirtualIP(name, offset, index, index, scope.peer)
            self._put(index, row)
        return self.range.address(row.offset)

    def free(self, index: int, service: ServiceKey) -> None:
        """Free a service's address. As in Consul, only the last one freed is reused."""
        self._journal.put(self._numbers, "freed", self.by_key[service].offset)
        self._remove(index, service)

    def apply(self, index: int, body: Any) -> bool:
        """Apply the leader's assignments and releases; raises ``MsgpackError``."""
        # Consul skips the command, so a late one would make the servers disagree.
        if self.setting(ENABLED_KEY) != HANDED_OVER:
            self._change(index, body)
            self._journal.set_index(_TABLE, index)
        return True

    def apply_manual(self, index: int, body: Any) -> ManualIPsResult:
        """Replace a service's manual virtual IPs, and take them from other services."""
        change = from_plain(body, _ManualChange)
        service = change.service
        row = self.find(Scope(service.peer).service_key(service.service_name.name))
        if row is None:
            return ManualIPsResult()
        addresses, losers = set(change.manual_ips or ()), list[PeeredName]()
        for other in sorted(other for other in self.by_key.values() if other.manual):
            if other is not row and addresses.intersection(other.manual):
                self._set_manual(index, other, set(other.manual) - addresses)
                losers.append(_peered_name(other))
        if addresses != set(row.manual):
            self._set_manual(index, row, addresses)
        return ManualIPsResult(found=True, unassigned_from=losers or None)

    def _set_manual(self, index: int, row: VirtualIP, addresses: set[str]) -> None:
        manual = tuple(sorted(addresses))
        self._put(index, row._replace(manual=manual, modify_index=index, record=b""))

    def _change(self, index: int, body: Any) -> None:
        try:
            change = msgspec.convert(body, _Change)
        except msgspec.ValidationError as error:
            raise MsgpackError(f"virtual IPs are malformed: {error}") from None
        if not all(0 < offset <= OFFSET_MAX for offset in change.assign.values()):
            raise MsgpackError("a virtual IP is out of range")
        self._raise_last(change.last)
        for name in change.release:
            self._remove(index, service_key(name))
        for name, offset in change.assign.items():
            if self._keys.get(offset) != service_key(name):
                old = self.find(service_key(name))
                manual = tuple(change.manual.get(name, old.manual if old else ()))
                self._put(index, VirtualIP(name, offset, index, index, manual=manual))

    def _put(self, index: int, new: VirtualIP) -> None:
        key, journal = new.key, self._journal
        self._remove(index, key)
        if new.offset in self._keys:
            self._remove(index, self._keys[new.offset])
        journal.put(self.by_key, key, new)
        journal.put(self._keys, new.offset, key)
        self._raise_last(new.offset)
        self._changed(index, key)

    def _remove(self, index: int, key: ServiceKey) -> None:
        if (old := self.find(key)) is not None:
            self._journal.remove(self.by_key, key)
            self._journal.remove(self._keys, old.offset)
            self._changed(index, key)

    def _raise_last(self, offset: int) -> None:
        self._journal.put(self._numbers, "last", max(self.last, offset))

    def _changed(self, index: int, key: ServiceKey) -> None:
        # A restore passes 0, because it can run in another thread.
        if index:
            self._journal.set_index(_TABLE, index)
            self._journal.mark(f"{_TABLE} {key}", index)

    # -- snapshots

    def load_header(self, header: Plain, last_index: int) -> None:
        """Restore the table from the header of a snapshot, if it is stored there."""
        if HEADER_FIELD in header:
            self._change(0, header[HEADER_FIELD])
            self._journal.raise_index(_TABLE, last_index)

    def load(self, number: int, body: Plain, packed: bytes, last_index: int) -> None:
        """Restore one virtual IP, or the allocation counter, from a snapshot record.

        The record must have passed ``is_readable``.
        """
        self.as_records = True
        self._journal.raise_index(_TABLE, last_index)
        offset = offset_in(body)
        if number == SERVICE_VIRTUAL_IP:
            stored = from_plain(body, _ManualChange)
            manual, created = tuple(stored.manual_ips or ()), body.get("CreateIndex")
            row = VirtualIP(_name_in(body), offset, peer=peer_in(body))
            created = created if isinstance(created, int) else 0
            self._put(
                0, row._replace(create_index=created, manual=manual, record=packed)
            )
        elif body.get("IsCounter"):
            self._raise_last(offset)
        else:
            self._numbers["freed"] = offset

    def capture(self) -> tuple[Callable[[], Plain], Callable[[], Iterator[bytes]]]:
        """Capture the current virtual IPs for a snapshot, and return two functions.

        The first function returns the fields to add to the snapshot header. The second
        yields the encoded snapshot records. At most one of them produces data, because
        the table is stored in only one of these places.
        """
        rows, last, as_records = [*self.by_key.values()], self.last, self.has_records
        freed = self._numbers["freed"]

        def header() -> Plain:
            if as_records or not last:
                return {}
            assigned = {row.name: row.offset for row in sorted(rows)}
            table: Plain = {"Assign": assigned, "Last": last}
            if manual := {row.name: [*row.manual] for row in rows if row.manual}:
                table["Manual"] = dict(sorted(manual.items()))
            return {HEADER_FIELD: table}

        def records() -> Iterator[bytes]:
            if as_records:
                for row in sorted(rows):
                    yield bytes((SERVICE_VIRTUAL_IP,)) + (row.record or _record(row))
                if freed:
                    unused = {"IP": _packed_ip(freed), "IsCounter": False}
                    yield bytes((FREE_VIRTUAL_IP,)) + pack(unused)
                counter = {"IP": _packed_ip(last), "IsCounter": True}
                yield bytes((FREE_VIRTUAL_IP,)) + pack(counter)

        return header, records


def _record(row: VirtualIP) -> bytes:
    return pack(
        {
            "CreateIndex": row.create_index,
            "IP": _packed_ip(row.offset),
            "ManualIPs": [*row.manual] or None,
            "ModifyIndex": row.modify_index,
            "Service": to_plain(_peered_name(row)),
        }
    )


def _peered_name(row: VirtualIP) -> PeeredName:
    return PeeredName(peer=row.peer, service_name=ServiceName(name=row.name))


def _packed_ip(offset: int) -> bytes:
    return _IPV4_IN_16_BYTES + offset.to_bytes(4, "big")


def offset_in(body: Plain) -> int:
    """Return the offset in a snapshot record of type 32 or 33, or 0."""
    ip = body.get("IP")
    packed = raw_bytes(ip) if isinstance(ip, str | bytes) else b""
    offset = int.from_bytes(packed[-4:], "big") if len(packed) in (4, 16) else 0
    return offset if offset <= OFFSET_MAX else 0


def peer_in(body: Any) -> str:
    """Return the peer whose service a snapshot record of type 32 names, or ``""``."""
    return str(as_map(as_map(body).get("Service")).get("Peer") or "")


def _name_in(body: Plain) -> str:
    value: Any = body
    # Consul 1.11 and 1.12 have no ServiceName level.
    for field in ("Service", "ServiceName", "Name"):
        if isinstance(value, dict):
            value = cast(Plain, value).get(field, value)
    return value if isinstance(value, str) else ""
