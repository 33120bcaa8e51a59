"""The two connections of an emulated client agent: RPC over yamux, and gRPC.

One process holds thousands of these connections, so responses are read to their end
but only their index is decoded. The code does not use pyconsul's own clients, so that
it sends the same bytes to every program that is measured.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import struct

import msgpack

YAMUX = struct.Struct(">BBHII")
YAMUX_DATA, YAMUX_WINDOW_UPDATE, YAMUX_PING = 0, 1, 2
YAMUX_SYN, YAMUX_ACK = 1, 2
HTTP2 = struct.Struct(">IBI")
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
EDGE_BYTES = 200
NO_ERROR = b"\xa5Error\xa0"


def pack(value) -> bytes:
    """Encode a value in the msgpack dialect of Consul, which has no binary type."""
    return msgpack.packb(value, use_bin_type=False)


def varint(number: int) -> bytes:
    if number < 128:
        return bytes([number])
    return bytes([number & 127 | 128]) + varint(number >> 7)


def http2_frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return HTTP2.pack(len(body) << 8 | kind, flags, stream) + body


class Connection(asyncio.Protocol):
    """A connection to the RPC port. It sends the TLS byte, then `GREETING` over TLS."""

    GREETING = b""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(
            self.incoming, self.outgoing, server_hostname="server.dc1.consul"
        )
        loop = asyncio.get_running_loop()
        self.ready, self.lost = loop.create_future(), loop.create_future()
        self.unparsed, self.streams, self.next_id = b"", {}, 1

    def connection_made(self, transport) -> None:
        self.transport = transport
        transport.write(b"\x03")
        self.data_received(b"")

    def connection_lost(self, error) -> None:
        for future in (self.ready, self.lost):
            if not future.done():
                future.set_result(None)

    def data_received(self, data: bytes) -> None:
        self.incoming.write(data)
        parts = [self.unparsed]
        try:
            if not self.ready.done():
                self.tls.do_handshake()
                self.ready.set_result(None)
                self.write(self.GREETING)
            while self.incoming.pending and (part := self.tls.read(1 << 14)):
                parts.append(part)
        except ssl.SSLWantReadError:
            if self.outgoing.pending:
                self.transport.write(self.outgoing.read())
        except ssl.SSLError:
            self.transport.abort()
        data = b"".join(parts)
        self.unparsed = data[self.read_frames(data) :]

    def read_frames(self, data: bytes) -> int:
        """Handle the complete frames in `data` and return their total size."""
        raise NotImplementedError

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.tls.write(data)
            self.transport.write(self.outgoing.read())

    def new_stream_id(self) -> int:
        self.next_id += 2
        return self.next_id - 2


class Response:
    """An RPC response that is being received. Only its start and end are stored."""

    __slots__ = ("done", "head", "tail", "unpacker", "values")

    def __init__(self) -> None:
        self.done = asyncio.get_running_loop().create_future()
        self.head, self.tail, self.values = b"", b"", 0
        self.unpacker = None

    def feed(self, data: bytes) -> bool:
        """Add received bytes and return whether the header and body are complete."""
        self.head = (self.head + data[:EDGE_BYTES])[:EDGE_BYTES]
        self.tail = (self.tail + data[-EDGE_BYTES:])[-EDGE_BYTES:]
        self.unpacker = self.unpacker or msgpack.Unpacker(raw=True, read_size=4096)
        self.unpacker.feed(data)
        with contextlib.suppress(msgpack.OutOfData):
            while self.values < 2:
                self.unpacker.skip()
                self.values += 1
        return self.values == 2

    def index(self) -> int:
        """Return the response's `Index` field, or 0 if it has none."""
        name = b"\xa5Index"
        unpacker = msgpack.Unpacker(read_size=256)
        unpacker.feed(self.head.partition(name)[2] or self.tail.partition(name)[2])
        return next(unpacker, 0)


