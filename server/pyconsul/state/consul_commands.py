"""Recognize and mark the Raft commands to which ``rules/consul`` applies."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.state import commands
from pyconsul.state.rules.entries_consul import is_from_consul
from pyconsul.state.tables.config_entries import (
    CONFIG_ENTRY,
    decode_record,
    unpack_record,
)
from pyconsul.state.tables.declared import (
    AUTH_METHODS,
    BINDING_RULES,
    INTENTIONS,
    POLICIES,
    ROLES,
    TOKENS,
)
from pyconsul.types.gomsgpack import unpack
from pyconsul.types.wire_fields import HASH


def _has(*fields: bytes) -> Callable[[bytes], bool]:
    return lambda command: any(field in command for field in fields)


def _has_hash(command: bytes) -> bool:
    if b"\xa4Hash" not in command:
        return False
    return is_from_consul(decode_record(unpack(command[1:]), restrict=False))


def is_consul_entry(command: bytes) -> bool:
    """Return whether Consul 1.18 or later wrote a config entry command, for any reason.

    Its ``Hash`` is 0 if it replicates from pyconsul, and its API gateway controller
    names no datacenter. pyconsul omits ``Hash``, except in the replication of 0.2.
    """
    if b"\xa4Hash" not in command:
        return False
    _, request = unpack_record(unpack(command[1:]))
    is_conditional = str(request.get("Op")).endswith("-cas")
    return HASH in request["Entry"] and (
        is_conditional or bool(request.get("Datacenter"))
    )


def _has_peer_or_token(command: bytes) -> bool:
    """Recognize a change of an intention. A deletion differs only by its token."""
    return b"\xa4Peer\xa0" in command or bool(as_map(unpack(command[1:])).get("Token"))


# pyconsul omits these fields if they are empty. No UTF-8 string has such bytes.
_EMPTY_CATALOG_FIELD = _has(b"\xa8PeerName\xa0", b"\xa8Locality\xc0")
_CHECKS_LINKS = _has(b"\xb1AllowMissingLinks\xc2")
IS_FROM_CONSUL: dict[int, Callable[[bytes], bool]] = {
    commands.REGISTER: _EMPTY_CATALOG_FIELD,
    commands.TXN: _EMPTY_CATALOG_FIELD,
    # Consul omits the token's Type, or sets it to "management".
    commands.ACL_BOOTSTRAP: lambda command: b"\xa4Type\xa0" not in command,
    CONFIG_ENTRY: _has_hash,
    INTENTIONS.number: _has_peer_or_token,
    ROLES.number: _CHECKS_LINKS,
    TOKENS.number: _CHECKS_LINKS,
    # Both programs encode a deletion alike, and a revoked record must not survive.
    **{
        kind.number + 1: lambda _: True
        for kind in (AUTH_METHODS, BINDING_RULES, POLICIES, ROLES, TOKENS)
    },
}
"""For each command type that has such rules, whether Consul wrote a command."""


def marked(command: bytes) -> bytes:
    """Return a command that every server applies as Consul does.

    The mark is the flag for optional commands, which has no other effect on a type that
    all servers know.
    """
    if command[0] not in IS_FROM_CONSUL:
        return command
    return bytes((command[0] | commands.IGNORE_UNKNOWN,)) + command[1:]
