"""Encode and decode Serf's wire messages: a type byte and a msgpack map.

All input is untrusted, and decoders raise only ``MsgpackError``. Integers are
range-checked so that every decoded message can be encoded again.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import Any, cast

import msgpack as _untyped  # pyright: ignore[reportMissingTypeStubs]
import msgspec
from msgspec.structs import replace

from pyconsul.lib.timeslice import SlicedWork, run_to_end
from pyconsul.serf.clock import LTIME_MAX
from pyconsul.serf.messages import (
    EventMessage,
    JoinIntent,
    Kind,
    LeaveIntent,
    PushPull,
    Query,
    QueryResponse,
    RelayHeader,
    TagFilter,
)
from pyconsul.types import gomsgpack
from pyconsul.types.gomsgpack import MsgpackError
from pyconsul.types.msgpack_size import count_in_steps
from pyconsul_support.limits import Limit

msgpack: Any = _untyped  # it has no type stubs

Message = LeaveIntent | JoinIntent | EventMessage | Query | QueryResponse

VALUES_MAX = Limit(50_000, "serf_message_values")
"""Values in one Serf message, or in the events of a push/pull, where a map counts as at
least 8; the message is ignored.

A message is unpacked without interruption, and one byte can decode to an object of 100
bytes.
"""
STATE_VALUES_MAX = Limit(340_000, "serf_state_values")
"""Values in Serf's part of a push/pull; that part is ignored with a warning, so the
exchange repairs no events, clocks or leaves.

A live member takes two values, and one that has left within 24 hours takes three.
"""
_MEMBER_FIELDS = {"StatusLTimes": 2, "LeftMembers": 1}
"""The fields of Serf's state that list members, with the values per member."""
_MEMBERS_PER_STEP = 128
_STATE_FIELDS_MAX = 256  # Serf's state has six.
_KEY_BYTES_MAX = 32
_NIL, _MAP_OF_ONE, _ARRAY_16, _MAP_16 = b"\xc0", b"\x81", b"\xdc", b"\xde"
_MAP_VALUES = 8  # Even an empty map takes microseconds to convert to a record.
_UNCOUNTED_BYTES = VALUES_MAX // _MAP_VALUES

_BODIES: dict[int, type[Message]] = {
    Kind.LEAVE: LeaveIntent,
    Kind.JOIN: JoinIntent,
    Kind.USER_EVENT: EventMessage,
    Kind.QUERY: Query,
    Kind.QUERY_RESPONSE: QueryResponse,
}
_KINDS = {body: kind for kind, body in _BODIES.items()}
_FILTER_NODE = 0
_FILTER_TAG = 1


def encode(message: Message) -> bytes:
    """Encode a Serf message as its type byte followed by its body."""
    return bytes((_KINDS[type(message)],)) + gomsgpack.encode(message)


def decode(payload: bytes) -> Message:
    """Decode a Serf message from its type byte and msgpack body.

    Raises ``MsgpackError`` if the message is malformed. Messages that are wrapped for
    forwarding to another node must be decoded with ``decode_relay`` instead.
    """
    kind = _BODIES.get(payload[0]) if payload else None
    if kind is None:
        raise MsgpackError("unknown serf message type")
    message = _decode_body(payload, kind)
    if not 0 <= message.ltime < LTIME_MAX:
        raise MsgpackError("serf message has an invalid Lamport time")
    if isinstance(message, Query):
        _check(message.id, 32)
        _check(message.port, 16)
        _check(message.flags, 32)
        _check(message.relay_factor, 8)
        _check(abs(message.timeout), 63)
    return message


def encode_typed(kind: Kind, body: msgspec.Struct | None) -> bytes:
    """Encode a Serf message as the type byte ``kind`` followed by ``body`` in msgpack.

    A ``body`` of ``None`` is encoded as nil.
    """
    encoded = gomsgpack.pack(None) if body is None else gomsgpack.encode(body)
    return bytes((kind,)) + encoded


