"""Compare the records of the servers while the cluster is being written to.

Servers never take a snapshot at the same Raft index. A record therefore counts as
different only if a second snapshot of each server still has the same version of it.
Only hashes of the values are kept, so no value can reach the output.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, cast
from urllib.parse import quote

import msgspec

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.state import identity
from pyconsul.state.commands import (
    KVS,
    RECORD_NAMES,
    REGISTER,
    SESSION,
    SKIPPED_TYPES,
    SYSTEM_METADATA,
)
from pyconsul.state.snapshot_inspect import Record, plain, records
from pyconsul.state.tables.config_entries import CONFIG_ENTRY
from pyconsul.state.tables.declared import TOKENS
from pyconsul.state.tables.peerings import PEERING_SECRETS, PEERINGS, TRUST_BUNDLES
from pyconsul.types.gomsgpack import Plain, from_plain
from pyconsul.types.records import NodeService, Session

Name = tuple[str, str]
"""The kind of a record, and a name for it that is not a secret."""

_SHORT_ID = 8
"""The characters shown of an ID that grants access, such as a prepared query's."""
_KINDS: dict[int, tuple[str, str]] = {
    3: ("session", "ID"),
    7: ("prepared query", "ID"),
    9: ("autopilot configuration", ""),
    12: ("intention", "ID"),
    13: ("CA root", "ID"),
    14: ("CA provider state", "ID"),
    15: ("CA configuration", ""),
    17: ("ACL token", "AccessorID"),
    19: ("ACL policy", "Name"),
    23: ("ACL role", "Name"),
    25: ("binding rule", "ID"),
    27: ("auth method", "Name"),
    31: ("system metadata", "Key"),
}
"""The kind of each record type, and the field that identifies a record."""
_PROTOBUF_KINDS: dict[int, tuple[str, Callable[[Any], Any], str]] = {
    PEERINGS.number: ("peering", PEERINGS.read, "Name"),
    TRUST_BUNDLES.number: ("trust bundle", TRUST_BUNDLES.read, "PeerName"),
    PEERING_SECRETS.number: ("peering secret", PEERING_SECRETS.read, "PeeringId"),
}
"""These records are decoded, because equal messages can have different encodings."""
_SHORTENED = (3, 7)
_FEDERATION_STATE, _VIRTUAL_IP, _FREE_VIRTUAL_IP = 30, 32, 33
_SKIPPED = (5, 6, 11, 16, 29, 34, *SKIPPED_TYPES)
"""Tombstones, coordinates, indexes, unfinished commands, derived and skipped data."""
_INDEXES = ("CreateIndex", "ModifyIndex")
_NODE_FIELDS = ("Address", "NodeMeta", "TaggedAddresses", "ModifyIndex")
"""Consul omits a node's other fields from its snapshots, depending on the version."""
_ZERO_TIME = "0001-01-01T00:00:00Z"
_CATCH_UP_ATTEMPTS, _CATCH_UP_S = 3, 0.5


class _Version(NamedTuple):
    modify_index: object
    fields: dict[str, int]
    """The hash of each field that is set."""


@dataclass(frozen=True, slots=True)
class ServerData:
    """The hashed records of one server at a Raft index."""

    index: int
    records: dict[Name, _Version]


class Difference(NamedTuple):
    """A record that some servers do not store as the first server does."""

    kind: str
    name: str
    missing_on: list[int]
    """The positions of the servers that lack the record."""
    fields: list[str]
    """The fields in which the other servers differ."""
    differs_on: list[int]
    """The servers whose fields differ from those of the first one with the record."""

    @property
    def is_manual(self) -> bool:
        """Whether only the manual addresses of a virtual IP's record can differ."""
        is_whole = self.kind == "virtual IP" and not self.missing_on
        return is_whole and {*self.fields} <= {"ManualIPs", "ModifyIndex"}

    @property
    def finding(self) -> str:
        """The name for ``-ignore``, which needs no quotes in a shell."""
        name = quote(self.name, errors="replace")
        return f"{quote(self.kind.lower().replace(' ', '-'))}:{name}".rstrip(":")


