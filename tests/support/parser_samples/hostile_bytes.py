"""Entry points and valid messages of the network parsers, for ``parser_table.py``."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import io
import json
import time
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from gossip_peers import compress
from h2.config import H2Configuration
from h2.connection import H2Connection
from memory_archives import read_archive

from pyconsul.acl.jwts import identify, read_config, read_key_set
from pyconsul.dns.codec import FormatError, parse_query
from pyconsul.gossip import codec as gossip_codec
from pyconsul.gossip import lzw
from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.messages import DecodeError, Settings
from pyconsul.gossip.packet import open_packet
from pyconsul.gossip.stream import StreamError, StreamReader, decompressed
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.wire.connection import Connection
from pyconsul.http.wire.http2 import Http2Connection
from pyconsul.http.wire.server import HttpServer
from pyconsul.lib.grpc import framed
from pyconsul.lib.timeslice import run_to_end
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.framing import FramingError, MessageReader
from pyconsul.net.rpc.streaming.grpc_server import GrpcConnection
from pyconsul.raft.wire import WireError, decode_request
from pyconsul.raft.wire_readers import RequestReader
from pyconsul.state.memdb.watch import WatchSet
from pyconsul.state.snapshot import read_state
from pyconsul.state.snapshot_archive import ArchiveError
from pyconsul.state.tables.all import Tables
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import MsgpackError, pack, unpack
from pyconsul.yamux.core import Session

DATA = Path(__file__).parents[2] / "data"
LIMIT = 1 << 20
KEY = ec.generate_private_key(ec.SECP256R1())
HTTP = (
    b"PUT /v1/kv/a%2Fb?cas=1 HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc",
    b"PUT /v1/txn HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    b"2\r\n[]\r\n0\r\n\r\nGET /v1/kv/?keys HTTP/1.1\r\nHost: a\r\n\r\n",
    b"GET http://a/v1/health/service/web?passing&index=1&filter=a==1 HTTP/1.1\r\n"
    b"Host: a\r\nAccept-Encoding: gzip;q=1\r\nConnection: keep-alive\r\n\r\n",
    b"PUT /v1/agent/service/register HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n"
    b'Content-Length: 24\r\n\r\n{"Name": "a", "Port": 1}',
)
DNS = bytes.fromhex(
    "abcd01000001000000000001037765620773657276696365"
    "06636f6e73756c000021000100002904d000000000000b0008000700011800c00002"
)


class Reader(NamedTuple):
    """Messages that a reader takes, and how it is called; it may raise ``errors``."""

    samples: Sequence[bytes]
    read: Callable[[bytes], object]
    errors: tuple[type[Exception], ...] = ()


def _json(name: str) -> Any:
    return json.loads((DATA / name).read_text())


def _hex(rows: list[Any], field: str) -> list[bytes]:
    return [bytes.fromhex(row[field]) for row in rows if row.get(field)]


# -- readers


def _gossip_packet(data: bytes) -> None:
    for message in open_packet(data, Keyring(), Settings()):
        _gossip_message(message)


def _gossip_message(message: bytes) -> None:
    readers: dict[int, Callable[[bytes], object]] = {
        0: gossip_codec.decode_ping,
        1: gossip_codec.decode_indirect_ping,
        2: gossip_codec.decode_ack,
        3: gossip_codec.decode_suspect,
        4: gossip_codec.decode_alive,
        5: gossip_codec.decode_dead,
        6: lambda body: run_to_end(gossip_codec.decode_push_pull(body)),
        11: gossip_codec.decode_nack,
    }
    if message and message[0] in readers:
        readers[message[0]](message[1:])


def _gossip_stream(data: bytes) -> None:
    message = StreamReader(Keyring()).feed(data)
    if message is not None:
        message = run_to_end(decompressed(message))
        if message[:1] == b"\x08":
            gossip_codec.decode_user_stream(message[1:])
        _gossip_message(message)


def _rpc(data: bytes) -> None:
    reader = MessageReader(LIMIT)
    pair = reader.feed(data)
    while pair is not None:
        header, body = pair
        method = METHODS.get(str(header.get("ServiceMethod")))
        if method is not None:
            method.decode_args(body)
        pair = reader.next()


def _yamux(data: bytes) -> None:
    session = Session(client=False, now=0.0)
    for at in range(0, len(data), 7):
        session.receive(data[at : at + 7], 0.0)
        if session.failed:
            return
    session.tick(1.0)
    session.take_output()


def _raft(data: bytes) -> None:
    reader = RequestReader()
    reader.feed(data)
    while (found := reader.next()) is not None:
        decode_request(*found, "me")


def _snapshot(data: bytes) -> None:
    _, state = read_archive(data, 1 << 24)
    read_state(Tables(WatchSet()), [state])


def _bearer(data: bytes) -> None:
    given = {"JWKSURL": "https://a", "JWTSupportedAlgs": ["ES256"]}
    config = read_config(given | {"ClaimMappings": {"/a/b": "c"}})
    text = data.decode("utf-8", "replace")
    identify(text, [KEY.public_key()], config, time.time())


def _key_set(data: bytes) -> None:
    with contextlib.suppress(ValueError):
        if isinstance(found := json.loads(data), dict):
            read_key_set(found)


class _Wire(asyncio.Transport):
    """The server's end of a connection that a client writes to, and never reads."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.said = bytearray()
        self.closed = False

    def write(self, data: Any) -> None:
        self.said += data

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    abort = close

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        """Nothing is read anyway."""

    resume_reading = pause_reading

    def get_write_buffer_size(self) -> int:
        return 0


