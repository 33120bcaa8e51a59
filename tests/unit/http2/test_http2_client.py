"""The client's HTTP/2 transport against an ``h2`` server, on asyncio and on trio."""

import contextlib

import anyio
import pytest
from anyio.abc import SocketAttribute
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes, Settings
from polling import until_async
from shared_fixtures import asyncio_and_trio  # noqa: F401

from pyconsul_client.errors import (
    ConnectionRefusedByLimitError,
    ProtocolError,
    TransportError,
)
from pyconsul_client.http import http2_connection
from pyconsul_client.options import resolve
from pyconsul_client.transport import HttpTransport

pytestmark = pytest.mark.anyio


class Server:
    """Echoes each request's path. The attributes select other behaviour."""

    def __init__(self, max_streams):
        self.max_streams = max_streams
        self.max_connections = 100
        self.open = self.accepted = self.resets = self.pings = 0
        self.requests = []
        self.faults = []
        self.is_frozen = False
        self.speaks_http2 = True

    async def serve(self, stream):
        errors = (anyio.EndOfStream, anyio.BrokenResourceError)
        self.accepted += 1
        self.open += 1
        try:
            async with stream:
                with contextlib.suppress(*errors):
                    if self.open > self.max_connections:
                        await stream.send(b"HTTP/1.1 429 Too Many Requests\r\n\r\n")
                    elif self.speaks_http2:
                        await self._serve_http2(stream)
                    else:
                        await self._serve_http1(stream)
        finally:
            self.open -= 1

    async def _serve_http1(self, stream):
        if (await stream.receive()).startswith(b"PRI"):
            await stream.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        else:
            await stream.send(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nhttp1")

    async def _serve_http2(self, stream):
        http = H2Connection(H2Configuration(client_side=False))
        limit = {SettingCodes.MAX_CONCURRENT_STREAMS: self.max_streams}
        http.local_settings = Settings(client=False, initial_values=limit)
        http.initiate_connection()
        async for data in stream:
            if self.is_frozen:
                continue
            for event in http.receive_data(data):
                self.resets += isinstance(event, events.StreamReset)
                self.pings += isinstance(event, events.PingReceived)
                if isinstance(event, events.RequestReceived):
                    await self._respond(stream, http, event)
            await stream.send(http.data_to_send())

    async def _respond(self, stream, http, event):
        headers = dict(event.headers)
        self.requests.append(headers)
        fault = self.faults.pop(0) if self.faults else ""
        if fault == "disconnect":
            raise anyio.EndOfStream
        if fault == "goaway":
            http.close_connection(last_stream_id=0)
        elif fault == "garbage":
            await stream.send(b"\xff" * 9)
        elif fault:
            http.reset_stream(event.stream_id, ErrorCodes[fault])
        elif headers[b":path"] != b"/hold":
            http.send_headers(event.stream_id, [(":status", "200"), ("x-a", "b")])
            http.send_data(event.stream_id, headers[b":path"], end_stream=True)


@contextlib.asynccontextmanager
async def connected(max_streams=100, **options):
    server = Server(max_streams)
    listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
    address = f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}"
    transport = HttpTransport(resolve({}, address=address, token="secret"), **options)
    with anyio.fail_after(60):
        async with listener, anyio.create_task_group() as group:
            group.start_soon(listener.serve, server.serve)
            try:
                yield server, transport
            finally:
                await transport.aclose()
            await until_async(lambda: server.open == 0)
            group.cancel_scope.cancel()


async def hold(lane, errors):
    try:
        await lane.get("/hold", 60)
    except TransportError as error:
        errors.append(error)
    await lane.aclose()


async def test_a_fetch_sends_the_token_and_returns_the_response():
    async with connected() as (server, transport):
        response = await transport.fetch("/v1/kv/a?raw", 30)
        assert (response.status, response.body) == (200, b"/v1/kv/a?raw")
        assert response.headers == {"x-a": "b"}
        assert server.requests[0][b"x-consul-token"] == b"secret"
        with pytest.raises(ProtocolError, match="illegal target"):
            await transport.fetch("/a b", 30)