@dataclass(frozen=True, slots=True)
class Comparison:
    """The numbers of equal and of changing records, and the differences."""

    equal: int
    changing: int
    differences: list[Difference]


def hash_records(index: int, state: Iterable[bytes]) -> ServerData:
    """Hash the records of a ``state.bin``; raises ``MsgpackError``."""
    hashed: dict[Name, _Version] = {}
    for record in records(state):
        if record.number in _SKIPPED:
            continue
        name, fields = _identify(record)
        if record.number == SYSTEM_METADATA and name[1] in identity.KEYS:
            continue  # pyconsul saves these entries as index records.
        # A check-and-set on a key depends on the index, and Consul always saves it.
        values = _without_defaults(fields, () if record.number == KVS else _INDEXES)
        hashes = {field: hash(repr(value)) for field, value in values.items()}
        hashed[name] = _Version(fields.get("ModifyIndex"), hashes)
    return ServerData(index, hashed)


def compare(*readers: Callable[[], ServerData]) -> Comparison:
    """Compare servers, each of which has a function that reads its records."""
    servers = [readers[0]()]
    for read in readers[1:]:
        data = _read_since(read, servers[-1].index)
        _share_equal_versions(servers[0], data)
        servers.append(data)
    names = {name for data in servers for name in data.records}
    differences = list(_differences(names, servers))
    equal, index = len(names) - len(differences), max(data.index for data in servers)
    for read, earlier in zip(readers, servers, strict=True):
        if differences:
            later = _read_since(read, index)
            index = max(index, later.index)
            differences = [
                item
                for item in differences
                if later.records.get(item[:2]) == earlier.records.get(item[:2])
            ]
    return Comparison(equal, len(names) - equal - len(differences), differences)


def differences_of(servers: list[ServerData]) -> list[Difference]:
    """Compare the records of servers that are at the same Raft index."""
    return [*_differences({name for data in servers for name in data.records}, servers)]


def _share_equal_versions(first: ServerData, other: ServerData) -> None:
    """Keep one copy of the hashes, so that more servers need little more memory."""
    for name, version in first.records.items():
        if other.records.get(name) == version:
            other.records[name] = version


def _read_since(read: Callable[[], ServerData], index: int) -> ServerData:
    """Read a server, and give it some time to apply the log up to ``index``.

    Consul's index can stay lower, because it does not count every kind of log entry.
    """
    for _ in range(_CATCH_UP_ATTEMPTS - 1):
        if (data := read()).index >= index:
            return data
        time.sleep(_CATCH_UP_S)
    return read()


def _differences(
    names: Iterable[Name], servers: list[ServerData]
) -> Iterator[Difference]:
    for name in sorted(names):
        versions = [data.records.get(name) for data in servers]
        stored = {at: version.fields for at, version in enumerate(versions) if version}
        first = next(iter(stored.values()))
        missing = [at for at in range(len(servers)) if at not in stored]
        others = [at for at, fields in stored.items() if fields != first]
        if missing or others:
            unequal = {
                f for at in others for f, _ in first.items() ^ stored[at].items()
            }
            yield Difference(*name, missing, sorted(unequal), others)


