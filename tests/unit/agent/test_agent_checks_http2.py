"""gRPC and HTTP/2 ping checks against a server of h2's."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

import idle_time
import pytest
from check_runners import once
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, PingReceived, StreamEnded

from pyconsul.agent.checks.http2 import (
    GrpcProbe,
    PingProbe,
    rpc_error,
)
from pyconsul.agent.checks.runner import Probe

SERVING = b"\x00\x00\x00\x00\x02\x08\x01"
HEAD = ((":status", "200"), ("content-type", "application/grpc"))
OK = (("grpc-status", "0"),)
Answer = Callable[[H2Connection, bytes], bytes | None]
"""Answers a request, by hand where it returns bytes."""


class Server(asyncio.Protocol):
    def __init__(self, answer: Answer) -> None:
        self.http = H2Connection(H2Configuration(client_side=False))
        self.answer = answer
        self.request = b""
        self.gone = asyncio.Event()

    def connection_lost(self, exc: Exception | None) -> None:
        self.gone.set()

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.http.initiate_connection()

    def data_received(self, data: bytes) -> None:
        by_hand = None
        for event in self.http.receive_data(data):
            if isinstance(event, DataReceived):
                self.request += event.data
            elif isinstance(event, StreamEnded | PingReceived):
                by_hand = self.answer(self.http, self.request)
        self.transport.write(self.http.data_to_send() + (by_hand or b""))


class OldServer(Server):
    def data_received(self, data: bytes) -> None:
        self.transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@asynccontextmanager
async def answering(answer: Answer, kind: type[Server] = Server) -> AsyncGenerator[str]:
    connections: list[Server] = []

    def accept() -> Server:
        connections.append(kind(answer))
        return connections[-1]

    server = await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)
    async with server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        for connection in connections:
            await connection.gone.wait()


def ask(answer: Answer, kind: type[Probe] = GrpcProbe) -> tuple[str, str]:
    async def run() -> tuple[str, str]:
        async with answering(answer) as address:
            status, output = await once(kind(address, 20, None, ""))
            return status, output.replace(address, "ADDRESS")

    return idle_time.run(run())


def says(*parts: bytes, trailers: tuple[tuple[str, str], ...] = OK) -> Answer:
    def answer(http: H2Connection, _: bytes) -> None:
        http.send_headers(1, HEAD)
        for part in parts:
            http.send_data(1, part, pad_length=3)
        http.send_headers(1, trailers, end_stream=True)

    return answer


@pytest.mark.parametrize(
    ("answer", "status", "text"),
    [
        (says(SERVING), "passing", "gRPC check ADDRESS: success"),
        (says(SERVING[:3], SERVING[3:]), "passing", "gRPC check ADDRESS: success"),
        (
            says(SERVING[:-1] + b"\x02"),
            "critical",
            "gRPC ADDRESS serving status: NOT_SERVING",
        ),
        (says(bytes(5)), "critical", "gRPC ADDRESS serving status: UNKNOWN"),
    ],
)
def test_the_health_that_a_server_says(answer: Answer, status: str, text: str) -> None:
    assert ask(answer) == (status, text)


def test_the_service_asked_for() -> None:
    requests: list[bytes] = []

    def answer(http: H2Connection, request: bytes) -> None:
        requests.append(request)
        says(SERVING)(http, request)

    async def run() -> None:
        async with answering(answer) as address:
            for path in ("", "/" + "s" * 300):
                await once(GrpcProbe(address + path, 20, None, ""))

    idle_time.run(run())
    assert requests == [bytes(5), b"\x00\x00\x00\x01\x2f\x0a\xac\x02" + b"s" * 300]


def only_headers(*fields: tuple[str, str]) -> Answer:
    return lambda http, _: http.send_headers(1, fields, end_stream=True)


def resets(http: H2Connection, _: bytes) -> None:
    http.reset_stream(1)


def goes(http: H2Connection, _: bytes) -> None:
    http.close_connection()


NOT_FOUND = (("grpc-status", "5"), ("grpc-message", "unknown%20service"))


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (only_headers(*HEAD, *NOT_FOUND), "NotFound desc = unknown service"),
        (says(trailers=NOT_FOUND), "NotFound desc = unknown service"),
        # The outcome counts, whatever the message says.
        (says(SERVING, trailers=(("grpc-status", "13"),)), "Internal desc = "),
        (
            only_headers((":status", "404")),
            "Unknown desc = unexpected HTTP status code received from server: 404",
        ),
        (
            only_headers(*HEAD),
            "Internal desc = server closed the stream without sending trailers",
        ),
        (
            says(b"\x01" + SERVING[1:]),
            "Internal desc = expected exactly one uncompressed message",
        ),
        (says(), "Internal desc = expected exactly one uncompressed message"),
        (resets, "Unavailable desc = the server ended the call"),
        (goes, "Unavailable desc = the server ended the call"),
        (lambda *_: bytes(9), "Unavailable desc = HTTP/2: "),
        (
            # Frames of an unknown kind, which are to be ignored.
            lambda *_: b"\x00\x40\x00\xee\x00\x00\x00\x00\x00".ljust(9 + 0x4000) * 65,
            "Unavailable desc = HTTP/2: the response is too long",
        ),
    ],
)
def test_why_a_call_failed(answer: Answer, text: str) -> None:
    status, output = ask(answer)
    assert status == "critical"
    assert output.startswith(f"rpc error: code = {text}")


def test_ping() -> None:
    assert ask(lambda *_: None, PingProbe) == ("passing", "HTTP2 ping was successful")


@pytest.mark.parametrize(
    ("goaway", "text"),
    [("000008 07 00 00000000 00000000 00000000", "no response"), ("", "context")],
)
def test_a_ping_fails_without_an_acknowledgement(goaway: str, text: str) -> None:
    class Silent(Server):
        def connection_made(self, transport: asyncio.Transport) -> None:
            transport.write(bytes.fromhex("000000 04 00 00000000" + goaway))

        def data_received(self, data: bytes) -> None:
            pass

    async def run() -> tuple[str, str]:
        async with answering(lambda *_: None, Silent) as address:
            return await once(PingProbe(address, 20 if goaway else 0.3, None, ""))

    status, output = idle_time.run(run())
    assert status == "critical"
    assert output.startswith(f"HTTP2 ping failed: {text}")


def test_nobody_there_and_no_answer() -> None:
    async def run() -> None:
        async with answering(lambda *_: None) as address:
            assert await once(GrpcProbe(address, 0.05, None, "")) == (
                "critical",
                "rpc error: code = DeadlineExceeded desc = context deadline exceeded",
            )
        refused = f"dial tcp {address}: connect: connection refused"
        assert await once(GrpcProbe(f"{address}/svc", 20, None, "")) == (
            "critical",
            "rpc error: code = Unavailable desc = connection error: desc = "
            f'"transport: Error while dialing: {refused}"',
        )
        assert await once(PingProbe(address, 20, None, "")) == (
            "critical",
            f"Failed to dial to {address}: {refused}",
        )

    idle_time.run(run())


def test_a_server_without_http2() -> None:
    async def run() -> tuple[str, str]:
        async with answering(lambda *_: None, OldServer) as address:
            return await once(PingProbe(address, 20, None, ""))

    text = "HTTP2 ping failed: HTTP/2: the server responded with HTTP/1"
    assert idle_time.run(run()) == ("critical", text)


def test_texts_of_a_server_are_cut() -> None:
    assert rpc_error(99, "x" * 5000) == (
        "rpc error: code = Code(99) desc = " + "x" * 1024
    )