def decode_typed[T: msgspec.Struct](payload: bytes, kind: Kind, body: type[T]) -> T:
    """Decode a Serf message that must start with the type byte ``kind``.

    ``body`` is the struct type to decode the rest of ``payload`` into. Raises
    ``MsgpackError`` if the message has any other type byte.
    """
    if not payload or payload[0] != kind:
        raise MsgpackError(f"not a {kind.name.lower()} message")
    return _decode_body(payload, body)


def encode_push_pull(state: PushPull) -> bytes:
    """Encode Serf's state for a memberlist push/pull; it lists every member."""
    plain = {
        "EventLTime": state.event_ltime,
        "Events": [gomsgpack.to_plain(events) for events in state.events] or None,
        "LTime": state.ltime,
        "LeftMembers": state.left_members,
        "QueryLTime": state.query_ltime,
        "StatusLTimes": state.status_ltimes,
    }
    return bytes((Kind.PUSH_PULL,)) + gomsgpack.pack(plain)


def decode_push_pull(payload: bytes) -> SlicedWork[PushPull]:
    """Decode Serf's state from a push/pull; can raise ``MsgpackError``."""
    if not payload or payload[0] != Kind.PUSH_PULL:
        raise MsgpackError("not a push_pull message")
    count = yield from _count_values(payload, STATE_VALUES_MAX)
    if STATE_VALUES_MAX.is_below(count):
        raise MsgpackError(
            f"more than {STATE_VALUES_MAX} values (limit serf_state_values)"
        )
    status_ltimes, left_members = dict[str, int](), list[str]()
    state = PushPull()
    for part in _state_parts(payload):
        yield from _check_size_in_steps(part)
        state = _decode_state(part)
        # Copy the names, because msgpack interns keys and those are slow to free.
        status_ltimes |= {f"{name} "[:-1]: t for name, t in state.status_ltimes.items()}
        left_members += state.left_members
        yield
    return replace(state, status_ltimes=status_ltimes, left_members=left_members)


def _state_parts(payload: bytes) -> Iterator[bytes]:
    """Split Serf's state into small states with members, and a last with the rest."""
    unpacker: Any = msgpack.Unpacker(raw=True, max_buffer_size=len(payload))
    unpacker.feed(memoryview(payload)[1:])

    def take(count: int) -> bytes:
        start = unpacker.tell()
        for _ in range(count):
            unpacker.skip()
        return payload[1 + start : 1 + unpacker.tell()]

    rest: list[bytes] = []
    try:
        fields = unpacker.read_map_header()
        if fields > _STATE_FIELDS_MAX:
            raise MsgpackError("push/pull has too many fields")
        for _ in range(fields):
            key = take(1)
            name = gomsgpack.unpack(key) if len(key) <= _KEY_BYTES_MAX else None
            width = _MEMBER_FIELDS.get(name) if isinstance(name, str) else None
            if width is None or payload.startswith(_NIL, 1 + unpacker.tell()):
                rest.append(key + take(1))
                continue
            is_map = width == 2
            count = (
                unpacker.read_map_header() if is_map else unpacker.read_array_header()
            )
            for done in range(0, count, _MEMBERS_PER_STEP):
                size = min(_MEMBERS_PER_STEP, count - done)
                header = (_MAP_16 if is_map else _ARRAY_16) + size.to_bytes(2)
                yield payload[:1] + _MAP_OF_ONE + key + header + take(size * width)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error!r}") from error
    if 1 + unpacker.tell() != len(payload):
        raise MsgpackError("msgpack decode error: data follows the push/pull")
    yield b"".join((payload[:1], _MAP_16, len(rest).to_bytes(2), *rest))


def _decode_state(payload: bytes) -> PushPull:
    state = gomsgpack.decode(memoryview(payload)[1:], PushPull)
    times = [state.ltime, state.event_ltime, state.query_ltime]
    times += [events.ltime for events in state.events]
    times += state.status_ltimes.values()
    if not (min(times) >= 0 and max(times) < LTIME_MAX):
        raise MsgpackError("push/pull has an invalid Lamport time")
    return state


