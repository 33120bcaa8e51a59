"""A cancellation at any point leaves no socket or data file open.

uvloop can block forever when it closes a loop that has a leaked UDP transport.
"""

import asyncio
import contextlib
import os
import re
import socket
import time
from pathlib import Path

import polling
import pytest
import uvloop
from dnslib import DNSRecord
from msgspec.structs import replace

from pyconsul.dns.exchange import exchange
from pyconsul.testing.hosts import ThreadHost
from pyconsul.testing.settings import PORTS, Spec, reserved_ports
from pyconsul_support.runtime import statsd


def descriptors():
    targets = set()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            targets.add(os.readlink(link))
    return {target for target in targets if re.search("^socket:|/data_dir-", target)}


@contextlib.asynccontextmanager
async def no_leaks():
    before = descriptors()
    yield
    await polling.until_async(lambda: not descriptors() - before, 5, pause=0.005)


async def iterations(count):
    for _ in range(count):
        time.sleep(0.001)  # noqa: ASYNC251  Threads finish between two iterations.
        await asyncio.sleep(0)


@pytest.mark.parametrize("flags", [(), ("-server", "-bootstrap")])
def test_an_agent_that_stops_during_startup_leaks_nothing(flags, tmp_path, monkeypatch):
    monkeypatch.setattr("gc.collect", lambda *_: 0)  # It would take most of the time.
    log = tmp_path / "agent.log"

    async def main(agents, spec):
        count = 0
        while True:
            count += 1 + count // 80  # A slow disk takes many iterations.
            async with no_leaks():
                await agents.start(
                    replace(spec, data_dir=f"{tmp_path}/data_dir-{count}")
                )
                await iterations(count)
                assert await agents.problem(spec.name) == ""
                await agents.kill(spec.name)
            if "agent running" in log.read_text():
                return count

    with reserved_ports(len(PORTS)) as free, contextlib.closing(ThreadHost()) as host:
        ports = dict(zip(PORTS, free, strict=True))
        spec = Spec(name="n", flags=flags, ports=ports, log=str(log), election_s=1)
        assert host._call(main(host._agents, spec)) > 5


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("sender", ["dns", "statsd"])
def test_a_cancelled_sender_closes_its_socket(run, sender):
    async def main(host, port):
        for count in range(1, 8):
            async with no_leaks():
                task = asyncio.create_task(
                    exchange(DNSRecord.question("a").pack(), host, port, tcp=False)
                    if sender == "dns"
                    else statsd.send(f"{host}:{port}", ["a:1|c"])
                )
                await iterations(count)
                task.cancel()
                await asyncio.wait([task])

    with socket.socket(type=socket.SOCK_DGRAM) as sink:
        sink.bind(("127.0.0.1", 0))
        run(main(*sink.getsockname()))
