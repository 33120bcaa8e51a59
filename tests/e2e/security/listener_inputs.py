"""The most expensive inputs for each listener of an agent, at and beyond its limits."""

from __future__ import annotations

import base64
import contextlib
import re
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from urllib.parse import quote

from metered_agent import MeteredAgent
from parser_table import Parser, parsers

from pyconsul.dns.codec import QUERY_BYTES_MAX
from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.messages import MESSAGE_BYTES_MAX, Settings
from pyconsul.gossip.stream import seal_stream
from pyconsul.http.admission import UNCHECKED_BODY_BYTES, UNCHECKED_OBJECTS
from pyconsul.http.options import DEFAULT_HEAD_BYTES
from pyconsul.http.routing import QUERY_PARAMETERS_MAX, REDIRECT_PATH_MAX
from pyconsul.lib import protobuf
from pyconsul.lib.grpc import framed
from pyconsul.net.rpc.framing import encode_pair, encode_value
from pyconsul.net.rpc.request_size import ANONYMOUS_VALUES_MAX, VALUES_MAX
from pyconsul.net.rpc.server import INSECURE_BYTES_MAX
from pyconsul.net.rpc.streaming.grpc_server import MESSAGE_BYTES_MAX as GRPC_BYTES_MAX
from pyconsul.net.rpc.streaming.subscribe import PATH as SUBSCRIBE
from pyconsul.peering.messages import EXCHANGE_PATH, STREAM_PATH
from pyconsul_support.http2 import frames, hpack
from pyconsul_support.http2.frames import frame

XDS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
CLOSED = rb"<closed>"
"""What ``Input.send`` appends to the response when the agent closes the connection."""
PONG = b"finished"
_PING = frame(frames.PING, 0, 0, PONG)
_RESET = rb"\0\0\x04\x03\0"
_PADDING = b"A: %b\r\n" % (b"a" * 200_000)


@dataclass(frozen=True)
class Input:
    """Bytes for one port, and a regular expression that the response must match."""

    name: str
    port: str
    build: Callable[[MeteredAgent], bytes]
    expected: bytes
    is_beyond: bool = False
    """Whether the input exceeds a limit."""
    transport: str = "tcp"
    has_certificate: bool | None = None
    """Whether the TLS client presents a certificate, or ``None`` for no TLS."""
    tag: bytes = b""
    """The bytes that are sent before the TLS handshake."""
    alpn: str = ""
    sni: str | None = None
    """A server name for which the mesh CA issues the agent's certificate."""
    stall_s: float = 0.05
    growth_mib: int = 64

    def send(self, agent: MeteredAgent, data: bytes, timeout_s: float = 60) -> bytes:
        """Send ``data``, and read until the response matches or the agent closes."""
        address = ("127.0.0.1", agent.ports[self.port])
        if self.transport == "udp":
            with socket.socket(type=socket.SOCK_DGRAM) as link:
                link.settimeout(timeout_s)
                link.sendto(data, address)
                return link.recv(65536) if self.expected else b""
        response = b""
        with contextlib.ExitStack() as stack:
            link = stack.enter_context(socket.create_connection(address, timeout_s))
            link.sendall(self.tag)
            try:
                if self.has_certificate is not None:
                    tls = agent.tls(
                        has_certificate=self.has_certificate, alpn=self.alpn
                    )
                    if self.sni:
                        tls.verify_mode = ssl.CERT_NONE
                    link = tls.wrap_socket(link, server_hostname=self.sni)
                    stack.enter_context(link)
                with contextlib.suppress(OSError):  # The response can come earlier.
                    link.sendall(data)
                while not self.matches(response) and (more := link.recv(1 << 20)):
                    response += more
            except TimeoutError:
                return response
            except OSError:
                pass
        return response if self.matches(response) else response + CLOSED

    def matches(self, response: bytes) -> bool:
        """Return whether a response is the expected one."""
        return re.search(self.expected, response, re.DOTALL) is not None


# -- HTTP/1.1


