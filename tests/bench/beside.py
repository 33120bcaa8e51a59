"""Compares durable writes with etcd, or all rows with another Consul or pyconsul.

    make bench ARGS=writes
    python tests/bench/beside.py consul [ROUNDS]
    python tests/bench/beside.py OTHER/.venv/bin/pyconsul [ROUNDS] --together

By default, the servers can use all cores and are measured alternately. Each round
reverses the order. A ratio is the median of the rounds' ratios.

On a shared machine, two identical programs can differ by 10 % in such a run. With
``--together``, both servers share one core and are loaded at the same time, so changes
of the machine's speed affect both equally. Use it to compare two pyconsul versions.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import os
import re
import resource
import selectors
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import (
    BIN,
    LOAD_CORE,
    Agent,
    agent,
    dnsperf,
    free_ports,
    quantile,
    wait_for,
)
from run import (
    RANDOM_GET,
    index_of,
    many_connections,
    park,
    put_keys,
    register,
    say,
    seed_catalog,
)

KEYS = 1000
SECONDS = 1
# Each key alternates between two values, because pyconsul skips an unchanged one.
_VALUES = b"v" * 64, b"w" * 64


def _script(method: str, requests: list[tuple[str, str]]) -> str:
    """Return a wrk script that cycles through requests, each a path and a body.

    The requests are built once, so that the load costs the same for all programs.
    """
    made = ",".join(
        f"wrk.format({method!r}, {path!r}, nil, {body!r})" for path, body in requests
    )
    return f"""
        local made, at = nil, 0
        function init() made = {{{made}}} end
        function request() at = (at * 421 + 17) % #made return made[at + 1] end
    """


def _etcd_body(key: bytes, value: bytes) -> str:
    encoded = (base64.b64encode(part).decode() for part in (key, value))
    return '{{"key":"{}","value":"{}"}}'.format(*encoded)


_WRITES = [(b"put/%d" % number, value) for value in _VALUES for number in range(KEYS)]
PUT = _script("PUT", [(f"/v1/kv/{k.decode()}", v.decode()) for k, v in _WRITES])
ETCD_PUT = _script("POST", [("/v3/kv/put", _etcd_body(*write)) for write in _WRITES])

Load = Callable[[], tuple[float, float, int]]
"""Measures once: the rate, the 99th percentile in ms (or 0), the requests."""


def cpu_s(pid: int) -> float:
    """Seconds that a process's threads ran; the usual figure only counts ticks."""
    tasks = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9


def load(port: int, path: str, connections: int, script: str) -> Load:
    """Return what sends HTTP requests for some seconds."""

    def run() -> tuple[float, float, int]:
        with tempfile.NamedTemporaryFile("w", suffix=".lua") as file:
            file.write(script)
            file.flush()
            command = [
                "wrk", "-t1", f"-c{connections}", f"-d{SECONDS}s", "--latency",
                f"http://127.0.0.1:{port}{path}",
            ]  # fmt: skip
            if script:
                command += ["-s", file.name]
            text = subprocess.run(
                command, capture_output=True, text=True, check=True
            ).stdout
        if "Non-2xx" in text or "Socket errors" in text:
            raise RuntimeError(text)
        rate = re.search(r"Requests/sec:\s+([\d.]+)", text)
        late = re.search(r"99%\s+([\d.]+)(us|ms|s)", text)
        count = re.search(r"(\d+) requests in", text)
        if rate is None or late is None or count is None:
            raise RuntimeError(text)
        unit = {"us": 0.001, "ms": 1.0, "s": 1000.0}[late[2]]
        return float(rate[1]), float(late[1]) * unit, int(count[1])

    return run


def questions(port: int, rtype: str) -> Load:
    """Return what asks by DNS for some seconds."""

    def run() -> tuple[float, float, int]:
        rate = dnsperf(port, "web3.service.consul", rtype, SECONDS)
        return rate, 0.0, int(rate * SECONDS)

    return run


def woken(run: Agent, count: int) -> Load:
    """Return what has many wait for one key, and changes it.

    The rate is that of the answers; CPU is for asking and waking.
    """
    put_keys(run.http, ["one"])
    selector = selectors.DefaultSelector()
    waiting = [
        socket.create_connection(("127.0.0.1", run.http_port)) for _ in range(count)
    ]
    for sock in waiting:
        selector.register(sock, selectors.EVENT_READ)

    def once() -> tuple[float, float, int]:
        now = index_of(run.http, "one")
        for sock in waiting:
            park(sock, "one", now)
        time.sleep(1)
        delays: list[float] = []
        started = time.perf_counter()
        run.http("PUT", "/v1/kv/one", f"{now}")
        while len(delays) < count:
            for event, _ in selector.select(10):
                event.fileobj.recv(65536)  # type: ignore[union-attr]
                delays.append((time.perf_counter() - started) * 1000)
        return count / delays[-1] * 1000, quantile(delays, 0.99), count

    return once