class RpcConnection(Connection):
    """Sends RPC calls on yamux streams, and reuses idle streams as Consul does."""

    GREETING = b"\x04"

    def __init__(self, context: ssl.SSLContext) -> None:
        super().__init__(context)
        self.idle: list[int] = []
        self.unacknowledged: dict[int, int] = {}
        self.sequence = 0

    def connection_lost(self, error) -> None:
        super().connection_lost(error)
        for response in self.streams.values():
            if not response.done.done():
                response.done.set_exception(ConnectionError("connection closed"))

    def ping(self) -> None:
        self.write(YAMUX.pack(0, YAMUX_PING, YAMUX_SYN, 0, 1))

    async def call(self, method: str, arguments: dict) -> int:
        """Return the index of the response; raise `ConnectionError` for any error."""
        if self.lost.done():
            raise ConnectionError("connection closed")
        self.sequence += 1
        body = pack({"Seq": self.sequence, "ServiceMethod": method}) + pack(arguments)
        if self.idle:
            stream, data = self.idle.pop(), b""
        else:
            stream = self.new_stream_id()
            data = YAMUX.pack(0, YAMUX_WINDOW_UPDATE, YAMUX_SYN, stream, 0)
        response = self.streams[stream] = Response()
        self.write(data + YAMUX.pack(0, YAMUX_DATA, 0, stream, len(body)) + body)
        await response.done
        if NO_ERROR not in response.head:
            raise ConnectionError(f"{method}: {response.head!r}")
        return response.index()

    def read_frames(self, data: bytes) -> int:
        at = 0
        while len(data) - at >= YAMUX.size:
            _, kind, flags, stream, size = YAMUX.unpack_from(data, at)
            end = at + YAMUX.size + (size if kind == YAMUX_DATA else 0)
            if end > len(data):
                break
            if kind == YAMUX_PING and flags & YAMUX_SYN:
                self.write(YAMUX.pack(0, YAMUX_PING, YAMUX_ACK, 0, size))
            elif kind == YAMUX_DATA and size and stream in self.streams:
                self.on_data(stream, data[at + YAMUX.size : end])
            at = end
        return at

    def on_data(self, stream: int, data: bytes) -> None:
        size = self.unacknowledged.get(stream, 0) + len(data)
        if size >= 1 << 17:  # Consul also acknowledges half a window at a time.
            self.write(YAMUX.pack(0, YAMUX_WINDOW_UPDATE, 0, stream, size))
            size = 0
        self.unacknowledged[stream] = size
        if self.streams[stream].feed(data):
            response = self.streams.pop(stream)
            self.idle.append(stream)
            if not response.done.done():
                response.done.set_result(None)


class Watch:
    """An agent's watch on one service. `index` is the last index that it received."""

    def __init__(self, service: str, index: int = 0) -> None:
        self.service, self.index = service, index
        self.restart()

    def restart(self) -> None:
        """Prepare for the events of a new subscription."""
        self.unparsed, self.unacknowledged = b"", 0
        self.in_snapshot = not self.index

    def on_events(self, data: bytes) -> None:
        data, at, last = self.unparsed + data, 0, 0
        while len(data) - at >= 5:
            end = at + 5 + int.from_bytes(data[at + 1 : at + 5])
            if end > len(data):
                break
            if end - at < 20:  # This is EndOfSnapshot or NewSnapshotToFollow.
                self.in_snapshot = data[at + 5 : end] == b"\x18\x01"
            last, at = at + 6, end
        self.unparsed = data[at:]
        if last and not self.in_snapshot:
            index = shift = 0
            while data[last] & 128:
                index |= (data[last] & 127) << shift
                shift, last = shift + 7, last + 1
            self.index = index | data[last] << shift


class GrpcConnection(Connection):
    """Subscribes to services over HTTP/2, with flow control windows of 1 MiB."""

    GREETING = (
        b"\x08PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + http2_frame(SETTINGS, 0, 0, struct.pack(">HI", 4, 1 << 20))
        + http2_frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 20))
    )
    REQUEST_HEADERS = b"\x83\x86" + b"".join(
        b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value
        for name, value in (
            (b":path", b"/subscribe.StateChangeSubscription/Subscribe"),
            (b":authority", b"dc1"),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
        )
    )
    unacknowledged = 0

    def ping(self) -> None:
        if self.streams:
            self.write(http2_frame(PING, 0, 0, bytes(8)))

    def subscribe(self, watch: Watch, token: str) -> None:
        request = b"\x08\x01\x20" + varint(watch.index)
        for tag, text in ((b"\x12", watch.service), (b"\x1a", token), (b"\x2a", "dc1")):
            request += tag + bytes([len(text)]) + text.encode()
        stream = self.new_stream_id()
        self.streams[stream] = watch
        watch.restart()
        message = struct.pack(">BI", 0, len(request)) + request
        self.write(
            http2_frame(HEADERS, 4, stream, self.REQUEST_HEADERS)
            + http2_frame(DATA, 1, stream, message)
        )

    def read_frames(self, data: bytes) -> int:
        at = 0
        while len(data) - at >= HTTP2.size:
            word, flags, stream = HTTP2.unpack_from(data, at)
            kind, end = word & 255, at + HTTP2.size + (word >> 8)
            if end > len(data):
                break
            payload = data[at + HTTP2.size : end]
            if kind == DATA and stream in self.streams:
                self.on_data(stream, payload)
            elif kind in (SETTINGS, PING) and not flags & 1:
                self.write(http2_frame(kind, 1, 0, payload if kind == PING else b""))
            elif kind in (RST_STREAM, GOAWAY) or (kind == HEADERS and flags & 1):
                self.transport.abort()  # The agent reconnects and resubscribes.
            at = end
        return at

    def on_data(self, stream: int, data: bytes) -> None:
        watch = self.streams[stream]
        watch.on_events(data)
        for owner, number in ((watch, stream), (self, 0)):
            owner.unacknowledged += len(data)
            if owner.unacknowledged >= 1 << 18:
                size = struct.pack(">I", owner.unacknowledged)
                self.write(http2_frame(WINDOW_UPDATE, 0, number, size))
                owner.unacknowledged = 0
