"""An HTTP server and clients that send it raw requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from http_fakes import FakeCaller

from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.wire.server import HttpServer
from pyconsul.types.messages import Reply


class Client:
    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.reader, self.writer = reader, writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def head(self) -> tuple[int, dict[str, str]]:
        lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines[1:] if line)
        return int(lines[0].split()[1]), headers

    async def answer(self, body: bool = True) -> tuple[int, dict[str, str], bytes]:
        status, headers = await self.head()
        size = int(headers.get("Content-Length", 0)) if body else 0
        return status, headers, await self.reader.readexactly(size)

    async def ask(self, request: str, body: bytes = b"") -> tuple[int, bytes]:
        length = f"Content-Length: {len(body)}\r\n" if body else ""
        self.send(f"{request} HTTP/1.1\r\nHost: h\r\n{length}\r\n".encode() + body)
        status, _, answer = await self.answer()
        return status, answer


class Room:
    """A server over a fake caller, and clients that are closed at the end."""

    def __init__(self, **options: Any) -> None:
        self.caller = FakeCaller()
        settings = HttpOptions(node_name="n", datacenter="dc1", **options)
        self.server = HttpServer(self.caller, build_routes(settings), settings)
        self.server.app.has_lease = lambda: True
        self.port = 0
        self.clients: list[Client] = []

    async def connect(self, **options: Any) -> Client:
        client = Client(
            *await asyncio.open_connection("127.0.0.1", self.port, **options)
        )
        self.clients.append(client)
        return client


async def until(condition: Callable[[], bool]) -> None:
    """Let the loop run until something has happened (``run`` has a timeout)."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0)


def run(
    work: Callable[[Room], Awaitable[None]], tls: Any = None, **options: Any
) -> None:
    async def main() -> None:
        room = Room(**options)
        _, room.port = await room.server.start("127.0.0.1", 0, tls)
        try:
            await asyncio.wait_for(work(room), 60)
        finally:
            await room.server.stop()
            for client in room.clients:
                client.writer.close()

    asyncio.run(main())


class Slow:
    """Answers each read when told."""

    def __init__(self, room: Room) -> None:
        self.asked: list[asyncio.Future[Reply]] = []
        room.caller.KVS_Get = self.get  # type: ignore[method-assign]

    def get(self, args: Any) -> asyncio.Future[Reply]:
        """Hold a read."""
        self.asked.append(asyncio.get_running_loop().create_future())
        return self.asked[-1]


async def turns(room: Room) -> None:
    """Let what was sent arrive: an answer to a later request proves it."""
    probe = await room.connect()
    for _ in range(3):
        await probe.ask("GET /v1/nothing")
