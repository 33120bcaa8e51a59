"""Where the listeners run their TLS handshakes, and which of them send tickets."""

import asyncio
import contextlib
import os
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from shared_fixtures import server_tls_files  # noqa: F401

from pyconsul.agent.xds.tls_detection import TlsDetector, TlsMode
from pyconsul.http.wire.tls_listener import TlsListener
from pyconsul.lib import handshake_pool, tls_connection


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        transport.write(b"hello")
        transport.close()


@contextlib.asynccontextmanager
async def https(context, timeout_s=15.0):
    listener = TlsListener("127.0.0.1", 0, lambda: context, Greeter, timeout_s)
    yield listener.address
    await listener.close()


@contextlib.asynccontextmanager
async def grpc(context):
    mode = TlsMode(SimpleNamespace(grpc_context=lambda: context), False)
    async with await asyncio.get_running_loop().create_server(
        lambda: TlsDetector(mode, Greeter), "127.0.0.1", 0
    ) as server:
        yield server.sockets[0].getsockname()


@pytest.mark.parametrize(
    ("cores", "quota", "threads"),
    [
        (1, None, 1),
        (2, None, 1),
        (6, "max 100000\n", 5),
        (64, None, 8),
        (64, "400000 100000\n", 3),
        (64, "50000 100000\n", 1),
    ],
)
def test_a_pool_grows_with_the_usable_cores(
    monkeypatch, tmp_path, cores, quota, threads
):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(cores), raising=False)
    monkeypatch.setattr(handshake_pool, "_CPU_QUOTA", tmp_path / "cpu.max")
    if quota:
        (tmp_path / "cpu.max").write_text(quota)
    assert handshake_pool.handshake_threads() == threads


@pytest.mark.parametrize("listen", [https, grpc])
def test_a_listener_runs_handshakes_outside_the_event_loop(files, listen):
    context, threads = files.https_context(), set()
    context.sni_callback = lambda *_: threads.add(threading.current_thread())

    async def main():
        async with listen(context) as address:
            reader, writer = await asyncio.open_connection(
                *address, ssl=files.client_context()
            )
            assert await reader.read() == b"hello"
            writer.close()

    asyncio.run(main())
    assert threads
    assert threading.current_thread() not in threads


def test_a_handshake_that_times_out_in_the_pools_queue_never_runs(files, monkeypatch):
    steps, gate, pool = [], threading.Event(), ThreadPoolExecutor(1)
    monkeypatch.setattr(handshake_pool, "_shared_pool", lambda: pool)
    monkeypatch.setattr(tls_connection, "advance_handshake", steps.append)
    pool.submit(gate.wait, 15)

    async def main():
        async with https(files.https_context(), timeout_s=0.1) as address:
            with pytest.raises(ConnectionError):
                await asyncio.open_connection(*address, ssl=files.client_context())

    with pool:
        asyncio.run(main())
        gate.set()
    assert steps == []


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize(
    ("kind", "has_ticket"),
    [
        ("server_context", False),
        ("gateway_server_context", False),
        ("https_context", True),
    ],
)
def test_only_ports_whose_clients_resume_send_tickets(files, kind, has_ticket, version):
    context = files.client_context()
    context.maximum_version = version
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server)
    server = getattr(files, kind)().wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server) * 3:
        handshake_pool.advance_handshake(end)
    server.write(b"x")
    assert client.read() == b"x"
    assert client.session.has_ticket == has_ticket