class Nobody:
    """A caller that knows nothing."""

    def call(self, method: str, args: Any) -> Any:
        """Refuse."""
        raise ConsulError("no")


@cache
def _http_server() -> HttpServer:
    options = HttpOptions(node_name="n", datacenter="dc1")
    return HttpServer(Nobody(), build_routes(options), options)


def _asked(kind: type[Connection] | type[Http2Connection], data: bytes) -> bytes:
    """Return what a connection says to these bytes."""

    async def main() -> bytes:
        server = _http_server()
        server.loop = asyncio.get_running_loop()
        problems: list[Any] = []
        server.loop.set_exception_handler(lambda loop, told: problems.append(told))
        connection, wire = kind(server), _Wire()
        connection.connection_made(wire)
        for at in range(0, len(data), 100):
            if not wire.closed:
                connection.data_received(data[at : at + 100])
        await asyncio.sleep(0)
        connection.connection_lost(None)
        await asyncio.sleep(0)
        assert not problems, problems
        return bytes(wire.said)

    return asyncio.run(main())


def _http(data: bytes) -> None:
    said = _asked(Connection, data)
    assert not said or said.startswith(b"HTTP/1.1 "), said
    assert b"internal error" not in said, said


def _http2(data: bytes) -> None:
    assert b"internal error" not in _asked(Http2Connection, data)


def _http2_requests() -> bytes:
    # Older versions of the library want a path for CONNECT, too.
    client = H2Connection(H2Configuration(validate_outbound_headers=False))
    client.initiate_connection()
    head = [(":method", "PUT"), (":scheme", "https"), (":authority", "a")]
    client.send_headers(1, [*head, (":path", "/v1/kv/a?cas=1"), ("expect", "100")])
    client.send_headers(3, [*head, (":path", "/v1/txn"), ("content-length", "2")])
    client.send_data(3, b"[]", end_stream=True)
    client.send_data(1, b"abc", end_stream=True)
    client.send_headers(5, [(":method", "CONNECT"), (":authority", "a")])
    client.reset_stream(5)
    client.ping(bytes(8))
    return client.data_to_send()


def _grpc(data: bytes) -> None:
    async def main() -> None:
        def echo(call: Any, request: bytes) -> Any:
            call.send(request)
            return io.BytesIO()  # A handler only needs a close method.

        transport = mock.Mock(spec=asyncio.Transport)
        transport.is_closing.return_value = False
        transport.get_extra_info.side_effect = {"peername": ("127.0.0.1", 1)}.get
        connection = GrpcConnection(streaming_methods={"/a/b": echo})
        connection.connection_made(transport)
        connection.data_received(data)
        connection.connection_lost(None)

    asyncio.run(main())


def _grpc_call() -> bytes:
    # Older versions of the library want a path for CONNECT, too.
    client = H2Connection(H2Configuration(validate_outbound_headers=False))
    client.initiate_connection()
    head = [(":method", "POST"), (":path", "/a/b"), (":scheme", "http")]
    client.send_headers(1, [*head, (":authority", "a"), ("te", "trailers")])
    client.send_data(1, framed(b"hello"), end_stream=True)
    return client.data_to_send()


@cache
def readers() -> dict[str, Reader]:
    """Return all readers, by what they read."""
    rpc, gossip = _json("rpc/rpc.json"), _json("gossip/packets.json")["vectors"]
    plain = [one for one in gossip if not one.get("key_hex") and not one.get("label")]
    raft = _json("raft_wire/raft.json")["rpc"]
    snapshots = _json("state/snapshot.json")
    archives = [
        base64.b64decode(snapshots[name])
        for name in ("archive_base64", "mini_archive_base64")
    ]
    calls = _hex(rpc["rpc"], "request_hex")
    session = [one for one in rpc["yamux_session"] if one["direction"][:6] == "client"]
    frames = b"".join(_hex(session, "hex")[1:])
    claims = {"iat": time.time(), "exp": time.time() + 9999, "a": {"b": "c"}}
    public = jwt.algorithms.ECAlgorithm.to_jwk(KEY.public_key())
    bearer = jwt.encode(claims, KEY, "ES256").encode()
    return {
        "http": Reader(HTTP, _http),
        "http2": Reader([_http2_requests()], _http2),
        "dns": Reader([DNS], parse_query, (FormatError,)),
        "gossip packet": Reader(
            _hex([one for one in plain if one["channel"] == "udp"], "wire_hex"),
            _gossip_packet,
            (DecodeError,),
        ),
        "gossip stream": Reader(
            _hex([one for one in plain if one["channel"] == "tcp"], "wire_hex"),
            _gossip_stream,
            (StreamError, DecodeError),
        ),
        "lzw": Reader(
            [compress(b"abcabcabcd" * 20)],
            lambda data: run_to_end(lzw.decompress(data, LIMIT)),
            (DecodeError,),
        ),
        "rpc": Reader(calls, _rpc, (FramingError, ConsulError)),
        "msgpack": Reader([pack(rpc)], unpack, (MsgpackError,)),
        "yamux": Reader([frames], _yamux),
        "raft": Reader(_hex(raft, "request_hex"), _raft, (WireError,)),
        "snapshot": Reader(archives, _snapshot, (ArchiveError, MsgpackError)),
        "state": Reader(
            [read_archive(one, 1 << 24)[1] for one in archives],
            lambda data: read_state(Tables(WatchSet()), [data]),
            (MsgpackError,),
        ),
        "jwt": Reader([bearer], _bearer, (ConsulError,)),
        "key set": Reader(
            [json.dumps({"keys": [json.loads(public)]}).encode()],
            _key_set,
            (ConsulError,),
        ),
        "grpc": Reader([_grpc_call()], _grpc),
    }
