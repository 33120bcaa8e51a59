"""What the web UI costs: 1,000 services on 1,000 nodes, and 200 open pages.

    python tests/bench/ui.py [SECONDS]

Shown are the time and the CPU of an overview that nobody has looked at, the bytes of a
first visit, and what 200 pages cost that are open while one check a second changes.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

from harness import PYTHON, Http, cpu_s, free_ports, wait_for, wait_until

SERVICES = NODES = 1000
OPEN = 200
PAGE = "/ui/dc1/overview"
HEAD = "GET {} HTTP/1.1\r\nHost: bench\r\nAccept-Encoding: gzip\r\n\r\n"


def records() -> Iterator[dict[str, Any]]:
    """Yield the operations that register everything."""
    for n in range(NODES):
        node, zone = f"node-{n:04}", "abcd"[n % 4]
        yield {
            "Node": {
                "Verb": "set",
                "Node": {"Node": node, "Address": "10.0.0.1", "Meta": {"zone": zone}},
            }
        }
        yield check(node, "disk", "warning" if n % 100 == 0 else "passing")
    for n in range(2 * SERVICES):
        node, one, name = f"node-{n % NODES:04}", f"svc-{n:04}", f"svc-{n // 2:04}"
        service = {"ID": one, "Service": name, "Port": 80, "Tags": ["http"]}
        yield {"Service": {"Verb": "set", "Node": node, "Service": service}}
        yield check(node, one, "critical" if n % 97 == 0 else "passing", one)


def check(node: str, name: str, status: str, service: str = "") -> dict[str, Any]:
    """Return the operation that writes a check."""
    record = {
        "Node": node,
        "CheckID": name,
        "Name": name,
        "Status": status,
        "ServiceID": service,
        "Output": "ok",
    }
    return {"Check": {"Verb": "set", "Check": record}}


def fill(http: Http) -> None:
    """Register all of them, and where the nodes are."""
    known = list(records())
    for at in range(0, len(known), 64):
        http("PUT", "/v1/txn", json.dumps(known[at : at + 64]).encode())
    for n in range(NODES):
        vector = [
            n % 4 * 0.003 + n % 31 * 1e-5,
            n % 2 * 0.002 + n % 17 * 1e-5,
            *[0.0] * 6,
        ]
        coordinate = {"Vec": vector, "Error": 0.1, "Adjustment": 0, "Height": 1e-4}
        body = {"Node": f"node-{n:04}", "Coord": coordinate}
        http("PUT", "/v1/coordinate/update", json.dumps(body).encode())


class Tab:
    """An open page: asks for the next change as soon as it has one."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.index = ""
        self.seen: list[float] = []

    async def run(self) -> None:
        """Follow the page until cancelled."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        while True:
            target = f"{PAGE}?index={self.index}" if self.index else PAGE
            writer.write(HEAD.format(target).encode())
            head = await reader.readuntil(b"\r\n\r\n")
            size = re.search(rb"Content-Length: (\d+)", head)
            assert size is not None
            await reader.readexactly(int(size[1]))
            found = re.search(rb'ETag: "(\w+)"', head)
            if found is not None:
                self.index = found[1].decode()
                self.seen.append(time.monotonic())


async def follow(port: int, pid: int, seconds: int) -> None:
    """Have pages open while checks change; print what that costs."""
    tabs = [Tab(port) for _ in range(OPEN)]
    tasks = [asyncio.create_task(tab.run()) for tab in tabs]
    await asyncio.sleep(5)
    http, delays = Http(port), list[float]()
    cpu, began = cpu_s(pid), time.monotonic()
    for turn in range(seconds):
        status = "critical" if turn % 2 == 0 else "passing"
        change = check("node-0001", "svc-0001", status, "svc-0001")
        body = json.dumps([change]).encode()
        changed = time.monotonic()
        await asyncio.to_thread(http, "PUT", "/v1/txn", body)
        await asyncio.sleep(max(0.0, began + turn + 1 - time.monotonic()))
        for tab in tabs:
            later = [at - changed for at in tab.seen if at > changed]
            delays.append(later[0] if later else float("inf"))
    share = (cpu_s(pid) - cpu) / (time.monotonic() - began)
    for task in tasks:
        task.cancel()
    delays.sort()
    print(f"{OPEN} open pages, a check changes every second: {share:.1%} of a core")
    middle, late = statistics.median(delays), delays[int(len(delays) * 0.99)]
    print(
        f"a change is on a page after {middle * 1000:.0f} ms, 99 %: {late * 1000:.0f}"
    )


def main() -> None:
    """Run it all."""
    seconds = int(sys.argv[1]) if len(sys.argv) > 1 else 20
    port, lan, wan, server = free_ports(4)
    command = [
        PYTHON, "-m", "pyconsul.cli.main", "agent", "-dev", "-node=bench",
        f"-http-port={port}", "-dns-port=-1", f"-serf-lan-port={lan}",
        f"-serf-wan-port={wan}", f"-server-port={server}", "-grpc-port=-1",
        "-log-level=warn", "-hcl=limits { http_max_conns_per_client = 1000 }",
    ]  # fmt: skip
    with tempfile.TemporaryDirectory() as folder:
        agent = subprocess.Popen(command, cwd=folder)
        try:
            wait_for(port)
            http = Http(port)
            wait_until(
                lambda: b":" in http("GET", "/v1/status/leader"), "no leader", 60, 0.1
            )
            fill(http)
            time.sleep(6)  # coordinates are written together
            page = http("GET", PAGE)
            files = re.findall(rb'(?:href|src)="\.\./([\w-]+\.\w+\.(?:css|mjs))"', page)
            sizes = [
                len(gzip.compress(http("GET", f"/ui/{name.decode()}"), 9))
                for name in files
            ]
            total = (len(gzip.compress(page, 5)) + sum(sizes)) / 1000
            print(f"first visit: {1 + len(files)} files, {total:.1f} kB")
            times: list[float] = []
            cpu = cpu_s(agent.pid)
            for turn in range(20):
                began = time.perf_counter()
                http("GET", f"{PAGE}?new={turn}")
                times.append(time.perf_counter() - began)
            cpu = (cpu_s(agent.pid) - cpu) / 20
            median = statistics.median(times)
            print(f"overview: {median * 1000:.0f} ms, of CPU {cpu * 1000:.0f} ms")
            asyncio.run(follow(port, agent.pid, seconds))
        finally:
            agent.terminate()
            agent.wait(30)


if __name__ == "__main__":
    main()
