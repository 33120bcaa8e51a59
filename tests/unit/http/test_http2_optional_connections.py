"""Distant tools behind one address leave half of the agent's connections to others."""

import asyncio
import contextlib

import pytest
from http_fakes import FakeCaller
from polling import until_async

from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.wire.server import HttpServer
from pyconsul_client.http import http2_connection, http2_pool
from pyconsul_client.options import Options, resolve
from pyconsul_client.transport import HttpTransport


@pytest.mark.parametrize(("tools", "connections"), [(1, 3), (6, 8), (12, 12)])
def test_first_reads_take_at_most_half_of_the_limit(monkeypatch, tools, connections):
    monkeypatch.setattr(Options, "is_local", False)
    monkeypatch.setattr(http2_pool, "DISTANT_S", 0)
    monkeypatch.setattr(http2_pool, "LATE_FACTOR", 1e9)
    monkeypatch.setattr(http2_connection, "ADDITIONAL_IDLE_S", 600)

    async def main():
        caller = FakeCaller()
        caller.answers["Status.Leader"] = "a:1"
        settings = HttpOptions(node_name="n", datacenter="dc1", max_conns_per_client=16)
        server = HttpServer(caller, build_routes(settings), settings)
        _, port = await server.start("127.0.0.1", 0)
        options = resolve({}, address=f"127.0.0.1:{port}")

        async def read(http, count):
            reads = (http.fetch("/v1/status/leader", 60) for _ in range(count))
            assert {x.status for x in await asyncio.gather(*reads)} == {200}

        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(server.stop)
            transports = [HttpTransport(options) for _ in range(tools)]
            for http in transports:
                stack.push_async_callback(http.aclose)
                await read(http, 1)
            for http in transports:
                await read(http, 32)
            await until_async(lambda: server.connections == connections)
            for http in transports:
                # A closed optional connection leaves the blocking queries their room.
                assert http.http2.is_active
                assert http.lane_limit > 10_000

    asyncio.run(main())
