"""Encode and decode memberlist's wire messages.

The format is Go's old msgpack: strings and bytes are both "raw", and maps have sorted
keys. Decoders take a message body without its type byte and raise ``DecodeError``.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any, cast

import msgpack as _untyped  # pyright: ignore[reportMissingTypeStubs]
import msgspec

from pyconsul.gossip.messages import (
    Ack,
    Alive,
    Dead,
    DecodeError,
    IndirectPing,
    MessageType,
    Nack,
    Node,
    NodeState,
    Ping,
    PushPull,
    RemoteNode,
    Suspect,
)
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.gomsgpack import reusable_packer
from pyconsul_support.bounded import memoize

msgpack: Any = _untyped  # it has no type stubs

_Buffer = bytes | memoryview

UInt16 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFF)]
UInt32 = Annotated[int, msgspec.Meta(ge=0, le=0xFFFFFFFF)]
_NIL = msgspec.Raw(b"\xc0")
_VERSION_BYTES = 6
_IPV4_MAPPED = bytes(10) + b"\xff\xff"
_NODES_MAX = 1 << 20
_HEADER_BYTES_MAX = 1024
_NODES_PER_STEP = 128


# Primitives.


_pack = reusable_packer()


def _message(kind: MessageType, fields: dict[str, Any]) -> bytes:
    return bytes((kind,)) + _pack(fields)


def _packed_host(host: str) -> bytes | None:
    """Return an IP address as 4 or 16 bytes, or ``None`` if it is ``""``."""
    if not host:
        return None
    if ":" not in host:  # Much faster than ``ipaddress``.
        return bytes(map(int, host.split(".")))
    return ipaddress.ip_address(host.partition("%")[0]).packed


def host_of(packed: bytes) -> str:
    """Format a packed IP address as a string; empty input returns ``""``."""
    if not packed:
        return ""
    if len(packed) == 4 or (len(packed) == 16 and packed.startswith(_IPV4_MAPPED)):
        return f"{packed[-4]}.{packed[-3]}.{packed[-2]}.{packed[-1]}"
    try:
        return str(ipaddress.ip_address(packed))
    except ValueError:
        raise DecodeError(f"invalid IP address of {len(packed)} bytes") from None


def _host_in(raw: msgspec.Raw) -> str:
    return host_of(_open_raw(bytes(raw)))


@memoize()
def _versions_in(raw: bytes) -> bytes:
    return _open_raw(raw)[:_VERSION_BYTES].ljust(_VERSION_BYTES, b"\0")


def _bytes_of(raw: msgspec.Raw) -> bytes:
    return _open_raw(bytes(raw))


def _open_raw(data: bytes) -> bytes:
    first = data[0]
    if 0xA0 <= first <= 0xBF:
        return data[1:]
    if first == 0xC0:
        return b""
    skip = _HEADERS.get(first)
    if skip is None:
        raise DecodeError(f"expected bytes, got msgpack type {first:#x}")
    return data[skip:]


_HEADERS = {0xD9: 2, 0xC4: 2, 0xDA: 3, 0xC5: 3, 0xDB: 5, 0xC6: 5}


def _decoded[T](decode: Callable[[_Buffer], T], body: _Buffer) -> T:
    try:
        return decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise DecodeError(f"msgpack decode error: {error}") from error
    except RecursionError:  # msgspec recurses to skip an unknown field.
        raise DecodeError("msgpack decode error: nested too deeply") from None


# Wire layouts of the messages.


class _Ping(msgspec.Struct, rename="pascal", gc=False):
    seq_no: UInt32 = 0
    node: str = ""
    source_addr: msgspec.Raw = _NIL
    source_port: UInt16 = 0
    source_node: str = ""


class _IndirectPing(msgspec.Struct, rename="pascal", gc=False):
    seq_no: UInt32 = 0
    target: msgspec.Raw = _NIL
    port: UInt16 = 0
    node: str = ""
    nack: bool = False
    source_addr: msgspec.Raw = _NIL
    source_port: UInt16 = 0
    source_node: str = ""


class _Ack(msgspec.Struct, rename="pascal", gc=False):
    seq_no: UInt32 = 0
    payload: msgspec.Raw = _NIL


class _Accusation(msgspec.Struct, rename="pascal", gc=False):
    incarnation: UInt32 = 0
    node: str = ""
    accuser: str = msgspec.field(default="", name="From")


class _Alive(msgspec.Struct, rename="pascal", gc=False):
    incarnation: UInt32 = 0
    node: str = ""
    addr: msgspec.Raw = _NIL
    port: UInt16 = 0
    meta: msgspec.Raw = _NIL
    vsn: msgspec.Raw = _NIL


class _Node(msgspec.Struct, rename="pascal", gc=False):
    name: str = ""
    addr: msgspec.Raw = _NIL
    port: UInt16 = 0
    meta: msgspec.Raw = _NIL
    incarnation: UInt32 = 0
    state: NodeState = NodeState.ALIVE
    vsn: msgspec.Raw = _NIL


class _Compress(msgspec.Struct, rename="pascal", gc=False):
    algo: int = 0
    buf: msgspec.Raw = _NIL


class _Error(msgspec.Struct, rename="pascal", gc=False):
    error: str = ""


_decode_ping = msgspec.msgpack.Decoder(_Ping).decode
_decode_indirect = msgspec.msgpack.Decoder(_IndirectPing).decode
_decode_ack = msgspec.msgpack.Decoder(_Ack).decode
_decode_accusation = msgspec.msgpack.Decoder(_Accusation).decode
_decode_alive = msgspec.msgpack.Decoder(_Alive).decode
_decode_nodes = msgspec.msgpack.Decoder(list[_Node]).decode
_decode_compress = msgspec.msgpack.Decoder(_Compress).decode
_decode_error = msgspec.msgpack.Decoder(_Error).decode


# Probing.


def _source(ping: Ping | IndirectPing) -> dict[str, Any]:
    """Return the fields that identify a ping's sender, omitting the empty ones."""
    fields = {
        "SourceAddr": _packed_host(ping.source_host),
        "SourceNode": ping.source_node,
        "SourcePort": ping.source_port,
    }
    return {name: value for name, value in fields.items() if value}


