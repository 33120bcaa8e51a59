"""The client's timeouts, compression, keepalives and connections on a slow link."""

import asyncio
import contextlib
import gzip
import socket

import anyio
import idle_time
import pytest
from polling import until_async

from pyconsul_client import Client, Views, oneshot, transport
from pyconsul_client.errors import ProtocolError, TransportError
from pyconsul_client.http import http2_connection
from pyconsul_client.options import Options, resolve
from pyconsul_support.http2 import frames, hpack
from pyconsul_support.limits import Limit
from pyconsul_support.outbound import aws_client, aws_session, http_client
from pyconsul_support.timeouts import IdleTimeout

GZIP = [(b"content-encoding", b"gzip")]
LIMIT_RESPONSE = (
    b"HTTP/1.1 429 Too Many Requests\r\nContent-Length: 31\r\n\r\n"
    b"too many concurrent connections"
)
PROTOCOLS = ["asyncio", "anyio", "http2"]


class SlowServer:
    """Sends every response in pieces, with a pause before each."""

    def __init__(self, pieces, pause_s=0.0, headers=(), http2=False):
        self.pieces, self.pause_s, self.headers = pieces, pause_s, list(headers)
        self.http2 = http2
        self.requests, self.readers, self.writers, self.tasks = [], [], [], []
        self.running = self.peak = self.dropped_request = 0

    async def __aenter__(self):
        self.server = await asyncio.start_server(self.accept, "127.0.0.1", 0)
        port = self.server.sockets[0].getsockname()[1]
        self.options = resolve({}, address=f"127.0.0.1:{port}")
        return self

    async def __aexit__(self, *_):
        self.server.close()
        for task in self.tasks:
            task.cancel()
        for writer in self.writers:
            writer.transport.abort()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    def accept(self, reader, writer):
        self.readers.append(reader)
        self.writers.append(writer)
        serve = self.serve_http2 if self.http2 else self.serve_http1
        self.tasks.append(asyncio.create_task(serve(reader, writer)))

    async def respond(self, writer, head, pieces):
        self.running += 1
        self.peak = max(self.peak, self.running)
        for piece in (head + pieces[0], *pieces[1:]):
            await asyncio.sleep(self.pause_s)
            writer.write(piece)
        self.running -= 1

    async def serve_http1(self, reader, writer):
        length = b"content-length", b"%d" % sum(map(len, self.pieces))
        lines = b"".join(b"%b: %b\r\n" % pair for pair in (*self.headers, length))
        while True:
            self.requests.append(await reader.readuntil(b"\r\n\r\n"))
            if len(self.requests) == self.dropped_request:
                return writer.close()
            await self.respond(
                writer, b"HTTP/1.1 200 OK\r\n%b\r\n" % lines, self.pieces
            )

    async def serve_http2(self, reader, writer):
        await reader.readexactly(len(frames.PREFACE))
        await asyncio.sleep(self.pause_s)
        writer.write(frames.frame(frames.SETTINGS, 0, 0, b""))
        block = hpack.encode([(b":status", b"200"), *self.headers])
        while True:
            head = await reader.readexactly(9)
            payload = await reader.readexactly(int.from_bytes(head[:3]))
            if head[3] == frames.HEADERS:
                self.requests.append(payload)
                stream = int.from_bytes(head[5:])
                start = frames.frame(frames.HEADERS, frames.END_HEADERS, stream, block)
                data = [frames.frame(frames.DATA, 0, stream, p) for p in self.pieces]
                data[-1] += frames.frame(frames.DATA, frames.END_STREAM, stream, b"")
                self.tasks.append(
                    asyncio.create_task(self.respond(writer, start, data))
                )


@pytest.fixture
def _remote(monkeypatch):
    monkeypatch.setattr(Options, "is_local", False)


@pytest.fixture
def fetch(protocol, monkeypatch):
    """A function that returns a response's body, and the request that was sent."""
    if protocol == "anyio":
        monkeypatch.setattr(transport, "is_asyncio", lambda: False)

    async def main(pieces, within=30.0, target="/v1/x", keepalive=0, **more):
        async with SlowServer(pieces, http2=protocol == "http2", **more) as server:
            server.options.keepalive = keepalive
            if protocol == "oneshot":
                body = await send(server, "GET", target=target)
            else:
                http = transport.HttpTransport(server.options, http2=server.http2)
                async with contextlib.aclosing(http):
                    if "dc=" in target:  # The agent lists its datacenters at once.
                        pause_s, server.pause_s = server.pause_s, 0
                        await http.fetch(target, IdleTimeout(1))
                        server.pause_s, server.requests = pause_s, []
                    body = (await http.fetch(target, within)).body
            [request] = server.requests
            return body, request

    return lambda *args, **more: idle_time.run(main(*args, **more))