def _identify(record: Record) -> tuple[Name, Plain]:
    """Return a record's name and the fields to compare."""
    number, body = record.number, plain(record)
    fields = as_map(body)
    if number == REGISTER:
        return _identify_registration(fields)
    if number == CONFIG_ENTRY:
        # pyconsul drops the optional hash when it changes an entry. A Consul leader
        # reorders a gateway's status without a Raft command (observed).
        entry = as_map(fields.get("Entry")) | {"Hash": 0, "Status": None}
        if known := KINDS.get(str(entry.get("Kind"))):
            entry |= dict.fromkeys(known.DERIVED_FIELDS)
        return (f"{entry.get('Kind')} entry", str(entry.get("Name", ""))), entry
    if number == KVS:
        # Only pyconsul stores the stamp of KV history, which outlasts the history.
        return ("key", str(fields.get("Key"))), fields | {"Stamp": None}
    if number in _PROTOBUF_KINDS:
        kind, read, key = _PROTOBUF_KINDS[number]
        decoded: Plain = msgspec.to_builtins(read(record.body), enc_hook=int)
        return (kind, str(decoded[key])), decoded
    if number == _FEDERATION_STATE:
        # A log of pyconsul 0.2 leaves this index at 0, and replication overwrites it.
        state = as_map(fields.get("State")) | {"PrimaryModifyIndex": 0}
        return ("federation state", str(state.get("Datacenter"))), state
    if number == _VIRTUAL_IP:
        service = as_map(fields.get("Service"))
        name = as_map(service.get("ServiceName", service)).get("Name")
        addresses = {key: fields.get(key) for key in ("IP", "ModifyIndex")}
        addresses["ManualIPs"] = sorted(map(str, fields.get("ManualIPs") or ()))
        return ("virtual IP", _path(service.get("Peer"), name)), addresses
    if number == _FREE_VIRTUAL_IP:
        return ("virtual IP", "(last)" if fields.get("IsCounter") else "(free)"), fields
    kind, key = _KINDS.get(number, (f"{RECORD_NAMES.get(number, number)} record", None))
    if key is None or (key and not fields.get(key)):
        # Resources and legacy tokens have no name that is safe to show.
        content = repr(_without_defaults(body, _INDEXES)).encode()
        return (kind, f"with hash {hashlib.sha256(content).hexdigest()[:16]}"), {}
    if number == SESSION:  # pyconsul merges the legacy Checks into NodeChecks.
        checks = from_plain(fields, Session).node_checks or ()
        fields = fields | {"Checks": None, "NodeChecks": sorted(set(checks))}
    name = str(fields.get(key, ""))
    if number in _SHORTENED:
        name = f"{name[:_SHORT_ID]}...{name[-4:]}"
    # An ACL link's name is only a cache, which the programs fill at different times.
    links = {
        field: [link.get("ID") for link in maps_in(fields.get(field))]
        for field in ("Policies", "Roles")
    }
    # Consul hashes an auto_config token when it applies the log, and pyconsul does not.
    derived = {"Hash": None} if number == TOKENS.number else {}
    return (kind, name), fields | links | derived


def _identify_registration(fields: Plain) -> tuple[Name, Plain]:
    node = _path(fields.get("PeerName"), fields.get("Node"))
    if check := as_map(fields.get("Check")):
        if check.get("ServiceID"):  # Consul copies these again when it restores.
            check = check | {"ServiceName": "", "ServiceTags": None}
        return ("check", _path(node, check.get("CheckID"))), check
    if service := as_map(fields.get("Service")):
        stored = service | {"LocallyRegisteredAsSidecar": False}  # Consul resets it.
        if service.get("Ports"):  # Only pyconsul also stores the default port.
            stored["Port"] = from_plain(service, NodeService).port
        return ("service", _path(node, service.get("ID"))), stored
    return ("node", node), {key: fields.get(key) for key in _NODE_FIELDS}


def _path(*parts: object) -> str:
    return "/".join(str(part) for part in parts if part)


def _without_defaults(value: Any, ignored: tuple[str, ...]) -> Any:
    """Sort maps and drop their zero values, which only one program might write."""
    if isinstance(value, list):
        return [_without_defaults(item, ignored) for item in cast("list[Any]", value)]
    if not isinstance(value, dict):
        return value
    return {
        key: kept
        for key, item in sorted(cast(Plain, value).items())
        if key not in ignored
        and (kept := _without_defaults(item, ignored))
        and kept != _ZERO_TIME
    }