def encode_ping(ping: Ping) -> bytes:
    """Encode a ping; source fields that are empty are left out."""
    fields = {"Node": ping.node, "SeqNo": ping.seq, **_source(ping)}
    return _message(MessageType.PING, fields)


def decode_ping(body: _Buffer) -> Ping:
    """Decode a ping."""
    wire = _decoded(_decode_ping, body)
    host = _host_in(wire.source_addr)
    return Ping(wire.seq_no, wire.node, host, wire.source_port, wire.source_node)


def encode_indirect_ping(ping: IndirectPing) -> bytes:
    """Encode an indirect ping."""
    fields = {
        "Nack": ping.nack,
        "Node": ping.node,
        "Port": ping.target_port,
        "SeqNo": ping.seq,
        **_source(ping),
        "Target": _packed_host(ping.target_host),
    }
    return _message(MessageType.INDIRECT_PING, fields)


def decode_indirect_ping(body: _Buffer) -> IndirectPing:
    """Decode an indirect ping."""
    wire = _decoded(_decode_indirect, body)
    return IndirectPing(
        wire.seq_no,
        _host_in(wire.target),
        wire.port,
        wire.node,
        wire.nack,
        _host_in(wire.source_addr),
        wire.source_port,
        wire.source_node,
    )


def encode_ack(ack: Ack) -> bytes:
    """Encode an ack."""
    return _message(MessageType.ACK, {"Payload": ack.payload or None, "SeqNo": ack.seq})


def decode_ack(body: _Buffer) -> Ack:
    """Decode an ack."""
    wire = _decoded(_decode_ack, body)
    return Ack(wire.seq_no, _bytes_of(wire.payload))


def encode_nack(nack: Nack) -> bytes:
    """Encode a nack."""
    return _message(MessageType.NACK, {"SeqNo": nack.seq})


def decode_nack(body: _Buffer) -> Nack:
    """Decode a nack."""
    return Nack(_decoded(_decode_ack, body).seq_no)


# Node state messages.


def _accusation(kind: MessageType, claim: Suspect | Dead) -> bytes:
    fields = {
        "From": claim.accuser,
        "Incarnation": claim.incarnation,
        "Node": claim.node,
    }
    return _message(kind, fields)


def encode_suspect(suspect: Suspect) -> bytes:
    """Encode a suspect message."""
    return _accusation(MessageType.SUSPECT, suspect)


def decode_suspect(body: _Buffer) -> Suspect:
    """Decode a suspect message."""
    wire = _decoded(_decode_accusation, body)
    return Suspect(wire.incarnation, wire.node, wire.accuser)


def encode_dead(dead: Dead) -> bytes:
    """Encode a dead message."""
    return _accusation(MessageType.DEAD, dead)


def decode_dead(body: _Buffer) -> Dead:
    """Decode a dead message."""
    wire = _decoded(_decode_accusation, body)
    return Dead(wire.incarnation, wire.node, wire.accuser)


def encode_alive(alive: Alive) -> bytes:
    """Encode an alive message."""
    fields = {
        "Addr": _packed_host(alive.host),
        "Incarnation": alive.incarnation,
        "Meta": alive.meta or None,
        "Node": alive.node,
        "Port": alive.port,
        "Vsn": alive.versions or None,
    }
    return _message(MessageType.ALIVE, fields)


@memoize(expansion=2)
def decode_alive(body: bytes) -> Alive:
    """Decode an alive message, padding its protocol versions to six bytes.

    Results are cached, because gossip delivers the same bytes many times.
    """
    wire = _decoded(_decode_alive, body)
    return Alive(
        wire.incarnation,
        wire.node,
        _host_in(wire.addr),
        wire.port,
        _bytes_of(wire.meta),
        _versions_in(bytes(wire.vsn)),
    )