async def send(server, method, pool=None, target="/v1/x"):
    arguments = {"options": server.options, "pool": pool}
    return (await asyncio.to_thread(oneshot.request, method, target, **arguments))[2]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_only_a_total_timeout_ends_a_response_that_keeps_arriving(fetch):
    assert fetch([b"x"] * 10, IdleTimeout(0.05), pause_s=0.01)[0] == b"x" * 10
    with pytest.raises(TransportError, match="no response within"):
        fetch([b"x"] * 10, 0.05, pause_s=0.01)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_an_agent_can_be_silent_for_longer_while_it_relays_a_request(fetch):
    assert fetch([b"x"], IdleTimeout(0.02), "/v1/x?dc=far", pause_s=0.05)[0] == b"x"
    for within, target in (IdleTimeout(0.02), "/v1/x"), (0.02, "/v1/x?dc=far"):
        with pytest.raises(TransportError, match="no response within"):
            fetch([b"x"], within, target, pause_s=0.05)


@pytest.mark.parametrize("http2", [False, True])
def test_a_lookup_in_the_agents_own_datacenter_has_the_local_timeout(http2):
    async def main():
        async with SlowServer([b'["own", "far"]'], http2=http2) as server:
            http = transport.HttpTransport(server.options, http2=http2)
            async with contextlib.aclosing(http):
                await http.fetch("/v1/x?dc=own", IdleTimeout(1))
                server.pause_s = 0.05
                for target in "/v1/x?dc=far", "/v1/x?dc=own-2":
                    await http.fetch(target, IdleTimeout(0.02))
                with pytest.raises(TransportError, match=r"within 0\.02 s"):
                    await http.fetch("/v1/x?stale&dc=own", IdleTimeout(0.02))
            assert sum(b"/datacenters" in x for x in server.requests) == 1

    idle_time.run(main())


def test_lookups_in_any_datacenter_fail_together_if_the_agent_hangs_from_the_start():
    async def main():
        async with SlowServer([b'["own"]'], 9) as server:
            http = transport.HttpTransport(server.options, http2=False)
            async with contextlib.aclosing(http):
                reads = (http.fetch("/v1/x?dc=own", IdleTimeout(0.05)) for _ in "abcd")
                errors = await asyncio.gather(*reads, return_exceptions=True)
                assert {*map(str, errors)} == {"no response within 0.05 s"}
                assert len(server.requests) == 1
                server.pause_s = 0
                await http.fetch("/v1/x?dc=own", IdleTimeout(1))

    idle_time.run(main())


@pytest.mark.parametrize(
    ("given", "kind"), [({}, IdleTimeout), ({"timeout": 60.0}, float)]
)
def test_a_timeout_that_the_user_sets_is_a_total(given, kind):
    class Recorder:
        async def request(self, *_, within, **__):
            raise LookupError(type(within))

    client = Client("127.0.0.1:1", transport=Recorder(), **given)
    with pytest.raises(LookupError) as caught:
        asyncio.run(client.kv.get("key"))
    assert caught.value.args == (kind,)


def test_only_loopback_and_unix_sockets_are_local():
    for address in "127.0.3.1:1", "localhost:1", "[::1]:1":
        assert resolve({}, address=address).is_local
    for address in "10.0.0.1:1", "127.example.com:1":
        assert not resolve({}, address=address).is_local


@pytest.mark.parametrize("protocol", [*PROTOCOLS, "oneshot"])
class TestEachProtocol:
    def test_loopback_needs_no_gzip(self, fetch):
        assert b"gzip" not in fetch([b"x"])[1]

    @pytest.mark.usefixtures("_remote")
    def test_another_host_is_asked_for_gzip(self, fetch):
        packed = gzip.compress(b"a" * 600_000) + gzip.compress(b"b")
        body, request = fetch([packed[:7], packed[7:]], headers=GZIP)
        assert body == b"a" * 600_000 + b"b"
        assert b"gzip" in request

    def test_damaged_gzip_is_an_error(self, fetch):
        for body in gzip.compress(b"a" * 100)[:-4], b"plain text":
            with pytest.raises(ProtocolError, match="malformed gzip"):
                fetch([body], headers=GZIP)

    def test_keepalives_have_the_configured_interval(self, fetch, intervals):
        for keepalive in 0, 7.0, -1:
            fetch([b"x"], keepalive=keepalive)
        assert intervals == [15, 7]