def in_turns(
    name: str,
    pids: Sequence[int],
    loads: Sequence[Load],
    rounds: int,
    together: bool = False,
) -> None:
    """Print a row: rate, 99 % and CPU of each, then ratios to the last."""
    found: list[list[tuple[float, float, float]]] = [[] for _ in loads]
    order = list(range(len(loads)))

    def measure(at: int) -> None:
        before = cpu_s(pids[at])
        rate, late, count = loads[at]()
        cost = (cpu_s(pids[at]) - before) / count * 1e6
        found[at].append((rate, late, cost))

    for _ in range(rounds):
        with ThreadPoolExecutor(len(loads) if together else 1) as pool:
            list(pool.map(measure, order))
        order.reverse()
    shown: list[str] = []
    middle = [
        [statistics.median(column) for column in zip(*one, strict=True)]
        for one in found
    ]
    for rate, late, cost in middle:
        shown.append(f"{rate:,.0f}/s, {late:.1f} ms, {cost:.0f} us")
    # The machine's speed drifts, so compare each round with its neighbor.
    pairs = list(zip(found[0], found[-1], strict=True))
    rate, cost = (
        statistics.median(ours[at] / theirs[at] for ours, theirs in pairs)
        for at in (0, 2)
    )
    say(f"| {name} | {' | '.join(shown)} | {rate:.2f} | {cost:.2f} |")


@contextlib.contextmanager
def etcd(folder: str) -> Generator[tuple[int, int]]:
    """Run one etcd; yields its process id and port."""
    client, peer = free_ports(2)
    urls = [f"http://127.0.0.1:{port}" for port in (client, peer)]
    command = [
        "etcd", "--data-dir", folder, "--initial-cluster", f"default={urls[1]}",
        "--listen-client-urls", urls[0], "--advertise-client-urls", urls[0],
        "--listen-peer-urls", urls[1], "--initial-advertise-peer-urls", urls[1],
    ]  # fmt: skip
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
        try:
            wait_for(client, "/version")
            yield process.pid, client
        finally:
            process.terminate()
            process.wait()


def bench_writes(rounds: int = 15) -> None:
    """Durable writes, ours and etcd's (by its HTTP gateway), in turns."""
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        ours, theirs = (enter(tempfile.TemporaryDirectory()) for _ in range(2))
        settings = enter(many_connections())
        run = enter(agent(f"-config-file={settings}", data_dir=ours, pin=False))
        pid, port = enter(etcd(theirs))
        pids = [run.process.pid, pid]
        say("| connections | pyconsul | etcd | rate, times | CPU, times |")
        say("|---|---|---|---|---|")
        for connections in (1, 16, 64, 256):
            loads = [
                load(run.http_port, "/", connections, PUT),
                load(port, "/", connections, ETCD_PUT),
            ]
            in_turns(str(connections), pids, loads, rounds)


def main() -> int:
    """Measure this pyconsul and another program with the same flags."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("program")
    parser.add_argument("rounds", nargs="?", type=int, default=15)
    parser.add_argument("--together", action="store_true")
    arguments = parser.parse_args()
    found = shutil.which(arguments.program)
    if found is None:
        raise SystemExit(f"{arguments.program}: not a program")
    other, rounds, together = Path(found), arguments.rounds, arguments.together
    if together:
        os.sched_setaffinity(0, {int(LOAD_CORE)})
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        settings = enter(many_connections())
        runs: list[Agent] = []
        for program in (BIN / "pyconsul", other):
            folder = enter(tempfile.TemporaryDirectory())
            run = enter(
                agent(
                    f"-config-file={settings}",
                    data_dir=folder,
                    pin=together,
                    program=program,
                )
            )
            seed_catalog(run)
            for i in range(3):
                register(run, f"m{i}", f"10.4.{i}.1", "web3", i)
            run.http("PUT", "/v1/kv/bench/key", "v" * 32)
            put_keys(run.http, [f"many/{i}" for i in range(10000)])
            runs.append(run)
        pids = [run.process.pid for run in runs]
        say("| what | this | other | rate, times | CPU, times |\n|---|---|---|---|---|")
        for name, path, connections, script in (
            ("durable PUT, 1", "/", 1, PUT),
            ("durable PUT, 64", "/", 64, PUT),
            ("durable PUT, 256", "/", 256, PUT),
            ("KV GET, hot", "/v1/kv/bench/key", 64, ""),
            ("KV GET, random of 10,000", "/", 64, RANDOM_GET),
            ("health, 100 instances", "/v1/health/service/web100", 64, ""),
            ("catalog/services, 1,000", "/v1/catalog/services", 64, ""),
            ("list of 1,000 keys", "/v1/kv/list/?recurse", 64, ""),
        ):
            loads = [load(run.http_port, path, connections, script) for run in runs]
            in_turns(name, pids, loads, rounds, together)
        for rtype in ("A", "SRV") if shutil.which("dnsperf") else ():
            loads = [questions(run.dns_port, rtype) for run in runs]
            in_turns(f"DNS {rtype}", pids, loads, rounds, together)
        count = min(10_000, (hard - 1000) // 2)
        waves = [woken(run, count) for run in runs]
        in_turns(f"a change that {count:,} wait for", pids, waves, rounds)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