async def test_blocking_queries_fill_few_connections_and_leave_room_for_fetches():
    async with connected(max_streams=10) as (server, transport):
        await transport.fetch("/", 30)
        async with anyio.create_task_group() as group:
            for _ in range(20):
                group.start_soon(hold, transport.lane(), [])
            await until_async(lambda: len(server.requests) == 21)
            assert (await transport.fetch("/", 30)).status == 200
            assert server.accepted == 4
            group.cancel_scope.cancel()
        await until_async(lambda: server.resets == 20)


async def test_the_connection_limit_of_the_server_lowers_the_capacity():
    warnings, errors = [], []
    async with connected(10, warn=warnings.append) as (server, transport):
        server.max_connections = 2
        await transport.fetch("/", 30)
        async with anyio.create_task_group() as group:
            for _ in range(20):
                group.start_soon(hold, transport.lane(), errors)
            await until_async(lambda: len(errors) == 10 and len(server.requests) == 11)
            assert {type(error) for error in errors} == {ConnectionRefusedByLimitError}
            assert await transport.extra_lane() is None
            assert "http_max_conns_per_client" in warnings[0]
            assert (await transport.fetch("/", 30)).status == 200
            group.cancel_scope.cancel()


@pytest.mark.parametrize("fault", ["disconnect", "goaway", "REFUSED_STREAM"])
async def test_an_unprocessed_request_is_repeated_once(fault):
    async with connected() as (server, transport):
        server.faults = [fault]
        assert (await transport.fetch("/", 30)).status == 200
        server.faults = [fault] * 3
        with pytest.raises(TransportError):
            await transport.fetch("/", 30)
        assert len(server.requests) == 4


@pytest.mark.parametrize(
    ("fault", "text"), [("INTERNAL_ERROR", "reset"), ("garbage", "frame too large")]
)
async def test_other_failures_are_reported_and_the_next_request_works(fault, text):
    async with connected() as (server, transport):
        server.faults = [fault]
        with pytest.raises(TransportError, match=text):
            await transport.fetch("/", 30)
        assert (await transport.fetch("/", 30)).status == 200


async def test_a_timeout_ends_only_its_request():
    async with connected() as (server, transport):
        await transport.fetch("/", 30)
        with pytest.raises(TransportError, match=r"within 0\.01 s"):
            await transport.fetch("/hold", 0.01)
        await until_async(lambda: server.pings == server.resets == 1)
        await transport.fetch("/", 30)
        assert server.accepted == 1


async def test_a_connection_that_ignores_a_ping_is_closed(monkeypatch):
    async with connected() as (server, transport):
        await transport.fetch("/", 30)
        monkeypatch.setattr(http2_connection, "REPLY_TIMEOUT_S", 0.01)
        server.is_frozen = True
        with pytest.raises(TransportError):
            await transport.fetch("/", 0.01)
        await until_async(lambda: server.open == 0)


async def test_http_1_is_used_until_the_server_is_replaced():
    async with connected() as (server, transport):
        server.speaks_http2 = False
        for _ in range(3):
            assert (await transport.fetch("/", 30)).body == b"http1"
        assert server.accepted == 1 + 3
        server.speaks_http2 = True
        # The HTTP/1.1 request fails, as it does while an agent restarts.
        server.is_frozen = True
        with pytest.raises(TransportError):
            await transport.fetch("/", 0.05)
        await until_async(lambda: server.open == 0)
        server.is_frozen = False
        assert (await transport.fetch("/", 30)).body == b"/"


async def test_http_2_can_be_disabled():
    async with connected(http2=False) as (server, transport):
        server.speaks_http2 = False
        assert (await transport.fetch("/", 30)).body == b"http1"
        assert server.accepted == 1