@pytest.fixture
def intervals(monkeypatch):
    """The keepalive intervals that the kernel reports, for the sockets that get one."""
    found, original = [], socket.socket.setsockopt
    interval = socket.IPPROTO_TCP, socket.TCP_KEEPINTVL

    def record(sock, *option):
        original(sock, *option)
        if option[:2] == interval:
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            found.append(sock.getsockopt(*interval))

    monkeypatch.setattr(socket.socket, "setsockopt", record)
    return found


def test_connections_to_vault_and_webhooks_have_keepalives(intervals):
    async def main():
        client = http_client(timeout=None, proxies=False, keepalive_s=7)
        async with SlowServer([b"x"]) as server, client:
            await client.get(server.options.url)

    asyncio.run(main())
    assert intervals == [7]


@pytest.mark.parametrize(
    ("setting", "expected"),
    [("", [15]), ("tcp_keepalive_interval = 7", [7]), ("tcp_keepalive = false", [])],
)
def test_connections_to_aws_have_keepalives_unless_the_profile_differs(
    intervals, monkeypatch, tmp_path, setting, expected
):
    boto3 = pytest.importorskip("boto3")
    options = pytest.importorskip("botocore.config").Config.OPTION_DEFAULTS
    if "tcp_keepalive_interval" not in options:
        expected = []  # The request must still work with the lowest supported version.
    (tmp_path / "config").write_text(f"[default]\n{setting}\n")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    session = boto3.Session(
        "id", "secret", region_name="eu-west-1", botocore_session=aws_session()
    )

    async def main():
        async with SlowServer([b"<a><GetCallerIdentityResult/></a>"]) as server:
            client = aws_client(session, "sts", server.options.url)
            with contextlib.closing(client):
                await asyncio.to_thread(client.get_caller_identity)

    asyncio.run(main())
    assert intervals == expected


@pytest.mark.parametrize("protocol", ["http2", "oneshot"])
def test_the_size_limit_applies_after_decompression(fetch, monkeypatch):
    for module in http2_connection, oneshot:
        monkeypatch.setattr(module, "MAX_BODY", Limit(5000, "test"))
    with pytest.raises(ProtocolError, match="5000 bytes"):
        fetch([gzip.compress(bytes(5001))], headers=GZIP)


async def read_many(server):
    """Send a request, and then enough at once to open more connections."""
    async with server:
        http = transport.HttpTransport(server.options)
        async with contextlib.aclosing(http):
            await http.fetch("/v1/x", 2)
            reads = (http.fetch("/v1/x", 2) for _ in range(60))
            assert [r.body for r in await asyncio.gather(*reads)] == [b"x"] * 60
            assert http.http2.is_active
            assert len(server.writers) > 2


def delay_connections(monkeypatch, *seconds):
    connect, delays = anyio.connect_tcp, iter(seconds)

    async def connect_slowly(*args):
        await asyncio.sleep(next(delays, 0))
        return await connect(*args)

    monkeypatch.setattr(anyio, "connect_tcp", connect_slowly)


@pytest.mark.usefixtures("_remote")
def test_a_late_handshake_does_not_delay_its_requests(monkeypatch):
    delay_connections(monkeypatch, 0.08, 0.08, 9)
    idle_time.run(read_many(SlowServer([b"x"], 0.08, http2=True)))


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize("rejection", [b"", LIMIT_RESPONSE], ids=["eof", "429"])
def test_requests_before_the_preface_survive_a_rejection(rejection, monkeypatch):
    delay_connections(monkeypatch, 0.08)
    early = []

    class Limited(SlowServer):
        async def serve_http2(self, reader, writer):
            if writer is self.writers[0]:
                await super().serve_http2(reader, writer)
            early.append(await reader.readuntil(b"/v1/x"))
            writer.write(rejection)
            writer.close()

    server = Limited([b"x"], 0.08, http2=True)
    idle_time.run(read_many(server))
    assert len(early) == len(server.writers) - 1


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize("reconnects", [False, True])
def test_blocking_queries_keep_only_one_connection(monkeypatch, reconnects):
    monkeypatch.setattr(http2_connection, "ADDITIONAL_IDLE_S", 0.2)
    delay_connections(monkeypatch, 0.08, 0.08)

    async def main():
        async with SlowServer([b"x"], 0.08, http2=True) as server:
            http = transport.HttpTransport(server.options)

            async def watch():
                await http.fetch("/v1/x", 2)
                for _ in range(6):
                    await http.http2.get("/v1/x?index=1", 2)

            async with contextlib.aclosing(http):
                await http.fetch("/v1/x", 2)
                if reconnects:
                    await http.http2.aclose()
                    server.readers.clear()
                await asyncio.gather(*(watch() for _ in range(60)))
                assert [r.at_eof() for r in server.readers] == [False] + [True] * 4

    idle_time.run(main())


