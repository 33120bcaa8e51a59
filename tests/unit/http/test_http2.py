"""The agent's HTTP/2 connections, with the ``h2`` package as the client."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RemoteSettingsChanged,
    ResponseReceived,
    StreamEnded,
    StreamReset,
)
from http_fakes import FakeCaller
from polling import until_async
from shared_fixtures import server_tls_files  # noqa: F401
from slice_clock import limit_slices

from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import PLAIN, Request, Response, StreamSink
from pyconsul.http.wire import http2
from pyconsul.http.wire.server import HttpServer
from pyconsul.lib.input_accounts import input_budget
from pyconsul.net.tls import TlsFiles
from pyconsul.types.messages import Reply
from pyconsul_support.limits import Limit


class Room:
    """A server with TLS over a fake caller."""

    def __init__(self, files: TlsFiles) -> None:
        self.caller = FakeCaller()
        settings = HttpOptions(node_name="n", datacenter="dc1")
        self.server = HttpServer(self.caller, build_routes(settings), settings)
        self.server.app.has_lease = lambda: True
        self.files = files
        self.port = self.plain_port = 0
        self.writers: list[asyncio.StreamWriter] = []

    def trusting(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.files.ca_file)

    def client(self, **options: Any) -> httpx.AsyncClient:
        """Return a client that takes HTTP/2 where it is offered."""
        url = f"https://localhost:{self.port}/v1/"
        return httpx.AsyncClient(
            base_url=url,
            verify=self.trusting(),
            trust_env=False,
            timeout=60,
            **{"http2": True, **options},
        )

    async def held(self, count: int) -> None:
        """Wait for so many held queries."""
        while len(self.caller.held) < count:  # noqa: ASYNC110
            await asyncio.sleep(0)


class Streams:
    """A client that sees the frames, and takes nothing by itself."""

    def __init__(self) -> None:
        self.http = H2Connection()
        self._events: list[Event] = []

    async def connect(self, room: Room) -> None:
        context = room.trusting()
        context.set_alpn_protocols(["h2"])
        self._reader, self.writer = await asyncio.open_connection(
            "127.0.0.1", room.port, ssl=context, server_hostname="localhost"
        )
        room.writers.append(self.writer)
        self.http.initiate_connection()

    async def connect_plain(self, room: Room) -> None:
        address = "127.0.0.1", room.plain_port
        self._reader, self.writer = await asyncio.open_connection(*address)
        room.writers.append(self.writer)
        self.http.initiate_connection()

    async def response(self) -> tuple[int, dict[bytes, bytes], bytes]:
        """Return the stream, headers and body of the next response with a body."""
        head = await self.until(ResponseReceived)
        body = b""
        while len(body) < int(dict(head.headers)[b"content-length"]):
            body += (await self.until(DataReceived)).data
        return head.stream_id, dict(head.headers), body

    def ask(self, path: str, method: str = "GET", end: bool = True) -> int:
        """Begin a request; return the number of its stream."""
        number = self.http.get_next_available_stream_id()
        headers = [
            (":method", method),
            (":path", path),
            (":scheme", "https"),
            (":authority", "localhost"),
        ]
        self.http.send_headers(number, headers, end_stream=end)
        self.flush()
        return number

    def flush(self) -> None:
        """Send what is ready."""
        self.writer.write(self.http.data_to_send())

    async def until(self, kind: type[Event]) -> Any:
        """Return the next event of a kind."""
        while True:
            while self._events:
                event = self._events.pop(0)
                if isinstance(event, kind):
                    return event
            data = await self._reader.read(1 << 16)
            assert data, f"no {kind.__name__} came"
            self._events = self.http.receive_data(data)
            self.flush()


def run(files: TlsFiles, work: Callable[[Room], Awaitable[None]]) -> None:
    async def main() -> None:
        room = Room(files)
        context = files.https_context()
        _, room.port = await room.server.start("127.0.0.1", 0, context)
        _, room.plain_port = await room.server.start("127.0.0.1", 0)
        try:
            await asyncio.wait_for(work(room), 60)
        finally:
            for writer in room.writers:
                writer.close()
            await room.server.stop()

    asyncio.run(main())


def test_requests_that_wait_share_a_connection(files: TlsFiles) -> None:
    async def work(room: Room) -> None:
        client = Streams()
        await client.connect(room)
        await client.until(RemoteSettingsChanged)
        waiting = {client.ask(f"/v1/kv/a{number}?index=1") for number in range(240)}
        await room.held(240)
        other = client.ask("/v1/kv/b")
        assert (await client.until(StreamEnded)).stream_id == other
        assert room.server.connections == 1
        for held in room.caller.held:
            held.set_result(Reply(None, 9))
        assert {(await client.until(StreamEnded)).stream_id for _ in waiting} == waiting

    run(files, work)


def test_large_bodies_come_whole_and_too_large_ones_are_refused(
    files: TlsFiles,
) -> None:
    async def work(room: Room) -> None:
        async with room.client() as client:
            value = bytes(range(256)) * 2000
            assert (await client.put("kv/a", content=value)).text == "true"
            answer = await client.get("kv/a?raw")
            assert answer.content == value
            answer = await client.put("kv/a", content=bytes(4 << 20))
            assert answer.status_code == 413
            assert "too large" in answer.text
            assert (await client.head("kv/a")).status_code == 405

    run(files, work)


def test_who_does_not_ask_for_it_has_http_1(files: TlsFiles) -> None:
    async def work(room: Room) -> None:
        async with room.client(http2=False) as client:
            assert (await client.get("kv/a")).http_version == "HTTP/1.1"

    run(files, work)


def test_a_request_that_is_given_up_ends_alone(files: TlsFiles) -> None:
    async def work(room: Room) -> None:
        client = Streams()
        await client.connect(room)
        first, second = (client.ask(f"/v1/kv/{name}?index=1") for name in "ab")
        await room.held(2)
        client.http.reset_stream(first, ErrorCodes.CANCEL)
        client.flush()
        given_up, kept = room.caller.held
        while not given_up.cancelled():  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert not kept.done()
        kept.set_result(Reply(None, 9))
        assert (await client.until(StreamEnded)).stream_id == second
        client.ask("/v1/kv/c?index=1")
        await room.held(3)
        client.writer.close()
        while not room.caller.held[2].cancelled():  # noqa: ASYNC110
            await asyncio.sleep(0)

    run(files, work)


def test_a_stream_waits_for_its_reader_and_ends_with_either_side(
    files: TlsFiles, tmp_path: Path
) -> None:
    async def work(room: Room) -> None:
        sinks: list[StreamSink] = []
        ended: list[bool] = []

        def begin(sink: StreamSink) -> None:
            sinks.append(sink)
            sink.on_close(lambda: ended.append(True))
            sink.write(bytes(200_000))

        def monitor(request: Request) -> Response:
            return Response(200, content_type=PLAIN, stream=begin)

        room.server.app.routes.add("agent/monitor", GET=monitor)
        client = Streams()
        await client.connect(room)
        client.ask("/v1/agent/monitor")
        size = 0
        while size < 65_535:  # what a client takes that has acknowledged nothing
            size += len((await client.until(DataReceived)).data)
        drained = asyncio.ensure_future(sinks[0].drain())
        await asyncio.sleep(0)
        assert not drained.done()
        client.http.increment_flow_control_window(1 << 20)
        client.http.increment_flow_control_window(1 << 20, 1)
        client.flush()
        await drained
        while size < 200_000:
            size += len((await client.until(DataReceived)).data)
        sinks[0].close()
        await client.until(StreamEnded)
        assert ended == [True]
        client.ask("/v1/agent/monitor")
        await client.until(DataReceived)
        sinks[1].abort()
        await client.until(StreamReset)
        assert ended == [True, True]
        sinks[1].write(b"into the void")

    run(files, work)


def test_begun_bodies_are_bounded(
    files: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Limit, "known", {})  # The manual has those of the product.
    monkeypatch.setattr(http2, "BODIES_BYTES_MAX", Limit(1000, "of_this_test"))

    async def work(room: Room) -> None:
        room.caller.answers["KVS.Apply"] = Reply(True)
        client = Streams()
        await client.connect(room)
        first, second = (client.ask(f"/v1/kv/{n}", "PUT", end=False) for n in "ab")
        client.http.send_data(first, b"x" * 900)
        client.http.send_data(second, b"x" * 200)
        client.flush()
        refused = await client.until(StreamReset)
        assert refused.stream_id == second
        assert refused.error_code == ErrorCodes.REFUSED_STREAM
        # One alone may be larger, and what was taken counts no more.
        client.http.send_data(first, b"x" * 900, end_stream=True)
        client.flush()
        assert (await client.until(StreamEnded)).stream_id == first
        again = client.ask("/v1/kv/b", "PUT", end=False)
        client.http.send_data(again, b"x" * 900, end_stream=True)
        client.flush()
        assert (await client.until(StreamEnded)).stream_id == again

    run(files, work)


def test_the_http_port_accepts_prior_knowledge_and_counts_one_connection(files):
    async def work(room):
        room.caller.put("a", b"1")
        client = Streams()
        await client.connect_plain(room)
        client.ask("/v1/kv/a?raw")
        _, headers, body = await client.response()
        assert (headers[b":status"], headers[b"x-consul-index"]) == (b"200", b"1")
        assert body == b"1"
        assert (room.server.connections, room.server.most_connections) == (1, 1)
        client.writer.write(bytes(9))  # DATA on stream 0
        ended = await client.until(ConnectionTerminated)
        assert ended.error_code == ErrorCodes.PROTOCOL_ERROR
        await until_async(lambda: room.server.most_connections == 0)

    run(files, work)


@pytest.mark.parametrize("value", [b"a\r\n\r\nb", b"large" * 2000], ids=len)
@pytest.mark.parametrize("query", ["raw", "raw&stale"])
def test_responses_are_cached_until_the_data_changes(files, value, query):
    async def work(room):
        room.server.app.contact_ms = lambda: 0
        room.caller.put("a", value)
        client = Streams()
        await client.connect_plain(room)
        responses = []
        for _ in range(4):
            client.ask(f"/v1/kv/a?{query}")
            _, headers, body = await client.response()
            responses.append((headers | {b"date": b""}, body))
        assert responses == [(responses[0][0], value)] * 4
        assert len(room.caller.calls) == 2
        room.caller.put("a", b"new")
        room.caller.cell.fire()
        client.ask(f"/v1/kv/a?{query}")
        assert (await client.response())[2] == b"new"

    run(files, work)


def test_a_cached_response_is_not_served_to_another_token(files):
    async def work(room):
        async with room.client() as client:
            for token in "aaab":
                await client.get("kv/a", headers={"X-Consul-Token": token})
        assert [args.token for _, args in room.caller.calls] == ["a", "a", "b"]

    run(files, work)


def test_identical_blocking_queries_share_one_read_with_http_1(files):
    async def work(room):
        target = "/v1/kv/a?raw&index=1"
        client = Streams()
        await client.connect_plain(room)
        first, second, *others = (client.ask(target) for _ in range(5))
        await room.held(1)
        reader, writer = await asyncio.open_connection("127.0.0.1", room.plain_port)
        room.writers.append(writer)
        writer.write(f"GET {target} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
        await until_async(lambda: room.server.coalescer.subscribers == 5)
        # A subscriber takes over when the request that runs the read is cancelled.
        client.http.reset_stream(second)
        client.http.reset_stream(first)
        client.flush()
        await room.held(2)
        assert [held.cancelled() for held in room.caller.held] == [True, False]
        room.caller.put("a", b"shared")
        room.caller.held[1].set_result(Reply(room.caller.rows["a"], 9))
        responses = [await client.response() for _ in others]
        assert {one: body for one, _, body in responses} == dict.fromkeys(
            others, b"shared"
        )
        assert (await reader.readuntil(b"shared")).startswith(b"HTTP/1.1 200")
        assert len(room.caller.held) == 2

    run(files, work)


def test_a_disconnect_ends_all_coalesced_queries_of_the_connection(files):
    async def work(room):
        client = Streams()
        await client.connect_plain(room)
        for _ in range(5):
            client.ask("/v1/kv/a?index=1")
        await until_async(lambda: room.server.coalescer.subscribers == 4)
        client.writer.close()
        await until_async(lambda: room.server.connections == 0)
        assert [held.cancelled() for held in room.caller.held] == [True]
        assert room.server.coalescer.subscribers == 0

    run(files, work)


def test_a_client_that_does_not_read_counts_as_slow_and_can_catch_up(files):
    async def work(room):
        room.caller.put("a", bytes(400_000))
        client = Streams()
        await client.connect_plain(room)
        client.ask("/v1/kv/a?raw")
        await until_async(lambda: room.server.write_backlog.size == 400_000 - 65_535)
        client.http.increment_flow_control_window(1 << 20)
        client.http.increment_flow_control_window(1 << 20, 1)
        client.flush()
        assert (await client.response())[2] == bytes(400_000)
        await until_async(lambda: room.server.write_backlog.size == 0)

    run(files, work)


def test_unfinished_headers_time_out(files):
    async def work(room):
        client = Streams()
        await client.connect_plain(room)
        client.ask("/v1/kv/a")
        await client.until(StreamEnded)
        (connection,) = room.server._connections
        budget = input_budget(asyncio.get_running_loop())
        assert not budget.expire(1.0)
        client.writer.write(bytes.fromhex("000000 01 00 00000003"))
        await until_async(lambda: connection.core.is_reading_headers)
        assert budget.expire(1000.0)
        assert not budget.expire(1061.0)
        await until_async(lambda: not room.server.connections)

    run(files, work)


def test_a_read_continues_in_time_slices(files, monkeypatch):
    monkeypatch.setattr(http2, "_INLINE_S", 0.0)
    limit_slices(monkeypatch)

    async def work(room):
        client = Streams()
        await client.connect_plain(room)
        for _ in range(2):
            sent = {client.ask(f"/v1/kv/{number}") for number in range(90)}
            assert {(await client.until(StreamEnded)).stream_id for _ in sent} == sent

    run(files, work)


def test_plain_http2_can_start_with_a_large_read(files):
    async def work(room):
        client = Streams()
        await client.connect_plain(room)
        headers = {":method": "PUT", ":path": "/v1/kv/a", ":scheme": "http"}
        client.http.send_headers(1, [*headers.items(), (":authority", "localhost")])
        client.http.send_data(1, bytes(10_000), end_stream=True)
        client.flush()
        assert (await client.response())[2] == b"true"

    run(files, work)
