"""HTTPS's own transport: what is large, slow or cut off."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import idle_time
import pytest
import uvloop
from certificates import server_files

from pyconsul.http.wire.context import CLIENT_CONNECTIONS
from pyconsul.http.wire.tls_listener import TlsListener
from pyconsul.lib.tls_connection import start_tls

SIZE = 3 << 20


class Echo(asyncio.Protocol):
    """Sends a whole message back when it has come, stopping to read on the way."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.held = bytearray()

    def data_received(self, data: bytes) -> None:
        self.held += data
        self.transport.pause_reading()
        asyncio.get_running_loop().call_soon(self.transport.resume_reading)
        if len(self.held) == SIZE:
            self.transport.writelines([b"got", bytes(self.held)])
            self.transport.close()


def test_all_that_is_sent_arrives_in_order(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")

    async def act() -> None:
        context = files.https_context()
        listener = TlsListener("127.0.0.1", 0, lambda: context, Echo, 5.0)
        trusting = ssl.create_default_context(cafile=files.ca_file)
        reader, writer = await asyncio.open_connection(
            *listener.address, ssl=trusting, server_hostname="localhost"
        )
        sent = bytes(range(256)) * (SIZE // 256)
        writer.write(sent)
        assert await reader.read(-1) == b"got" + sent
        writer.close()
        await listener.close()

    asyncio.run(asyncio.wait_for(act(), 30))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_paused_client_receives_all_data_before_the_end(tmp_path: Path, run) -> None:
    [files] = server_files(tmp_path, "dc1")

    async def act() -> None:
        context = files.https_context()
        listener = TlsListener("127.0.0.1", 0, lambda: context, Echo, 30.0)
        loop = asyncio.get_running_loop()
        plain, _ = await loop.create_connection(asyncio.Protocol, *listener.address)
        reader = asyncio.StreamReader(limit=1000)  # It pauses after every delivery.
        protocol = asyncio.StreamReaderProtocol(reader)
        secured = await start_tls(plain, protocol, files.client_context())
        protocol.connection_made(secured)
        sent = bytes(range(256)) * (SIZE // 256)
        secured.write(sent)
        assert await reader.read(-1) == b"got" + sent
        secured.close()
        await listener.close()

    run(asyncio.wait_for(act(), 30))


def test_a_client_may_open_at_once_what_it_may_have_open(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")

    async def act() -> None:
        context = files.https_context()
        listener = TlsListener("127.0.0.1", 0, lambda: context, Echo, 30.0)
        trusting = ssl.create_default_context(cafile=files.ca_file)
        writers: list[asyncio.StreamWriter] = []
        for _ in range(CLIENT_CONNECTIONS - 1):
            _, writer = await asyncio.open_connection(*listener.address)
            writer.write(b"\x16\x03\x01")  # the beginning of a handshake
            writers.append(writer)
        _, last = await asyncio.open_connection(
            *listener.address, ssl=trusting, server_hostname="localhost"
        )
        for writer in (*writers, last):
            writer.close()
        await listener.close()

    asyncio.run(asyncio.wait_for(act(), 30))


def test_who_breaks_the_handshake_off_leaves_nothing(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")

    async def act() -> None:
        context = files.https_context()
        made: list[Echo] = []

        def make() -> Echo:
            made.append(Echo())
            return made[-1]

        listener = TlsListener("127.0.0.1", 0, lambda: context, make, 0.2)
        reader, writer = await asyncio.open_connection(*listener.address)
        writer.write(b"\x16\x03\x01")  # the beginning of a handshake
        assert await reader.read(-1) == b""
        writer.close()
        await listener.close()
        assert made == []

    idle_time.run(asyncio.wait_for(act(), 30))