def http(line: str, headers: bytes = b"", body: bytes = b"") -> bytes:
    """Return an HTTP/1.1 request for a method and target such as ``GET /``."""
    length = b"Content-Length: %d\r\n" % len(body) if body else b""
    head = b"%b HTTP/1.1\r\nHost: a\r\n%b%b\r\n" % (line.encode(), length, headers)
    return head + body


def token_header(agent: MeteredAgent) -> bytes:
    """Return the header line with the management token."""
    return f"X-Consul-Token: {agent.token}\r\n".encode()


def _http_inputs(port: str, **options) -> list[Input]:
    head = DEFAULT_HEAD_BYTES - 100
    chunked = b"Transfer-Encoding: chunked\r\n"

    def register(objects, size=UNCHECKED_BODY_BYTES):
        start = b'{"Checks":[%b],"NodeMeta":[' % b",".join([b"{}"] * (objects - 1))
        body = start + b"[]," * ((size - len(start)) // 3 - 1) + b"0]}"
        return http("PUT /v1/catalog/register", body=body.ljust(size))

    def nodes(count):
        return http("GET /v1/catalog/nodes?" + "&".join(["%61=%61"] * count))

    def value(agent, size):
        return http("PUT /v1/kv/large", token_header(agent), bytes(size))

    def headers(size):
        lines = (b"%05x:\r\n" % n for n in range(size // 8))
        return http("GET /v1/status/leader", b"".join(lines))

    allowed = {
        "many headers": (lambda _: headers(head), b" 200 "),
        "repeated Host": (
            lambda _: http("GET /", b"Host:a\r\n" * (head // 8)),
            b" 400",
        ),
        "escaped key": (lambda _: http("GET /v1/kv/" + "%61" * (head // 3)), b" 4.. "),
        "path to clean": (
            lambda _: http("GET /" + "a//" * (REDIRECT_PATH_MAX // 3)),
            b" 301 ",
        ),
        "parameters": (lambda _: nodes(QUERY_PARAMETERS_MAX), b" 200 "),
        "timeline period": (
            lambda _: http("GET /v1/internal/ui/timeline?since=" + "1s" * (head // 2)),
            b" 400 ",
        ),
        "timeline service": (
            lambda _: http(
                "GET /v1/internal/ui/timeline?service=" + "%41" * (head // 3)
            ),
            b" 200 ",
        ),
        "anonymous body": (
            lambda _: register(UNCHECKED_OBJECTS),
            b" 400 ",
        ),
        "tiny chunks": (
            lambda _: (
                http("PUT /v1/kv/a", chunked)
                + b"2\r\naa\r\n" * (UNCHECKED_BODY_BYTES // 2)
                + b"0\r\n\r\n"
            ),
            b" 403 ",
        ),
        "largest value": (lambda agent: value(agent, 512 << 10), b" 200 "),
    }
    beyond = {
        "headers too large": (lambda _: headers(head + 40_000), b" 431 "),
        "too many parameters": (
            lambda _: nodes(QUERY_PARAMETERS_MAX + 1),
            b" 400 .*http_query_parameters",
        ),
        "anonymous body too large": (
            lambda _: register(1, UNCHECKED_BODY_BYTES + 1),
            b" 403 ",
        ),
        "too many objects": (lambda _: register(UNCHECKED_OBJECTS + 1), b" 403 "),
        "path too long to clean": (
            lambda _: http("GET /" + "a/" * (head // 2) + "."),
            b" 414 ",
        ),
        "value too large": (lambda agent: value(agent, (512 << 10) + 1), b" 413 "),
    }
    return _inputs(port, allowed, beyond, **options)


def _inputs(port: str, allowed: dict, beyond: dict, **options) -> list[Input]:
    return [
        Input(name, port, *case, is_beyond=cases is beyond, **options)
        for cases in (allowed, beyond)
        for name, case in cases.items()
    ]


# -- HTTP/2 and gRPC


def _http2(*parts: bytes) -> bytes:
    return frames.PREFACE + frame(frames.SETTINGS, 0, 0) + b"".join(parts) + _PING


def _headers(stream: int, path: str, more: bytes = b"", method: str = "POST") -> bytes:
    fields = {":method": method, ":scheme": "http", ":authority": "a", ":path": path}
    block = hpack.encode((k.encode(), v.encode()) for k, v in fields.items()) + more
    starts = range(0, len(block), frames.PAYLOAD_BYTES)
    return b"".join(
        frame(
            frames.CONTINUATION if at else frames.HEADERS,
            frames.END_HEADERS * (at == starts[-1]),
            stream,
            block[at : at + frames.PAYLOAD_BYTES],
        )
        for at in starts
    )


def _data(stream: int, data: bytes) -> bytes:
    return b"".join(
        frame(frames.DATA, 0, stream, data[at : at + frames.PAYLOAD_BYTES])
        for at in range(0, len(data), frames.PAYLOAD_BYTES)
    )


def repeated_cookies(path: str, streams: int, cookies: int, method="POST") -> bytes:
    """Return unfinished requests in which each byte decodes to a cookie of 4 kB."""
    cookie = b"\x60\x7f\xa1\x1e" + b"a" * 4000  # The byte 0xbe then refers to it.
    return _http2(
        *(
            _headers(1 + 2 * n, path, cookie * (n == 0) + b"\xbe" * cookies, method)
            for n in range(streams)
        )
    )


def unfinished_messages(path: str, streams: int, size: int, token: str = "") -> bytes:
    """Return gRPC calls that each send ``size`` bytes of a longer message."""
    metadata = hpack.encode_field(b"x-consul-token", token.encode())
    message = b"\0\x7f\xff\xff\xff" + bytes(size - 5)
    return _http2(
        *(
            _headers(1 + 2 * n, path, metadata) + _data(1 + 2 * n, message)
            for n in range(streams)
        )
    )


def _huffman(size: int) -> bytes:
    """Return a header whose value has ``size`` bytes of the shortest Huffman code."""
    field = bytearray(hpack.encode_field(b"a", bytes(size - size % 5)))
    field[3] |= 0x80
    return bytes(field)


def _http2_inputs(port: str, **options) -> list[Input]:
    def fields(count):
        more = b"".join(b"\x40\x04%04x\0" % n for n in range(count - 4))
        return _http2(*(_headers(n, "/v1/kv/a", more, "PUT") for n in range(1, 99, 2)))

    def huffman(size):
        return _http2(_headers(1, "/v1/kv/a", _huffman(size), "PUT"))

    allowed = {
        "h2 cookies": (lambda _: repeated_cookies("/v1/kv/a", 25, 250, "PUT"), PONG),
        "h2 fields": (lambda _: fields(hpack.FIELDS_MAX), PONG),
        "h2 Huffman": (lambda _: huffman(hpack.HUFFMAN_BYTES_MAX), PONG),
    }
    beyond = {
        "h2 too many fields": (
            lambda _: fields(hpack.FIELDS_MAX + 1),
            b"http2_header_fields|" + CLOSED,
        ),
        "h2 too much Huffman": (
            lambda _: huffman(hpack.HUFFMAN_BYTES_MAX + 5),
            b"http2_huffman_bytes|" + CLOSED,
        ),
    }
    if not options:
        beyond["h2 too many cookies"] = (
            lambda _: repeated_cookies("/v1/kv/a", 35, 250, "PUT"),
            b"input_anonymous_bytes",
        )
    return _inputs(port, allowed, beyond, **options)


def _calls(method: str, count: int, request: bytes) -> bytes:
    """Return complete calls of a public gRPC method, without a token."""
    path, parts = f"/hashicorp.consul.{method}", []
    for stream in range(1, 2 * count, 2):
        parts += _headers(stream, path), _data(stream, framed(request))
        parts.append(frame(frames.DATA, frames.END_STREAM, stream))
    return _http2(*parts)


def _xds_inputs(port: str, **options) -> list[Input]:
    login, dns = "acl.ACLService/Login", "dns.DNSService/Query"
    question = b"\0\7\1\0\0\1" + bytes(6) + b"\1a\7service\6consul\0\0\1\0\1"
    query = protobuf.message(1, question) + protobuf.number(2, 2)

    def message(agent, size):
        return unfinished_messages(XDS, 1, size, agent.token)

    allowed = {
        "largest message": (lambda agent: message(agent, GRPC_BYTES_MAX), PONG),
        "cookies": (lambda _: repeated_cookies(XDS, 100, 15), PONG),
        "DNS queries": (lambda _: _calls(dns, 100, query), b"hostmaster"),
    }
    beyond = {
        "message too large": (lambda agent: message(agent, GRPC_BYTES_MAX + 1), _RESET),
        "too many cookies": (lambda _: repeated_cookies(XDS, 1, 16), b"headers exceed"),
        "fields": (lambda _: _calls(login, 20, b"\x1a\0" * 30_000), b"many fields"),
        "request too large": (lambda _: _calls(login, 1, bytes(66_000)), _RESET),
    }
    if not options:
        beyond["messages without a token"] = (
            lambda _: unfinished_messages(XDS, 20, 3 << 20),
            b"permission denied.*" + PONG,
        )
    return _inputs(port, allowed, beyond, **options)


def _peering_inputs() -> list[Input]:
    """Return what a client can send to a peering's acceptor without any secret."""

    def calls(path, flags=0):
        message = framed(b"\x78\0" * 8000)
        return lambda _: _http2(
            *(
                _headers(n, path) + frame(frames.DATA, flags, n, message)
                for n in range(1, 200, 2)
            )
        )

    allowed = {
        "peering streams without Open": (
            lambda _: unfinished_messages(STREAM_PATH, 100, 16 << 10),
            PONG,
        ),
        "peering cookies": (lambda _: repeated_cookies(STREAM_PATH, 100, 15), PONG),
    }
    beyond = {
        "peering data before Open": (
            lambda _: unfinished_messages(STREAM_PATH, 20, 1 << 20),
            # RST_STREAM for stream 1, with ENHANCE_YOUR_CALM.
            b"\0\0\4\3\0\0\0\0\1\0\0\0\x0b",
        ),
        "peering Open with many fields": (calls(STREAM_PATH), b"must be: Open"),
        "peering secrets with many fields": (
            calls(EXCHANGE_PATH, frames.END_STREAM),
            b"too many fields",
        ),
    }
    name = "server.dc1.peering.any.consul"
    return _inputs("grpc_tls", allowed, beyond, has_certificate=False, sni=name)


# -- RPC


def call(method: str, **fields: object) -> bytes:
    """Return an RPC request."""
    return encode_pair({"Seq": 1, "ServiceMethod": method}, fields)


def empty_maps(method: str, field: str, count: int) -> bytes:
    """Return an RPC request whose only field is an array of ``count`` empty maps."""
    array = b"\xdd" + count.to_bytes(4) + b"\x80" * count
    return call(method, **{field: None})[:-1] + array


def _rpc_inputs() -> list[Input]:
    def sign(count):
        return empty_maps("AutoEncrypt.Sign", "CSR", count)

    def padded(size):
        return b"\0" + call("KVS.Get", Unknown="a" * size)

    def restore(_):
        return b"\x05" + encode_value({"Op": 1}) + bytes(8 << 20)

    anonymous = _inputs(
        "server",
        {
            "anonymous values": (lambda _: sign(ANONYMOUS_VALUES_MAX - 3), b"CSR"),
            "anonymous bytes": (
                lambda _: call("AutoEncrypt.Sign", CSR="a" * (INSECURE_BYTES_MAX - 99)),
                b"ServiceMethod",
            ),
        },
        {
            "too many anonymous values": (
                lambda _: sign(ANONYMOUS_VALUES_MAX - 2),
                b"rpc_anonymous_values",
            ),
            "too many anonymous bytes": (lambda _: sign(INSECURE_BYTES_MAX), CLOSED),
        },
        has_certificate=False,
        tag=b"\x07",
    )
    certified = _inputs(
        "server",
        {
            "subscriptions": (
                lambda _: b"\x08" + unfinished_messages(SUBSCRIBE, 100, 64 << 10),
                PONG,
            ),
        },
        {
            "too many values": (
                lambda _: b"\0" + empty_maps("KVS.Get", "Unknown", VALUES_MAX),
                b"rpc_request_values",
            ),
            "subscription too large": (
                lambda _: b"\x08" + unfinished_messages(SUBSCRIBE, 1, (64 << 10) + 1),
                _RESET,
            ),
            "snapshot without a token": (restore, b"Permission denied"),
        },
        has_certificate=True,
        tag=b"\x03",
    )
    # The largest calls are decoded in one step. They need a certificate or a token.
    largest = _inputs(
        "server",
        {
            "values": (
                lambda _: b"\0" + empty_maps("KVS.Get", "Unknown", VALUES_MAX - 3),
                b"ServiceMethod",
            ),
            "bytes": (lambda _: padded((64 << 20) - 99), b"ServiceMethod"),
        },
        {"too many bytes": (lambda _: padded(64 << 20), CLOSED)},
        has_certificate=True,
        tag=b"\x03",
        stall_s=0.6,
        growth_mib=256,
    )
    return anonymous + certified + largest


# -- DNS and gossip


def _dns_inputs() -> list[Input]:
    def query(size):
        """Return a query for the longest name, filled up with empty EDNS options."""
        name = b"\x01a" * 118 + b"\x07service\x06consul\0"
        start = b"id\x01\0\0\x01\0\0\0\0\0\x01" + name + b"\0\x01\0\x01"
        start += b"\0\0\x29\x10\0\0\0\0\0"
        count, rest = divmod(size - len(start) - 2, 4)
        options = b"\xff\0\0\0" * (count - 1) + b"\xff\0\0%c" % rest + bytes(rest)
        return start + len(options).to_bytes(2) + options

    def framed(size):
        return size.to_bytes(2) + query(size)

    most = QUERY_BYTES_MAX
    return [
        Input("query", "dns", lambda _: query(most), rb"^id.[\0\x03]", transport="udp"),
        Input("too large", "dns", lambda _: query(most + 1), rb"^id.\x01", True, "udp"),
        Input("query", "dns", lambda _: framed(most), rb"^..id.[\0\x03]"),
        Input("too large", "dns", lambda _: framed(most + 1), CLOSED, True),
    ]


def sealed(agent: MeteredAgent, packet: bytes) -> bytes:
    """Encrypt a gossip packet with the cluster's key."""
    return _keyring(agent).encrypt(packet)


def _keyring(agent: MeteredAgent) -> Keyring:
    return Keyring([base64.b64decode(agent.gossip_key)])


def encrypted_stream(size: int) -> bytes:
    """Return a gossip message for TCP that seems to be encrypted until it is whole."""
    return b"\x0a" + size.to_bytes(4) + b"\x01" + bytes(size - 1)


def _gossip_inputs(port: str) -> list[Input]:
    def nested(agent, depth):
        packet = b"\x07\xff" + b"\0\x01" * 255 + b"\xff" * 255
        packet = b"\x07\x50" + len(packet).to_bytes(2) * 80 + packet * 80
        for _ in range(depth - 2):
            packet = b"\x07\x01" + len(packet).to_bytes(2) + packet
        return sealed(agent, packet)

    most = MESSAGE_BYTES_MAX
    return [
        Input("no key", port, lambda _: b"\x01" + bytes(65_000), b"", transport="udp"),
        Input("nested", port, lambda agent: nested(agent, 4), b"", transport="udp"),
        Input("too deep", port, lambda agent: nested(agent, 6), b"", True, "udp"),
        Input("no key", port, lambda _: encrypted_stream(most), CLOSED),
        Input("too large", port, lambda _: encrypted_stream(most + 99), CLOSED, True),
    ]


INPUTS = [
    *_http_inputs("http"),
    *_http_inputs("https", has_certificate=True),
    *_http2_inputs("http"),
    *_http2_inputs("https", has_certificate=True, alpn="h2"),
    Input(
        "no certificate", "https", lambda _: http("GET /"), CLOSED, True, "tcp", False
    ),
    *_xds_inputs("grpc"),
    *_xds_inputs("grpc_tls", has_certificate=True, alpn="h2"),
    *_peering_inputs(),
    *_rpc_inputs(),
    *_dns_inputs(),
    *_gossip_inputs("serf_lan"),
    *_gossip_inputs("serf_wan"),
]


def _with_token(agent: MeteredAgent, request: bytes) -> bytes:
    return request.replace(b"\r\n", b"\r\n" + token_header(agent), 1)


def _sealed_stream(agent: MeteredAgent, message: bytes) -> bytes:
    settings = Settings()
    return seal_stream(message, _keyring(agent), settings)


def _unchanged(_: MeteredAgent, data: bytes) -> bytes:
    return data


_STATUS = rb"^HTTP/1.1 \d+ .*?\r\n\r\n(?!internal error)"
_ROUTES = {
    "http": [
        ("anonymous", "http", "tcp", _unchanged, _STATUS),
        ("with a token", "http", "tcp", _with_token, _STATUS),
    ],
    "dns": [("", "dns", "udp", _unchanged, b"^\xab\xcd")],
    "serf_udp": [("", "serf_lan", "udp", sealed, b"")],
    "serf_tcp": [("", "serf_lan", "tcp", _sealed_stream, CLOSED)],
}
"""The ways to send an input for each ``Parser.listener``."""


def parser_cases() -> list[Input]:
    """Return the inputs of the parser table that can reach a listener."""

    def build(parser: Parser, make, wrap, agent: MeteredAgent) -> bytes:
        return wrap(agent, parser.frame(make()))

    return [
        Input(
            f"{name} {at} {how}".strip(),
            port,
            partial(build, parser, make, wrap),
            expected,
            is_beyond=at >= len(parser.largest),
            transport=transport,
            # A body of megabytes, which needs a token, is decoded in one step.
            stall_s=0.25 if wrap is _with_token else 0.05,
            growth_mib=max(64, 2 * parser.memory_mib),
        )
        for name, parser in parsers().items()
        if parser.listener
        for at, make in enumerate([*parser.largest, *(one for one, _ in parser.beyond)])
        for how, port, transport, wrap, expected in _ROUTES[parser.listener]
    ]


def _filter(_: MeteredAgent) -> bytes:
    expression = " or ".join(f"Node matches `\\pL{{300}}{n}`" for n in range(37))
    return http(f"GET /v1/catalog/nodes?filter={quote(expression)}")


FLOOD = [
    Input("filter", "http", _filter, rb"HTTP/1.1 \d"),
    Input(
        "RPC call",
        "server",
        lambda _: empty_maps("AutoEncrypt.Sign", "CSR", 16_000_000),
        CLOSED,
        has_certificate=False,
        tag=b"\x07",
    ),
    Input(
        "HTTP/2 headers",
        "http",
        lambda _: repeated_cookies("/v1/kv/a", 300, 250, "PUT"),
        CLOSED,
    ),
    Input("gRPC headers", "grpc", lambda _: repeated_cookies(XDS, 300, 250), CLOSED),
    Input(
        "long key",
        "http",
        lambda _: http("GET /v1/kv/UNIQUE" + "a" * 900_000),
        b" 4.. ",
    ),
    Input(
        "gRPC messages", "grpc", lambda _: unfinished_messages(XDS, 60, 3 << 20), PONG
    ),
]
"""The inputs that anonymous clients repeat; ``UNIQUE`` is replaced in each request."""

UNFINISHED = [
    Input(
        "headers", "http", lambda _: http("GET /", b"A: " + b"a" * 10**6)[:-2], CLOSED
    ),
    Input(
        "pipelined",
        "http",
        lambda _: http("GET /v1/catalog/nodes?index=999999&wait=9s", _PADDING) * 60,
        CLOSED,
    ),
    Input(
        "RPC call",
        "server",
        lambda _: empty_maps("AutoEncrypt.Sign", "CSR", 250_000)[:-1],
        CLOSED,
        has_certificate=False,
        tag=b"\x07",
    ),
    Input("gossip", "serf_lan", lambda _: encrypted_stream(20 << 20)[:-1], CLOSED),
]
"""Anonymous inputs that stay in memory for as long as the agent allows."""
