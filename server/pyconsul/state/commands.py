"""Encode and decode Raft commands in Consul's format.

A command is a type byte followed by the request, encoded in Go's msgpack dialect. The
type numbers and structs match Consul's. Non-deterministic values, such as IDs and
times, are filled in before a command is encoded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, cast

import msgspec

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.types.coordinates import Coordinate
from pyconsul.types.gomsgpack import (
    MsgpackError,
    Plain,
    from_plain,
    pack,
    reusable_packer,
    to_plain,
    try_decode,
    unpack,
)
from pyconsul.types.kv.history import HistoryCommand
from pyconsul.types.messages import (
    DeregisterRequest,
    KVSRequest,
    RegisterRequest,
    SessionRequest,
    TombstoneRequest,
    TxnKVOp,
    TxnOp,
    TxnRequest,
)
from pyconsul.types.operator import AutopilotSetConfigRequest
from pyconsul.types.overrides.records import OverrideCommand
from pyconsul.types.prepared_queries import PreparedQueryRequest
from pyconsul.types.records import DirEntry, NodeService, Weights

REGISTER = 0
DEREGISTER = 1
KVS = 2
SESSION = 3
TOMBSTONE = 5
COORDINATES = 6
PREPARED_QUERY = 7
TXN = 8
AUTOPILOT = 9
ACL_BOOTSTRAP = 11
SYSTEM_METADATA = 31
MANUAL_VIRTUAL_IPS = 43
CENSUS, FEATURE_GATES = SKIPPED_TYPES = (44, 45)
"""The types of Consul's commands and snapshot records that hold no user data."""
KV_HISTORY = 125
"""The type byte of the command that selects prefixes, and trims or purges history."""
OVERRIDE = 124
"""The type byte of the command that sets or deletes an override."""
VIRTUAL_IPS = 126
"""The type byte of the command that assigns and releases virtual IPs."""
LOG_RULES = 127
"""The type byte of the command that upgrades the rules for applying Raft commands.

Consul lacks this command type and the three before it. They are always written with the
``IGNORE_UNKNOWN`` flag, so that Consul servers skip them.
"""

RECORD_NAMES = {
    0: "Register",
    1: "Deregister",
    2: "KVS",
    3: "Session",
    4: "ACL",
    5: "Tombstone",
    6: "CoordinateBatchUpdate",
    7: "PreparedQuery",
    8: "Txn",
    9: "Autopilot",
    10: "Area",
    11: "ACLBootstrap",
    12: "Intention",
    13: "ConnectCA",
    14: "ConnectCAProviderState",
    15: "ConnectCAConfig",
    16: "Index",
    17: "ACLToken",
    18: "ACLTokenDelete",
    19: "ACLPolicy",
    20: "ACLPolicyDelete",
    21: "ConnectCALeaf",
    22: "ConfigEntry",
    23: "ACLRole",
    24: "ACLRoleDelete",
    25: "ACLBindingRule",
    26: "ACLBindingRuleDelete",
    27: "ACLAuthMethod",
    28: "ACLAuthMethodDelete",
    29: "ChunkingState",
    30: "FederationState",
    31: "SystemMetadata",
    32: "ServiceVirtualIP",
    33: "FreeVirtualIP",
    34: "KindServiceNames",
    35: "PeeringWrite",
    36: "PeeringDelete",
    37: "PeeringTerminateByID",
    38: "PeeringTrustBundleWrite",
    39: "PeeringTrustBundleDelete",
    40: "PeeringSecretsWrite",
    42: "ResourceOperation",
    43: "UpdateVirtualIP",
    44: "Census",
    45: "FeatureGate",
}
"""Maps each type byte to the name of that Raft command or snapshot record type."""

IGNORE_UNKNOWN = 128
"""A flag in a command's type byte that marks the command as optional.

A server that does not know the command's type skips the command.
"""


_pack = reusable_packer()
_WEIGHT_MAX = 65535
_CONSUL_SERVICE = b"\xa8PeerName\xa0\xa4Port"
"""A part of each local service that only Consul 1.13 and later encode."""


def encode_register(request: RegisterRequest) -> bytes:
    """Encode a catalog registration as a Raft command."""
    return _record_command(REGISTER, request)


def needs_default_weights(service: NodeService, body: memoryview) -> bool:
    """Return whether Consul wrote a command with invalid weights, which it replaces.

    Earlier pyconsul releases stored such weights, and their logs must keep that effect.
    """
    weights = service.weights or Weights()
    if 0 < weights.passing <= _WEIGHT_MAX and 0 <= weights.warning <= _WEIGHT_MAX:
        return False
    return bool(service.peer_name) or _CONSUL_SERVICE in bytes(body)


def allows_any_node_case(request: RegisterRequest, body: memoryview) -> bool:
    """Return whether a current Consul wrote a check with another node name.

    Consul ignores the case of that name, but earlier pyconsul releases rejected the
    command. Their checks never have the field ``PeerName``.
    """
    for check in (request.check, *(request.checks or ())):
        if check is not None and check.node != request.node:
            fields = as_map(unpack(bytes(body)))
            checks = as_map(fields.get("Check")), *maps_in(fields.get("Checks"))
            return any("PeerName" in logged for logged in checks)
    return False


