"""Measure how quickly pyconsul-template follows changes: ``make bench-tools``.

One Go or Jinja2 template lists every service of a ``-dev`` agent. At each rate, this
changes the port of one instance after another, and measures the time from sending the
registration until the file contains the port. The tool has default settings.

``--baseline`` adds earlier commits, taken from Git. Early versions need one connection
per lookup, so the agent's connection limit is raised for them. If ``CONSUL_NEW`` is
set or ``consul`` is on the PATH, the smallest size also runs against that Consul with a
raised limit. Nothing asserts a time.

If HAProxy is installed, the three ``haproxy_*.py`` benchmarks run first.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import haproxy_shared
import haproxy_traffic
import haproxy_updates
from harness import (
    BIN,
    BUILD,
    PYTHON,
    Agent,
    Http,
    agent,
    consul_program,
    cpu_s,
    quantile,
    rss_mb,
)

ROOT = Path(__file__).parents[2]
TEMPLATE = (
    "{{ range services }}backend {{ .Name }}\n{{ range service .Name }}"
    "server {{ .ID }} {{ .Address }}:{{ .Port }}\n{{ end }}{{ end }}"
)
JINJA_TEMPLATE = (
    "{% for s in services() %}backend {{ s.name }}\n{% for i in service(s.name) %}"
    "server {{ i.id }} {{ i.address }}:{{ i.port }}\n{% endfor %}{% endfor %}"
)
SECONDS_BY_RATE = {1: 7.0, 10: 4.0, 50: 3.0}
INSTANCES, NODES = 3, 100
RAISED_LIMIT = 12_000
TIMEOUT_S = 15.0
"""A change that takes longer is recorded with this latency."""
ONCE_ROUNDS = 5
_ports = count(10_000)


@dataclass
class Tool:
    """One version of pyconsul-template."""

    name: str
    source: Path
    directory: Path
    template: str = "all.ctmpl"

    @property
    def output(self) -> Path:
        return self.directory / "out"

    def start(self, server: Agent, *flags: str) -> subprocess.Popen[bytes]:
        self.output.unlink(missing_ok=True)
        packages = "client", "support", "tools/toolkit", "tools/template"
        roots = [self.source / package for package in packages]
        environment = dict(os.environ, PYTHONPATH=os.pathsep.join(map(str, roots)))
        # An installed tool has cached bytecode.
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        program = [PYTHON, "-c", "from pyconsul_template.cli import main; main()"]
        if BUILD and self.source == ROOT:
            program = [str(BIN / "pyconsul-template")]
        command = [
            *program,
            f"-consul-addr=127.0.0.1:{server.http_port}",
            f"-template={self.directory}/{self.template}:{self.output}",
        ]
        return subprocess.Popen([*command, *flags], env=environment)


def baseline(commit: str, directory: Path) -> Tool | None:
    """Extract the tool of an earlier commit, if the repository contains it."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", commit, "--", ":!tests", ":!docs"],
        capture_output=True,
    )
    if archive.returncode:
        print(f"Skipping {commit}: {archive.stderr.decode().strip()}", file=sys.stderr)
        return None
    source = directory / commit
    source.mkdir()
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    return Tool(commit, source, directory)


def instance(service: int, number: int, port: int) -> dict[str, object]:
    node = f"n{(service * INSTANCES + number) % NODES:03d}"
    name = f"svc{service:05d}"
    fields = {"ID": f"{name}-{number}", "Service": name, "Port": port}
    return {"Node": node, "Service": fields}


def seed(server: Agent, services: int) -> None:
    for number in range(NODES):
        node = {"Node": f"n{number:03d}", "Address": "127.0.0.9"}
        server.http("PUT", "/v1/catalog/register", node)
    operations = [
        {"Service": {"Verb": "set", **instance(service, number, 80)}}
        for service in range(services)
        for number in range(INSTANCES)
    ]
    for at in range(0, len(operations), 64):
        server.http("PUT", "/v1/txn", operations[at : at + 64])