def encode_relay(address: tuple[str, int], name: str, message: bytes) -> bytes:
    """Wrap a Serf message so that another node forwards it to its destination.

    ``address`` and ``name`` are the address and the name of the destination node.
    """
    host, port = address
    header = {
        "DestAddr": {"IP": pack_ip(host), "Port": port, "Zone": ""},
        "DestName": name,
    }
    return bytes((Kind.RELAY,)) + gomsgpack.pack(header) + message


def decode_relay(payload: bytes) -> tuple[tuple[str, int], str, bytes]:
    """Decode a relay message to its destination's address and name, and its content.

    Raises ``MsgpackError``.
    """
    check_size(payload)
    unpacker: Any = msgpack.Unpacker(
        raw=False,
        unicode_errors="surrogateescape",
        strict_map_key=False,
        max_buffer_size=len(payload) + 1,
    )
    unpacker.feed(payload[1:])
    try:
        plain: Any = unpacker.unpack()
    # TypeError is raised for an unhashable map key.
    except (ValueError, TypeError, msgpack.exceptions.UnpackException) as error:
        raise MsgpackError(f"msgpack decode error: {error}") from error
    header = gomsgpack.from_plain(plain, RelayHeader)
    address = header.dest_addr
    inner = payload[1 + unpacker.tell() :]
    return unpack_address(address.ip, address.port), header.dest_name, inner


def encode_node_filter(names: list[str]) -> bytes:
    """Encode a query filter that matches only the named nodes."""
    return bytes((_FILTER_NODE,)) + gomsgpack.pack(names)


def encode_tag_filter(tag: str, expression: str) -> bytes:
    """Encode a query filter that matches nodes whose tag matches a regex."""
    body = gomsgpack.encode(TagFilter(tag=tag, expr=expression))
    return bytes((_FILTER_TAG,)) + body


def decode_filter(data: bytes) -> list[str] | TagFilter:
    """Decode a node or tag filter of a query; raises ``MsgpackError``."""
    check_size(data)
    if data[:1] == b"\0":
        names = gomsgpack.unpack(data[1:])
        if not isinstance(names, list):
            raise MsgpackError("node filter is not a list")
        return [name for name in cast("list[object]", names) if isinstance(name, str)]
    if data[:1] == b"\1":
        return gomsgpack.decode(data[1:], TagFilter)
    raise MsgpackError("unknown filter type")


def pack_ip(host: str) -> bytes:
    """Return an IP address as 4 or 16 bytes."""
    return ipaddress.ip_address(host).packed


def unpack_address(ip: bytes, port: int) -> tuple[str, int]:
    """Convert a packed IP and a port to (host, port); can raise ``MsgpackError``."""
    if not 0 < port < 1 << 16 or len(ip) not in (4, 16):
        raise MsgpackError("malformed address")
    address = ipaddress.ip_address(ip)
    # Go often sends IPv4 addresses in their 16-byte mapped form.
    mapped = getattr(address, "ipv4_mapped", None)
    return str(address if mapped is None else mapped), port


def check_size(payload: bytes) -> None:
    """Raise ``MsgpackError`` if too many values follow the type byte of ``payload``."""
    if len(payload) > _UNCOUNTED_BYTES:
        run_to_end(_check_size_in_steps(payload))


def _check_size_in_steps(payload: bytes) -> SlicedWork[None]:
    count = yield from _count_values(payload, VALUES_MAX)
    if VALUES_MAX.is_below(count):
        raise MsgpackError(f"more than {VALUES_MAX} values (limit serf_message_values)")


def _count_values(payload: bytes, limit: int) -> SlicedWork[int]:
    """Count the values up to ``limit``; a small payload counts as none."""
    if len(payload) <= _UNCOUNTED_BYTES:
        return 0
    return (yield from count_in_steps(memoryview(payload)[1:], limit, _MAP_VALUES - 1))


def _decode_body[T: msgspec.Struct](payload: bytes, body: type[T]) -> T:
    check_size(payload)
    return gomsgpack.decode(memoryview(payload)[1:], body)


def _check(value: int, bits: int) -> None:
    if not 0 <= value < 1 << bits:
        raise MsgpackError("integer out of range")