def test_http2_is_used_once_the_agent_has_a_free_connection():
    class Full(SlowServer):
        async def serve_http2(self, reader, writer):
            if len(self.writers) > 2:
                await super().serve_http2(reader, writer)
            writer.write(LIMIT_RESPONSE)

    async def main():
        async with Full([b"x"], http2=True) as server:
            http = transport.HttpTransport(server.options)
            async with contextlib.aclosing(http):
                with pytest.raises(TransportError, match="too many concurrent"):
                    await http.fetch("/v1/x", 2)
                assert (await http.fetch("/v1/x", 2)).body == b"x"

    idle_time.run(main())


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize("protocol", ["oneshot"])
def test_a_live_stream_does_not_ask_for_gzip(fetch):
    assert b"gzip" not in fetch([b"x"], target="/v1/agent/monitor?logjson")[1]


def test_a_pool_reuses_its_connection_and_repeats_idempotent_requests(monkeypatch):
    monkeypatch.setattr(oneshot, "IDLE_S", 600)

    async def main():
        pool = oneshot.ConnectionPool()
        async with SlowServer([b"x"]) as server:
            for method in "PUT", "GET", "PUT":
                assert await send(server, method, pool) == b"x"
            [writer] = server.writers
            writer.close()
            await writer.wait_closed()
            assert await send(server, "PUT", pool) == b"x"
            server.dropped_request = 5
            assert await send(server, "GET", pool) == b"x"
            server.dropped_request = 7
            assert await send(server, "PUT", pool, "/v1/kv/a?flags=1") == b"x"
            for target in "/v1/x", "/v1/kv/a?flags=1&cas=0":
                await send(server, "GET", pool)
                server.dropped_request = len(server.requests) + 1
                with pytest.raises(TransportError, match=r": EOF$"):
                    await send(server, "PUT", pool, target)
                assert len(server.requests) == server.dropped_request

    asyncio.run(main())


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize(
    ("http2", "max_lanes", "pause_s", "peaks", "connections"),
    [
        (True, None, 0.001, range(33), [1]),
        (True, None, 0.08, range(100, 151), range(8, 25)),
        (True, 0, 0.08, range(100, 151), range(8, 25)),
        (True, 2, 0.05, range(33), [2]),
        (False, None, 0.08, range(64, 73), range(64, 150)),
        (False, 0, 0.08, [24], [24]),
    ],
)
def test_a_distant_agent_gets_more_requests_at_once(
    http2, max_lanes, pause_s, peaks, connections
):
    async def main():
        async with SlowServer([b"[]"], pause_s, http2=http2) as server:
            http = transport.HttpTransport(server.options, max_lanes, http2=http2)
            client = Client(options=server.options, transport=http)
            async with client, Views(client, lambda _: None, patient=True) as views:
                for number in range(150):
                    views.get(client.queries.kv_key(f"k{number}"))
                await until_async(lambda: len(server.requests) >= 150)
            assert server.peak in peaks
            assert len(server.writers) in connections

    idle_time.run(main())


@pytest.mark.usefixtures("_remote")
@pytest.mark.parametrize("http2", [False, True])
def test_a_transport_without_blocking_queries_obeys_its_connection_limit(http2):
    async def main():
        async with SlowServer([b"x"], 0.05, http2=http2) as server:
            http = transport.HttpTransport(
                server.options, 0, http2=http2, max_fetch_connections=3
            )
            async with contextlib.aclosing(http):
                await http.fetch("/v1/x", 2)
                await asyncio.gather(*(http.fetch("/v1/x", 2) for _ in range(60)))
            assert len(server.writers) == 3

    idle_time.run(main())