@contextlib.contextmanager
def seeded_agent(
    directory: Path, services: int, limit: int | None, program: str = ""
) -> Generator[Agent]:
    config = directory / "agent.json"
    limits = {} if limit is None else {"http_max_conns_per_client": limit}
    config.write_text(json.dumps({"limits": limits}))
    options = {"program": Path(program)} if program else {}
    with agent(f"-config-file={config}", pin=False, **options) as server:
        seed(server, services)
        yield server


def connections(pid: int, port: int) -> int:
    """Return the number of TCP connections from a process to a local port."""
    sockets = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            sockets.add(str(link.readlink()))
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    return sum(
        row[2].endswith(f":{port:04X}") and f"socket:[{row[9]}]" in sockets
        for row in rows[1:]
    )


def wait_until_idle(process: subprocess.Popen[bytes], output: Path) -> None:
    """Wait until the tool has rendered the file and started its blocking queries."""
    deadline, used = time.monotonic() + 120, -1.0
    while not output.exists() or cpu_s(process.pid) - used > 0.1:
        if time.monotonic() > deadline or process.poll() is not None:
            raise RuntimeError("the tool did not settle")
        used = cpu_s(process.pid)
        time.sleep(1.0)


def latencies_ms(
    server: Agent, output: Path, chosen: list[int], rate: int
) -> list[float]:
    """Change the chosen services at a fixed rate, and return each change's latency."""
    sent: dict[bytes, float] = {}
    found: list[float] = []

    def change_all() -> None:
        http, started = Http(server.http_port), time.perf_counter()
        for step, service in enumerate(chosen):
            time.sleep(max(started + step / rate - time.perf_counter(), 0))
            port = next(_ports)
            sent[b"-0 127.0.0.9:%d\n" % port] = time.perf_counter()
            body = {**instance(service, 0, port), "SkipNodeUpdate": True}
            http("PUT", "/v1/catalog/register", {**body, "Address": "127.0.0.9"})

    with ThreadPoolExecutor(1) as pool:
        writer, version = pool.submit(change_all), None
        deadline = time.perf_counter() + len(chosen) / rate + TIMEOUT_S
        while len(found) < len(chosen) and time.perf_counter() < deadline:
            status = output.stat()
            if version == (status.st_ino, status.st_mtime_ns):
                time.sleep(0.001)
                continue
            version = status.st_ino, status.st_mtime_ns
            text, now = output.read_bytes(), time.perf_counter()
            found += [now - sent.pop(line) for line in list(sent) if line in text]
        writer.result()
    found += [TIMEOUT_S] * (len(chosen) - len(found))
    return [seconds * 1000 for seconds in found]


def follow(tool: Tool, server: Agent, label: str, services: int, scale: float) -> None:
    """Print one row of the table."""
    process = tool.start(server)
    try:
        wait_until_idle(process, tool.output)
        cells = [label, f"{services:,}", tool.name]
        for rate, seconds in SECONDS_BY_RATE.items():
            changes = min(max(round(rate * seconds * scale), 1), services)
            chosen = random.Random(rate).sample(range(services), changes)
            found = latencies_ms(server, tool.output, chosen, rate)
            cells.append(
                f"{statistics.median(found):.0f} / {quantile(found, 0.99):.0f}"
            )
        cells.append(f"{connections(process.pid, server.http_port):,}")
        cells.append(f"{rss_mb(process.pid):.0f} MiB")
        cells.append(f"{cpu_s(process.pid):.2f} s")
        print(f"| {' | '.join(cells)} |", flush=True)
    finally:
        process.kill()
        process.wait()


