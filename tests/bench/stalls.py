"""How long an agent with a million keys keeps its loop from everything else.

    python tests/bench/stalls.py [KEYS]

Heartbeats, leases and gossip wait as long as the loop is busy. Shown is the longest
time that the process computed between two turns of its loop, while one client asks
for what is named; what 30 clients cost that do not read a 32 MB answer; and how costs
grow with the instances of a service on one node, and with an agent's services.
"""

from __future__ import annotations

import io
import json
import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import PYTHON, Http, cpu_s, free_ports, rss_mb, wait_for, wait_until

from pyconsul.state.snapshot_archive import SnapshotMeta, write_archive_file
from pyconsul.types.gomsgpack import pack

HERE = Path(__file__).parent


def archive(keys: int, size: int) -> bytes:
    """Return an archive of so many keys with values of ``size`` bytes."""
    state = io.BytesIO()
    state.write(pack({"LastIndex": 9}))
    value = b"v" * size
    for at in range(keys):
        entry = {"Key": f"a/{at:07d}/x", "Value": value, "Flags": 0, "ModifyIndex": 9}
        state.write(b"\x02" + pack(entry | {"CreateIndex": 9}))
    state.seek(0)
    packed = io.BytesIO()
    write_archive_file(SnapshotMeta(index=9, term=1), state, packed)
    return packed.getvalue()


class Ticking:
    """An agent that tells its stalls."""

    def __init__(self, folder: str, *flags: str) -> None:
        self.folder = folder
        self.flags = flags
        self.file = Path(folder, "stalls")
        self.start()

    def start(self) -> None:
        """Start it on the data it has."""
        self.file.write_bytes(bytes(16))
        self.port, self.dns, lan, wan, server = free_ports(5)
        command = [
            PYTHON, str(HERE / "ticking.py"), str(self.file), "agent",
            "-server", "-bootstrap-expect=1", f"-data-dir={self.folder}/data",
            "-bind=127.0.0.1", "-node=bench", f"-http-port={self.port}",
            f"-dns-port={self.dns}", f"-serf-lan-port={lan}", f"-serf-wan-port={wan}",
            f"-server-port={server}", "-grpc-port=-1", "-log-level=warn",
            *self.flags,
        ]  # fmt: skip
        env = dict(os.environ)
        env.pop("PYTHONDONTWRITEBYTECODE", None)  # An installation has bytecode.
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=env)
        wait_for(self.port)
        self.http = Http(self.port)
        wait_until(
            lambda: b":" in self.http("GET", "/v1/status/leader"), "no leader", 60, 0.1
        )

    def stop(self) -> None:
        """End it."""
        self.process.terminate()
        self.process.wait(60)

    def stall(self, work: Callable[[], Any]) -> tuple[float, float, float]:
        """Return the longest stalls, computed and passed, and the time, in ms."""
        time.sleep(0.3)
        with self.file.open("r+b") as file:  # the agent has it mapped
            file.write(bytes(16))
        began = time.perf_counter()
        work()
        took = time.perf_counter() - began
        time.sleep(0.3)
        return *self.worst(), took * 1000

    def worst(self) -> tuple[float, float]:
        """Return the longest stalls, computed and passed, in ms."""
        computed, passed = struct.unpack("dd", self.file.read_bytes())
        return computed * 1000, passed * 1000

    def get(self, path: str) -> None:
        """Ask and throw the answer away."""
        with socket.create_connection(("127.0.0.1", self.port)) as sock:
            sock.sendall(f"GET {path} HTTP/1.0\r\nHost: x\r\n\r\n".encode())
            while sock.recv(1 << 20):
                pass

    def look_up(self, name: str) -> None:
        """Ask for the SRV records of a name."""
        labels = b"".join(bytes((len(x),)) + x.encode() for x in name.split("."))
        question = struct.pack("!6H", 7, 0x100, 1, 0, 0, 0) + labels + b"\0\0\x21\0\1"
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.settimeout(10)
            sock.sendto(question, ("127.0.0.1", self.dns))
            answers = struct.unpack_from("!6H", sock.recv(512))[3]
            assert answers, name


