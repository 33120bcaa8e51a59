"""Serf's wire messages and their field names."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from pyconsul.types.records import Record

FLAG_ACK: Final = 1
"""The query flag for acknowledgements.

On a query, it requests an ack. On a response, it marks the response as an ack.
"""
FLAG_NO_BROADCAST: Final = 2


class Kind(IntEnum):
    """The type of a Serf message, sent as its first byte."""

    LEAVE = 0
    JOIN = 1
    PUSH_PULL = 2
    USER_EVENT = 3
    QUERY = 4
    QUERY_RESPONSE = 5
    CONFLICT_RESPONSE = 6
    KEY_REQUEST = 7
    KEY_RESPONSE = 8
    RELAY = 9


class LeaveIntent(Record, frozen=True, kw_only=True):
    """Announces that a node is leaving, or that it was forced to leave."""

    ltime: int = msgspec.field(name="LTime", default=0)
    node: str = ""
    prune: bool = False


class JoinIntent(Record, frozen=True, kw_only=True):
    """Announces that a node has joined the pool."""

    ltime: int = msgspec.field(name="LTime", default=0)
    node: str = ""


class EventBody(Record, frozen=True, kw_only=True):
    """The name and payload of one user event in a push/pull."""

    name: str = ""
    payload: bytes = b""


class EventsAt(Record, frozen=True, kw_only=True):
    """The user events that have the same Lamport timestamp.

    Nodes exchange their recent user events in these groups during a push/pull state
    exchange.
    """

    ltime: int = msgspec.field(name="LTime", default=0)
    events: list[EventBody] = msgspec.field(default_factory=list[EventBody])


class PushPull(Record, frozen=True, kw_only=True):
    """Serf's state as exchanged in a memberlist push/pull."""

    ltime: int = msgspec.field(name="LTime", default=0)
    status_ltimes: dict[str, int] = msgspec.field(
        name="StatusLTimes", default_factory=dict[str, int]
    )
    left_members: list[str] = msgspec.field(default_factory=list[str])
    event_ltime: int = msgspec.field(name="EventLTime", default=0)
    events: list[EventsAt] = msgspec.field(default_factory=list[EventsAt])
    query_ltime: int = msgspec.field(name="QueryLTime", default=0)


class EventMessage(Record, frozen=True, kw_only=True):
    """The gossip message that broadcasts a user event to the pool."""

    ltime: int = msgspec.field(name="LTime", default=0)
    name: str = ""
    payload: bytes = b""
    coalesce: bool = msgspec.field(name="CC", default=False)


class Query(Record, frozen=True, kw_only=True):
    """A Serf query; ``timeout`` is in nanoseconds and ``addr`` is a packed IP."""

    ltime: int = msgspec.field(name="LTime", default=0)
    id: int = msgspec.field(name="ID", default=0)
    addr: bytes = b""
    port: int = 0
    source_node: str = ""
    filters: list[bytes] = msgspec.field(default_factory=list[bytes])
    flags: int = 0
    relay_factor: int = 0
    timeout: int = 0
    name: str = ""
    payload: bytes = b""


class QueryResponse(Record, frozen=True, kw_only=True):
    """A node's acknowledgement of a query, or its response."""

    ltime: int = msgspec.field(name="LTime", default=0)
    id: int = msgspec.field(name="ID", default=0)
    source: str = msgspec.field(name="From", default="")
    flags: int = 0
    payload: bytes = b""


class TagFilter(Record, frozen=True, kw_only=True):
    """A query filter that matches a tag's value against a regular expression."""

    tag: str = ""
    expr: str = ""


class KeyRequest(Record, frozen=True, kw_only=True):
    """The payload of a keyring query, which holds the key to install, use or remove."""

    key: bytes = b""


class NodeKeyResponse(Record, frozen=True, kw_only=True):
    """One node's response to a key query; keys are base64 strings."""

    result: bool = False
    message: str = ""
    keys: list[str] = msgspec.field(default_factory=list[str])
    primary_key: str = ""


class WireMember(Record, frozen=True, kw_only=True):
    """The member record in the response to a name conflict query."""

    name: str = ""
    addr: bytes = b""
    port: int = 0
    tags: dict[str, str] = msgspec.field(default_factory=dict[str, str])
    status: int = 0
    protocol_min: int = 0
    protocol_max: int = 0
    protocol_cur: int = 0
    delegate_min: int = 0
    delegate_max: int = 0
    delegate_cur: int = 0


class UdpAddress(Record, frozen=True, kw_only=True):
    """A UDP address in the layout of Go's ``net.UDPAddr``."""

    ip: bytes = msgspec.field(name="IP", default=b"")
    port: int = 0
    zone: str = ""


class RelayHeader(Record, frozen=True, kw_only=True):
    """The header of a message that a node is asked to forward to another node.

    The header holds the destination, and the message to forward follows the header.
    """

    dest_addr: UdpAddress = UdpAddress()
    dest_name: str = ""
