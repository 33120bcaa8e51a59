"""The dataset and the load generators of ``production.py``.

Requests carry the headers that Go's API client sends: a token and
``Accept-Encoding: gzip``. Keys and services are chosen at random.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import random
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from harness import pinned
from secured_cluster import ROOT_TOKEN, Request, SecuredAgent, put, secret

KEYS, SERVICES, INSTANCES, NODES, TOKENS = 10_000, 1_000, 5, 500, 1_000
CONCURRENCY = 32
CHANGES_PER_S = 100


def instance(number: int, status: str = "passing") -> dict[str, Any]:
    """Return the registration of one service instance and its check."""
    node, service = number % NODES, f"svc-{number // INSTANCES}"
    return {
        "Node": f"node-{node}",
        "Address": f"127.2.{node // 250}.{node % 250 + 1}",
        "NodeMeta": {"zone": f"z{node % 3}"},
        "Service": {
            "ID": f"{service}-{number}",
            "Service": service,
            "Tags": ["http", f"v{number % 2}"],
            "Meta": {"version": f"1.{number % 2}"},
            "Port": 8000 + number,
        },
        "Check": {
            "CheckID": f"service:{service}-{number}",
            "Name": "alive",
            "Status": status,
            "Output": "HTTP GET /health: 200 OK",
            "ServiceID": f"{service}-{number}",
        },
    }


class Cluster:
    """A server with the dataset, and a client agent."""

    def __init__(
        self, stack: contextlib.ExitStack, program: str, number: int, tls: Path
    ) -> None:
        server = stack.enter_context(SecuredAgent(program, number, tls)).start()
        server.create_tokens(TOKENS)
        value = base64.b64encode(b"v" * 64).decode()
        sets = [
            {"KV": {"Verb": "set", "Key": f"app/{key}", "Value": value}}
            for key in range(KEYS)
        ]
        server.load([put("/v1/txn", sets[i : i + 50]) for i in range(0, KEYS, 50)])
        instances = map(instance, range(SERVICES * INSTANCES))
        server.load([put("/v1/catalog/register", one) for one in instances])
        client = SecuredAgent(
            program,
            number + 1,
            tls,
            address=f"127.0.26.{number + 1}",
            server=False,
            join=server.lan_address,
        )
        self.server, self.client = server, stack.enter_context(client).start()
        self.load_file = server.directory / "load"


class Completed(NamedTuple):
    operations: int
    seconds: float


Load = Callable[[Cluster, int], Completed]
"""Runs against a cluster for the given number of seconds."""


def _run(seconds: int, *command: object) -> str:
    words = [str(word) for word in command]
    return subprocess.run(
        words, capture_output=True, text=True, check=True, timeout=seconds + 60
    ).stdout


def _number(pattern: str, output: str) -> float:
    found = re.search(pattern, output)
    assert found is not None, output
    return float(found[1])


def wrk(
    path: str,
    method: str = "GET",
    body: str = "nil",
    *,
    token: str = "0",
    connections: int = CONCURRENCY,
    tls: bool = False,
    at_server: bool = False,
) -> Load:
    """Return an HTTP/1.1 load.

    ``path``, ``body`` and ``token`` (the token's number) are Lua expressions. In them,
    ``R(count)`` is a random number below ``count``, and ``n`` counts the requests.
    """

    def load(cluster: Cluster, seconds: int) -> Completed:
        agent = cluster.server if at_server else cluster.client
        # Unlike a Go client, ``wrk.format`` orders the headers differently in each
        # process. The response cache, whose key is the request's bytes, would miss.
        cluster.load_file.write_text(f"""
            math.randomseed({random.randrange(1 << 30)})
            local n = {random.randrange(1 << 30)}
            local function R(count) return math.random(0, count - 1) end
            request = function()
                n = n + 1
                local token = string.format("%08x{ROOT_TOKEN[8:]}", {token})
                local body = {body}
                return "{method} " .. {path} .. " HTTP/1.1\\r\\n"
                    .. "Host: " .. wrk.headers.Host .. "\\r\\n"
                    .. "User-Agent: Go-http-client/1.1\\r\\n"
                    .. (body and "Content-Length: " .. #body .. "\\r\\n" or "")
                    .. "X-Consul-Token: " .. token .. "\\r\\n"
                    .. "Accept-Encoding: gzip\\r\\n\\r\\n" .. (body or "")
            end""")
        scheme, port = ("https", agent.https_port) if tls else ("http", agent.http_port)
        output = _run(
            seconds, "wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout",
            "20s", "-s", cluster.load_file, f"{scheme}://{agent.address}:{port}/",
        )  # fmt: skip
        if failures := re.search(r"Non-2xx.*|Socket errors.*", output):
            raise SystemExit(f"{agent.program} {path}: {failures[0]}")
        count = int(_number(r"(\d+) requests in", output))
        rate = _number(r"Requests/sec:\s+([\d.]+)", output)
        return Completed(count, count / rate if rate else seconds)

    return load


def h2load(
    path: str, count: int, *, streams: int = CONCURRENCY, at_server: bool = False
) -> Load:
    """Return an HTTP/2 load on one connection, as a Go program uses.

    ``path`` is formatted with each number below ``count``, in random order.
    """

    def load(cluster: Cluster, seconds: int) -> Completed:
        agent = cluster.server if at_server else cluster.client
        origin = f"https://{agent.address}:{agent.https_port}"
        numbers = random.sample(range(count), count)
        cluster.load_file.write_text(
            "".join(f"{origin}{path.format(number)}\n" for number in numbers)
        )
        output = _run(
            seconds, "h2load", "-c1", f"-m{streams}", f"-D{seconds}", "-N10",
            "-i", cluster.load_file, "-H", f"x-consul-token: {secret(0)}",
            "-H", "accept-encoding: gzip",
        )  # fmt: skip
        if " 0 3xx, 0 4xx, 0 5xx" not in output or "protocol: h2" not in output:
            raise SystemExit(f"{agent.program} {path}: {output[-600:]}")
        return Completed(int(_number(r"status codes: (\d+) 2xx", output)), seconds)

    return load


def dns(cluster: Cluster, seconds: int, *, once: bool = False) -> Completed:
    """Query the A records of all services, repeatedly or ``once``."""
    numbers = random.sample(range(SERVICES), SERVICES)
    cluster.load_file.write_text(
        "".join(f"svc-{n}.service.consul A\n" for n in numbers)
    )
    agent = cluster.client
    output = _run(
        seconds, "dnsperf", "-s", agent.address, "-p", agent.dns_port,
        "-d", cluster.load_file, "-T1", f"-q{CONCURRENCY}", "-l", seconds,
        *(["-n1"] if once else []),
    )  # fmt: skip
    if not re.search(r"NOERROR \d+ \(100", output):
        raise SystemExit(f"{agent.program} DNS: {output[-600:]}")
    return Completed(
        int(_number(r"Queries completed:\s+(\d+)", output)),
        _number(r"Run time \(s\):\s+([\d.]+)", output),
    )


def locks(cluster: Cluster, seconds: int) -> Completed:
    """Create a session, acquire and release a key, and destroy the session."""
    agent = cluster.client

    async def worker(number: int, deadline: float) -> int:
        reader, writer = await asyncio.open_connection(agent.address, agent.http_port)

        async def request(path: str, body: str = "") -> bytes:
            writer.write(
                f"PUT {path} HTTP/1.1\r\nHost: x\r\nX-Consul-Token: {secret(0)}\r\n"
                f"Content-Length: {len(body)}\r\n\r\n{body}".encode()
            )
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            size = int(_number(r"(?i)content-length: (\d+)", head))
            content = await reader.readexactly(size)
            if head[9:12] != "200" or content.startswith(b"false"):
                raise OSError(f"{agent.program} {path}: {head[:40]} {content[:200]!r}")
            return content

        count = 0
        while time.monotonic() < deadline:
            created = await request("/v1/session/create", '{"TTL":"30s"}')
            session = json.loads(created)["ID"]
            await request(f"/v1/kv/app/lock/{number}?acquire={session}", "holder")
            await request(f"/v1/kv/app/lock/{number}?release={session}", "holder")
            await request(f"/v1/session/destroy/{session}")
            count += 1
        writer.close()
        return count

    async def run_workers() -> Completed:
        started = time.monotonic()
        async with asyncio.timeout(seconds + 60):
            workers = (worker(n, started + seconds) for n in range(CONCURRENCY))
            counts = await asyncio.gather(*workers)
        return Completed(sum(counts), time.monotonic() - started)

    return asyncio.run(run_workers())


def with_busy_neighbours(load: Load) -> Load:
    """Return the same load while another process keeps each core busy."""

    def combined(cluster: Cluster, seconds: int) -> Completed:
        # The timeout ends a neighbour even if the benchmark is killed.
        spin = ["timeout", str(seconds + 60), "sh", "-c", "while :; do :; done"]
        with contextlib.ExitStack() as stack:
            for core in os.sched_getaffinity(0):
                process = stack.enter_context(subprocess.Popen(pinned(str(core), spin)))
                stack.callback(process.terminate)
            return load(cluster, seconds)

    return combined


def with_churn(load: Load) -> Load:
    """Return the same load while random checks change at the server."""

    def combined(cluster: Cluster, seconds: int) -> Completed:
        stop = threading.Event()

        def changes() -> Iterator[Request]:
            started = time.monotonic()
            for count in range(CHANGES_PER_S * (seconds + 5)):
                due = started + count / CHANGES_PER_S
                if stop.wait(max(due - time.monotonic(), 0)):
                    return
                status = random.choice(("passing", "passing", "warning"))
                changed = instance(random.randrange(SERVICES * INSTANCES), status)
                changed |= {"NodeMeta": None, "SkipNodeUpdate": True}
                yield put("/v1/catalog/register", changed)

        with ThreadPoolExecutor(1) as pool:
            churn = pool.submit(cluster.server.request_each, changes())
            try:
                return load(cluster, seconds)
            finally:
                stop.set()
                churn.result()

    return combined