def bench_keys(agent: Ticking, keys: int) -> None:
    """Full listings, snapshots and restores."""
    data = archive(keys, 64)
    works: dict[str, Callable[[], Any]] = {
        "restore": lambda: agent.http("PUT", "/v1/snapshot", data),
        "?recurse, first": lambda: agent.get("/v1/kv/?recurse"),
        "?recurse of a prefix": lambda: agent.get("/v1/kv/a/?recurse"),
        "?keys": lambda: agent.get("/v1/kv/?keys"),
        "?keys&separator=/": lambda: agent.get("/v1/kv/?keys&separator=/"),
        "a folder for each": lambda: agent.get("/v1/kv/a/?keys&separator=/"),
        "snapshot save": lambda: agent.get("/v1/snapshot"),
        "restore over it": lambda: agent.http("PUT", "/v1/snapshot", data),
        "start": lambda: (agent.stop(), agent.start()),
        "delete of all": lambda: agent.http("DELETE", "/v1/kv/?recurse"),
    }
    print(f"| {keys:,} keys | longest stall, ms | with what else ran | took, s |")
    print("|---|---|---|---|")
    for name, work in works.items():
        computed, passed, took = agent.stall(work)
        print(f"| {name} | {computed:.0f} | {passed:.0f} | {took / 1000:.1f} |")
        sys.stdout.flush()


def bench_slow_readers(agent: Ticking, clients: int = 30) -> None:
    """Memory for clients that ask for 32 MB and read nothing."""
    agent.http("PUT", "/v1/snapshot", archive(240, 100_000))
    agent.get("/v1/kv/?recurse")
    before = rss_mb(agent.process.pid)
    sockets = [
        socket.create_connection(("127.0.0.1", agent.port)) for _ in range(clients)
    ]
    for sock in sockets:
        sock.sendall(b"GET /v1/kv/?recurse HTTP/1.1\r\nHost: x\r\n\r\n")
    time.sleep(5)
    grown = rss_mb(agent.process.pid) - before
    print(f"{clients} clients that do not read 32 MB: {grown:.0f} MB")
    for sock in sockets:
        sock.close()


def bench_instances(agent: Ticking) -> None:
    """Answers about a service all of whose instances are on one node."""
    node: dict[str, Any] = {"Node": "x", "Address": "10.1.2.3"}
    agent.http("PUT", "/v1/catalog/register", node)
    count = 0
    for size in (1000, 4000, 10_000):
        while count < size:
            parts: list[Any] = []
            for at in range(count, count + 25):
                service = {"ID": f"w{at}", "Service": "web", "Port": at + 1}
                check = {"Node": "x", "CheckID": f"c{at}", "Name": "c"}
                check |= {"Status": "passing", "ServiceID": f"w{at}"}
                verb = {"Verb": "set", "Node": "x"}
                parts.append({"Service": verb | {"Service": service}})
                parts.append({"Check": {"Verb": "set", "Check": check}})
            agent.http("PUT", "/v1/txn", parts)
            count += 25
        turn = node | {"NodeMeta": {"size": str(size)}}
        changed = agent.stall(
            lambda t=turn: agent.http("PUT", "/v1/catalog/register", t)
        )
        asked = agent.stall(lambda: agent.http("GET", "/v1/health/service/web"))
        assert len(json.loads(agent.http("GET", "/v1/health/service/web"))) == size
        agent.http("PUT", "/v1/catalog/register", node)
        found = agent.stall(lambda: agent.look_up("web.service.consul"))
        print(
            f"{size:,} instances on one node: stall {changed[0]:.0f} ms when the node "
            f"changes, {asked[0]:.0f} ms when asked for, {found[0]:.0f} ms by DNS"
        )
    gone = agent.stall(
        lambda: agent.http("PUT", "/v1/catalog/deregister", {"Node": "x"})
    )
    print(f"to deregister the node: stall {gone[0]:.0f} ms")


def bench_services(agent: Ticking, count: int = 10_000) -> None:
    """What a service of the agent's own costs beside all others."""
    cpu: list[float] = []
    for first in (0, count // 2):
        before = cpu_s(agent.process.pid)
        for at in range(first, first + count // 2):
            check = {"TTL": "1000h", "Status": "passing"}
            service = {"ID": f"s{at}", "Name": f"web{at}", "Check": check}
            agent.http("PUT", "/v1/agent/service/register", service)
        cpu.append((cpu_s(agent.process.pid) - before) / (count // 2) * 1000)
    print(f"to register a service: {cpu[0]:.1f} ms, with {count:,} {cpu[1]:.1f} ms")
    paths = "agent/services", "agent/checks", "health/node/bench"
    for path in (*paths, "internal/ui/services", "internal/ui/nodes"):
        computed, _, took = agent.stall(lambda p=path: agent.get(f"/v1/{p}"))
        print(f"/v1/{path}: stall {computed:.0f} ms, took {took / 1000:.2f} s")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as home:
        agent = Ticking(home)
        try:
            bench_instances(agent)
            bench_slow_readers(agent)
            bench_keys(agent, int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
            bench_services(agent)
        finally:
            agent.stop()