# Streams.


def encode_node(node: Node | RemoteNode) -> bytes:
    """Encode one node's record in a push/pull message."""
    fields = {
        "Addr": _packed_host(node.host),
        "Incarnation": node.incarnation,
        "Meta": node.meta or None,
        "Name": node.name,
        "Port": node.port,
        "State": node.state,
        "Vsn": node.versions or None,
    }
    return _pack(fields)


def encode_push_pull(join: bool, records: Sequence[bytes], user_state: bytes) -> bytes:
    """Encode a push/pull message, in which a node sends a peer its membership state.

    The message has a header, the ``records`` that ``encode_node`` returned for the
    known nodes, and ``user_state``, which is the state of the Serf layer. ``join`` is
    true if the exchange is part of joining the pool.
    """
    header = {"Join": join, "Nodes": len(records), "UserStateLen": len(user_state)}
    return b"".join((_message(MessageType.PUSH_PULL, header), *records, user_state))


class StreamHeader(msgspec.Struct, rename="pascal", gc=False):
    """The header of a memberlist message on a TCP connection.

    It gives the size of the content that follows: either a node's membership state
    (push/pull) or a Serf message.
    """

    nodes: Annotated[int, msgspec.Meta(ge=0, le=_NODES_MAX)] = 0
    user_state_len: UInt32 = 0
    user_msg_len: UInt32 = 0
    join: bool = False


_decode_header = msgspec.msgpack.Decoder(StreamHeader).decode


def decode_header(body: _Buffer) -> StreamHeader:
    """Decode the header map of a push/pull or user stream message."""
    return _decoded(_decode_header, body)


def split_header(body: _Buffer) -> tuple[StreamHeader, int]:
    """Decode the header at the start of a stream message's ``body``.

    Return the header and its encoded length in bytes.
    """
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False)
    unpacker.feed(body[:_HEADER_BYTES_MAX])
    try:
        unpacker.skip()
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise DecodeError("malformed header of a stream message") from error
    end = cast(int, unpacker.tell())
    return decode_header(body[:end]), end


def decode_push_pull(
    body: _Buffer, is_wanted: Callable[[RemoteNode], bool] | None = None
) -> SlicedWork[PushPull]:
    """Decode the body of a push/pull message into its nodes and user state.

    The result omits the nodes for which ``is_wanted`` returns false.
    """
    header, start = split_header(body)
    end = len(body) - header.user_state_len
    if end < start:
        raise DecodeError("push/pull is shorter than its header says")
    nodes: list[RemoteNode] = []
    for array in _node_arrays(memoryview(body)[start:end], header.nodes):
        nodes += filter(is_wanted, map(_remote_node, _decoded(_decode_nodes, array)))
        yield
    return PushPull(header.join, nodes, bytes(body[end:]))


def _node_arrays(records: memoryview, count: int) -> Iterator[bytes]:
    """Yield the ``count`` encoded nodes of a push/pull message in small batches.

    ``records`` holds the concatenated nodes. Each batch is a msgpack array, so that it
    can be decoded in one short step.
    """
    unpacker = msgpack.Unpacker(raw=True, strict_map_key=False)
    unpacker.feed(records)
    end = 0
    for done in range(0, count, _NODES_PER_STEP):
        size = min(_NODES_PER_STEP, count - done)
        try:
            for _ in range(size):
                unpacker.skip()
        except (ValueError, msgpack.exceptions.UnpackException) as error:
            raise DecodeError(f"msgpack decode error: {error!r}") from error
        start, end = end, cast(int, unpacker.tell())
        yield b"\xdc" + size.to_bytes(2, "big") + records[start:end]
    if end != len(records):
        raise DecodeError("push/pull is longer than its header says")


def _remote_node(wire: _Node) -> RemoteNode:
    return RemoteNode(
        wire.name,
        _host_in(wire.addr),
        wire.port,
        _bytes_of(wire.meta),
        wire.incarnation,
        wire.state,
        _versions_in(bytes(wire.vsn)),
    )


def decode_user_stream(body: _Buffer) -> bytes:
    """Return the payload of a memberlist user message that was received over TCP."""
    header, start = split_header(body)
    if len(body) != start + header.user_msg_len:
        raise DecodeError("user message is not as long as its header says")
    return bytes(body[start:])


def encode_error(text: str) -> bytes:
    """Encode an error message."""
    return _message(MessageType.ERROR, {"Error": text})


def decode_error(body: _Buffer) -> str:
    """Return the text of an error message."""
    return _decoded(_decode_error, body).error


# Compression.


def decode_compress(body: _Buffer) -> bytes:
    """Return the LZW bytes of a compress message."""
    wire = _decoded(_decode_compress, body)
    if wire.algo != 0:
        raise DecodeError(f"unknown compression algorithm {wire.algo}")
    return _bytes_of(wire.buf)