def once(tools: list[Tool], server: Agent) -> str:
    """Time ``-once`` with each tool in alternation, after one warm-up round."""
    walls: dict[str, list[float]] = {tool.name: [] for tool in tools}
    cpus: dict[str, list[float]] = {tool.name: [] for tool in tools}
    for _ in range(1 + ONCE_ROUNDS):
        for tool in tools:
            started, before = time.perf_counter(), sum(os.times()[2:4])
            if tool.start(server, "-once").wait():
                raise RuntimeError(f"-once failed with {tool.name}")
            walls[tool.name].append(time.perf_counter() - started)
            cpus[tool.name].append(sum(os.times()[2:4]) - before)
    return ", ".join(
        f"{name} {statistics.median(walls[name][1:]):.2f} s"
        f" (CPU {statistics.median(cpus[name][1:]):.2f} s)"
        for name in walls
    )


def follow_haproxy(sizes: list[int], limit: int, scale: float) -> None:
    """Print the table of times up to the running HAProxy."""
    changes = max(round(20 * scale), 1)
    print(f"Registration to HAProxy in ms, for {changes} new instances.\n")
    print("| Services | Update | Median | Maximum | Reloads | Tool's CPU per change |")
    print("|--:|---|--:|--:|--:|--:|", flush=True)
    for size in sizes:
        with (
            tempfile.TemporaryDirectory() as name,
            seeded_agent(Path(name), size, limit) as server,
        ):
            haproxy_updates.print_rows(server, size, changes, _ports)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lookups", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--baseline", nargs="*", default=[], metavar="COMMIT")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies durations")
    parser.add_argument("--consul", default=consul_program(), help="'' skips it")
    parts = ["haproxy", "shared", "traffic", "file"]
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    arguments = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = 20_000 if hard == resource.RLIM_INFINITY else min(hard, 20_000)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    raised, smallest = min(RAISED_LIMIT, files - 100), min(arguments.lookups)
    if not haproxy_updates.HAPROXY:
        print("Skipping HAProxy, which is not installed.", file=sys.stderr)
    elif "haproxy" in arguments.only:
        follow_haproxy(arguments.lookups, raised, arguments.scale)
    if haproxy_updates.HAPROXY and "shared" in arguments.only:
        with (
            tempfile.TemporaryDirectory() as name,
            seeded_agent(Path(name), 0, raised) as server,
        ):
            changes = max(round(20 * arguments.scale), 1)
            haproxy_shared.print_rows(server, smallest, changes, _ports)
    if haproxy_updates.HAPROXY and "traffic" in arguments.only:
        print(f"\n{haproxy_traffic.measure(round(1000 * arguments.scale))}\n")
    if "file" not in arguments.only:
        return
    print("Change to file in ms, median / p99, at each rate of changes.\n")
    print("| Agent | Lookups | Tool | 1/s | 10/s | 50/s | Connections | Memory | CPU |")
    print("|---|--:|---|--:|--:|--:|--:|--:|--:|", flush=True)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "all.ctmpl").write_text(TEMPLATE)
        (directory / "all.j2").write_text(JINJA_TEMPLATE)
        current = Tool("Go", ROOT, directory)
        jinja = Tool("Jinja2", ROOT, directory, "all.j2")
        found = (baseline(commit, directory) for commit in arguments.baseline)
        earlier = [tool for tool in found if tool is not None]
        summary = ""
        for size in arguments.lookups:
            with seeded_agent(directory, size, None) as server:
                if size == smallest:
                    summary = once([current, jinja, *earlier], server)
                for tool in (current, jinja):
                    follow(tool, server, "pyconsul", size, arguments.scale)
            for tool in earlier:
                with seeded_agent(directory, size, raised) as server:
                    follow(
                        tool, server, "pyconsul, raised limit", size, arguments.scale
                    )
        for tool in [current, *earlier] if arguments.consul else []:
            with seeded_agent(directory, smallest, raised, arguments.consul) as server:
                follow(tool, server, "Consul, raised limit", smallest, arguments.scale)
        print(f"\n-once with {smallest:,} lookups: {summary}")


if __name__ == "__main__":
    main()
