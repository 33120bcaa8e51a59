"""Find the non-empty fields of Consul's records that pyconsul does not declare.

The known fields are derived from the structs that decode the records, so a field of any
later Consul version is found. ``state/snapshot_report.py`` covers config entries.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, cast

import msgspec

from pyconsul.config.definitions import CheckDefinition
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.lib import protobuf_structs
from pyconsul.state import commands
from pyconsul.state.tables import declared, peerings, virtual_ips
from pyconsul.types import acl, mesh
from pyconsul.types.coordinates import Coordinate
from pyconsul.types.field_table import ValueType, fields_of
from pyconsul.types.gomsgpack import raw_bytes
from pyconsul.types.intentions import Intention
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.operator import AutopilotConfig
from pyconsul.types.peering.records import Peering, PeeringSecrets, TrustBundle
from pyconsul.types.prepared_queries import PreparedQuery
from pyconsul.types.proxy_config import Connect
from pyconsul.types.records import DirEntry, Record, Session
from pyconsul.types.wire_fields import TENANCY, is_zero


class _FederationRecord(Record, frozen=True):
    state: mesh.FederationState


class _VirtualIPRecord(Record, frozen=True):
    service: mesh.PeeredName


class _MetadataRecord(Record, frozen=True):
    key: str
    value: str


_RECORDS: dict[int, tuple[str, type[msgspec.Struct]]] = {
    commands.REGISTER: ("catalog registrations", RegisterRequest),
    commands.KVS: ("keys", DirEntry),
    commands.SESSION: ("sessions", Session),
    commands.COORDINATES: ("coordinates", Coordinate),
    commands.PREPARED_QUERY: ("prepared queries", PreparedQuery),
    commands.AUTOPILOT: ("the autopilot configuration", AutopilotConfig),
    commands.SYSTEM_METADATA: ("system metadata", _MetadataRecord),
    declared.INTENTIONS.number: ("intentions", Intention),
    declared.CA_ROOTS.number: ("CA roots", mesh.CARoot),
    declared.CA_PROVIDER_STATES.number: ("the CA provider", mesh.CAProviderState),
    declared.CA_CONFIG.number: ("the CA configuration", mesh.CAConfiguration),
    declared.TOKENS.number: ("ACL tokens", acl.ACLToken),
    declared.POLICIES.number: ("ACL policies", acl.ACLPolicy),
    declared.ROLES.number: ("ACL roles", acl.ACLRole),
    declared.BINDING_RULES.number: ("binding rules", acl.ACLBindingRule),
    declared.AUTH_METHODS.number: ("auth methods", acl.ACLAuthMethod),
    declared.FEDERATION_STATES.number: ("federation states", _FederationRecord),
    virtual_ips.SERVICE_VIRTUAL_IP: ("virtual IPs", _VirtualIPRecord),
    virtual_ips.FREE_VIRTUAL_IP: ("virtual IPs", _VirtualIPRecord),
    peerings.PEERINGS.number: ("peerings", Peering),
    peerings.TRUST_BUNDLES.number: ("trust bundles", TrustBundle),
    peerings.PEERING_SECRETS.number: ("peering secrets", PeeringSecrets),
}
_EVERYWHERE = ("CreateIndex", "ModifyIndex")
_READ_ELSEWHERE: dict[type, tuple[str, ...]] = {
    CheckDefinition: ("ProxyHTTP", "ProxyGRPC"),
    Connect: ("PeerMeta",),
    Session: ("Checks",),
    _FederationRecord: ("Op", "Datacenter", "Token"),
    _VirtualIPRecord: ("IP", "IsCounter", "ManualIPs"),
}
"""The fields that a struct lacks, but that pyconsul reads or derives."""
_ANY = ValueType("any")


def unknown_in_record(number: int, body: Any) -> set[str]:
    """Describe a snapshot record's unknown fields, as in ``Owner in ACL tokens``."""
    if number not in _RECORDS:
        return set()
    noun, struct = _RECORDS[number]
    if isinstance(body, str | bytes):
        numbers = protobuf_structs.unknown_fields(raw_bytes(body), struct)
        return {f"field {path} in {noun}" for path in numbers}
    return {f"{path} in {noun}" for path in unknown_paths(struct, body)}


def unknown_paths(struct: type[msgspec.Struct], body: Any) -> Iterator[str]:
    """Yield the path of each unknown field in a record, or in a list of records."""
    if isinstance(body, list):
        for item in cast("list[Any]", body):
            yield from unknown_paths(struct, item)
    known = _known(struct)
    for name, value in as_map(body).items():
        if not value:
            continue
        if (of := known.get(name)) is None:
            if not (is_zero(value) or _is_default_tenancy(name, value)):
                yield name
        elif (nested := _struct_in(of)) is not None:
            items = [*as_map(value).values()] if of.kind == "map" else value
            yield from (f"{name}.{path}" for path in unknown_paths(nested, items))


def _is_default_tenancy(name: object, value: object) -> bool:
    return value == "default" and str(name).endswith(TENANCY)


def _struct_in(of: ValueType) -> type[msgspec.Struct] | None:
    struct = (of.item or of).struct
    return struct if hasattr(struct, "__struct_fields__") else None


@cache
def _known(struct: type[msgspec.Struct]) -> dict[str, ValueType]:
    others = dict.fromkeys((*_EVERYWHERE, *_READ_ELSEWHERE.get(struct, ())), _ANY)
    return others | {field.name: field.type for field in fields_of(struct)}