def encode_deregister(request: DeregisterRequest) -> bytes:
    """Encode a catalog deregistration as a Raft command."""
    return _record_command(DEREGISTER, request)


def encode_kvs(request: KVSRequest) -> bytes:
    """Encode a KV write as a Raft command."""
    return _record_command(KVS, request)


def decode_kvs(body: bytes | memoryview) -> tuple[str, DirEntry]:
    """Decode a KV command's body (without the type byte) into its verb and entry.

    Raises ``MsgpackError``.
    """
    request = try_decode(body, KVSRequest)
    if request is not None and request.dir_ent.key:
        return request.op, request.dir_ent
    # The command has an unusual key or an invalid value, possibly in an unused field.
    plain = unpack(body)
    if isinstance(plain, dict):
        fields = cast(Plain, plain)
        op = fields.get("Op")
        if op.__class__ is str:
            return cast(str, op), from_plain(fields.get("DirEnt"), DirEntry)
    request = from_plain(plain, KVSRequest)
    return request.op, request.dir_ent


def encode_kv_history(command: HistoryCommand) -> bytes:
    """Return the command that changes KV history itself."""
    return _record_command(KV_HISTORY | IGNORE_UNKNOWN, command)


def encode_override(command: OverrideCommand) -> bytes:
    """Return the command that sets or deletes an override."""
    return _record_command(OVERRIDE | IGNORE_UNKNOWN, command)


def encode_session(request: SessionRequest) -> bytes:
    """Return the command that creates or destroys a session."""
    return _record_command(SESSION, request)


def encode_tombstone(request: TombstoneRequest) -> bytes:
    """Return the command that reaps KV tombstones."""
    return _record_command(TOMBSTONE, request)


def encode_prepared_query(request: PreparedQueryRequest) -> bytes:
    """Return the command that writes or deletes a prepared query."""
    return _record_command(PREPARED_QUERY, request)


def encode_txn(request: TxnRequest) -> bytes:
    """Encode a transaction as a Raft command."""
    return _record_command(TXN, request)


def decode_txn(body: bytes | memoryview) -> list[TxnOp]:
    """Decode a transaction's body (without the type byte) into its operations.

    If an operation has a KV part, only that part counts. Raises ``MsgpackError``.
    """
    if (request := try_decode(body, TxnRequest)) is not None:
        return request.ops
    plain = unpack(body)
    if isinstance(plain, dict):
        ops = cast(Plain, plain).get("Ops")
        if isinstance(ops, list):
            return [_operation_from(operation) for operation in cast("list[Any]", ops)]
    return from_plain(plain, TxnRequest).ops


def _operation_from(plain: Any) -> TxnOp:
    kv = cast(Plain, plain).get("KV") if isinstance(plain, dict) else None
    if isinstance(kv, dict):
        fields = cast(Plain, kv)
        verb = fields.get("Verb")
        if verb.__class__ is str:
            entry = from_plain(fields.get("DirEnt"), DirEntry)
            return TxnOp(kv=TxnKVOp(verb=cast(str, verb), dir_ent=entry))
    return from_plain(plain, TxnOp)


def encode_autopilot(request: AutopilotSetConfigRequest) -> bytes:
    """Return the command that writes autopilot's settings."""
    return _record_command(AUTOPILOT, request)


def encode_plain(number: int, body: Mapping[str, Any]) -> bytes:
    """Encode a Raft command from its type byte and its body.

    ``body`` is a dict whose keys are Consul's field names.
    """
    return _command(number, pack(dict(sorted(body.items()))))


def encode_log_rules(version: int) -> bytes:
    """Encode the Raft command that switches the state store to new log rules.

    Log rules define the effect of each Raft command, such as whether service IDs are
    case-sensitive. All later commands are applied with the rules numbered ``version``.
    """
    return encode_plain(LOG_RULES | IGNORE_UNKNOWN, {"Version": version})


def encode_coordinates(batch: Iterable[Coordinate]) -> bytes:
    """Encode a batch of network coordinate updates as a Raft command.

    Servers that do not support the command type may skip it.
    """
    return _command(
        COORDINATES | IGNORE_UNKNOWN,
        pack([to_plain(coordinate) for coordinate in batch]),
    )


def decode_coordinates(plain: Any) -> list[Coordinate]:
    """Convert the decoded msgpack body of a batch update to ``Coordinate`` records.

    Raises ``MsgpackError`` if the body is malformed.
    """
    if not isinstance(plain, list):
        raise MsgpackError("msgpack decode error: coordinates are not a list")
    return [
        from_plain(coordinate, Coordinate) for coordinate in cast("list[Any]", plain)
    ]


def _command(number: int, body: bytes) -> bytes:
    return bytes((number,)) + body


def _record_command(number: int, request: msgspec.Struct) -> bytes:
    return b"%c%b" % (number, _pack(to_plain(request)))
