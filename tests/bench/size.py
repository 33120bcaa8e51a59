"""Measures a server with the usual state and with ten times as much, beside Consul.

    make bench-size
    make bench-size ARGS='--scales 10 --against OTHER/.venv/bin/pyconsul'

pyconsul first builds each state of ``sized_state.py``, and saves a snapshot. Each
program then runs one durable server with ACLs, which restores that snapshot while a
client writes 20 times a second. The server is killed and restarted, and its memory is
read once it is idle. It then has each watcher in turn, and finally saves a snapshot.

A change registers an instance on a node without a watcher, or else makes one instance's
check fail or recover. Its cost is all CPU time of the server, divided by the number of
changes, of which there are up to ten a second. It therefore includes the write itself
and the server's background work, which the row without a watcher shows. Only the write
outage is elapsed time, so a busy machine has little effect on the other rows.

``--keep DIR`` reuses the snapshots in later runs with the same ``BENCH_ROOT_TOKEN``.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import itertools
import os
import selectors
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import sized_state
from harness import BIN, parse_with_programs, rss_mb, wait_until
from secured_cluster import (
    ROOT_TOKEN,
    SecuredAgent,
    certificates,
    cpu_s,
    exit_on_sigterm,
    put,
)
from sized_state import NODES, node_name, node_token

from pyconsul_support.platform.host import raise_open_files_limit

PYCONSUL = str(BIN / "pyconsul")
PORT_GROUP = 70
PATIENCE_S = 900
PACE_S = 0.1
WINDOW_S = 10
"""The period of most of a server's background work."""
_serial = itertools.count(1)


class Watchers:
    """Clients that repeat blocking queries, each on its own connection."""

    def __init__(
        self, server: SecuredAgent, queries: Iterable[tuple[str, str]] = ()
    ) -> None:
        """Start the queries, which are pairs of a path and a token."""
        self.responses = 0
        self._selector = selectors.DefaultSelector()
        for path, token in queries:
            link = http.client.HTTPConnection(server.address, server.http_port, 120)
            link.request("GET", path, headers={"X-Consul-Token": token})
            self._repeat(link, path, token)
            self._selector.register(
                link.sock, selectors.EVENT_READ, (link, path, token)
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for key in [*self._selector.get_map().values()]:
            key.data[0].close()
        self._selector.close()

    def run(self, seconds: float) -> None:
        """Read the responses of a period, and send the next queries."""
        deadline = time.monotonic() + seconds
        while (left_s := deadline - time.monotonic()) > 0:
            for key, _ in self._selector.select(left_s):
                self.responses += 1
                self._repeat(*key.data)

    def _repeat(self, link: http.client.HTTPConnection, path: str, token: str) -> None:
        response = link.getresponse()
        content = response.read()
        assert response.status in (200, 304), (path, response.status, content[:200])
        # A page of the web UI has its index in the ETag header.
        index = response.getheader("X-Consul-Index") or response.getheader("ETag", "")
        target = path + "?index=" + index.strip('"')
        link.request("GET", target, headers={"X-Consul-Token": token})


def register_instance(server: SecuredAgent, node: str) -> None:
    service = {"Service": "job", "Port": next(_serial)}
    body = {"Node": node, "SkipNodeUpdate": True, "Service": service}
    server.request(*put("/v1/catalog/register", body))


def set_check(
    server: SecuredAgent, node: str, check: dict[str, str], status: str
) -> None:
    body = {"Node": node, "SkipNodeUpdate": True, "Check": check | {"Status": status}}
    server.request(*put("/v1/catalog/register", body))


def flap_check(server: SecuredAgent, scale: int) -> Callable[[], None]:
    """Return a function that changes the status of one instance's check."""
    node, check = node_name(0), sized_state.instance_check(scale)
    set_check(server, node, check, "passing")
    statuses = itertools.cycle(("critical", "passing"))
    # With a new output, a watcher that skips some changes still sees a difference.
    return lambda: set_check(
        server, node, check | {"Output": str(next(_serial))}, next(statuses)
    )


def wait_until_idle(server: SecuredAgent, watchers: Watchers) -> None:
    """Wait until earlier work has ended, such as a garbage collection."""
    for _ in range(60):
        before = cpu_s(server.pid)
        watchers.run(0.5)
        if cpu_s(server.pid) - before < 0.025:
            return


def change_ms(
    server: SecuredAgent,
    watchers: Watchers,
    change: Callable[[], None],
    responses: int = 0,
) -> float:
    """Return the milliseconds of CPU time that the server needs for each change.

    The changes continue until the watchers have had this number of responses, because
    an expensive page is refreshed rarely.
    """
    wait_until_idle(server, watchers)
    before, began, changes = cpu_s(server.pid), time.monotonic(), 0
    responses += watchers.responses
    while time.monotonic() < began + WINDOW_S or watchers.responses < responses:
        assert time.monotonic() < began + 150, "a watcher does not follow the changes"
        change()
        changes += 1
        watchers.run(PACE_S)
    return (cpu_s(server.pid) - before) / changes * 1000


def without_watcher(server: SecuredAgent, scale: int) -> float:
    with Watchers(server) as watchers:
        return change_ms(server, watchers, flap_check(server, scale))


def with_node_watchers(server: SecuredAgent, scale: int) -> float:
    queries = [
        (f"/v1/catalog/node/{node_name(number)}", node_token(number))
        for number in range(1, NODES * scale)
    ]
    with Watchers(server, queries) as watchers:
        cost = change_ms(
            server, watchers, lambda: register_instance(server, node_name(0))
        )
        earlier = watchers.responses
        register_instance(server, node_name(1))
        wait_until(
            lambda: watchers.run(PACE_S) or watchers.responses > earlier,
            "the watcher of a changed node was not woken",
            60,
            pause=0,
        )
        return cost


def with_query(server: SecuredAgent, scale: int, path: str) -> float:
    change = flap_check(server, scale)
    with Watchers(server, [(path, ROOT_TOKEN)]) as watchers:
        return change_ms(server, watchers, change, responses=2)


def with_critical_watcher(server: SecuredAgent, scale: int) -> float:
    return with_query(server, scale, "/v1/health/state/critical")


def with_overview(server: SecuredAgent, scale: int) -> float | None:
    if "pyconsul" not in Path(server.program).name:
        return None  # Consul's UI is another program, which runs in the browser.
    return with_query(server, scale, "/ui/dc1/overview")


def with_alerts(server: SecuredAgent, scale: int) -> float:
    alerts, failing = server.directory / "alerts", node_name(2)
    state = f"-state-dir={server.directory / 'alert-state'}"
    command = [PYCONSUL, "watch", "alerts", "-for=1s", state, "tee", "-a", str(alerts)]
    environment = os.environ | {
        "CONSUL_HTTP_ADDR": f"{server.address}:{server.http_port}",
        "CONSUL_HTTP_TOKEN": ROOT_TOKEN,
    }
    change, host = flap_check(server, scale), {"CheckID": "host", "Name": "Host"}
    set_check(server, failing, host, "critical")
    with (
        (server.directory / "alerts.log").open("wb") as log,
        subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process,
        Watchers(server) as watchers,
    ):
        try:
            wait_until(
                lambda: alerts.exists() and failing in alerts.read_text(),
                "watch alerts did not report a failing node",
                120,
                pause=0.1,
                process=process,
            )
            return change_ms(server, watchers, change)
        finally:
            process.terminate()
            set_check(server, failing, host, "passing")


WATCHERS: dict[str, Callable[[SecuredAgent, int], float | None]] = {
    "A change without a watcher": without_watcher,
    "A change while each host watches its node": with_node_watchers,
    "A change with a watcher of critical checks": with_critical_watcher,
    "A change with `watch alerts`": with_alerts,
    "A change with an open overview page": with_overview,
}


def restore(server: SecuredAgent, snapshot: Path) -> float:
    """Restore a snapshot, and return the longest time without a successful write."""
    longest_s, written_at = 0.0, time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        archive = snapshot.read_bytes()
        done = pool.submit(server.request, "PUT", "/v1/snapshot", archive, PATIENCE_S)
        deadline, is_last = written_at + PATIENCE_S, False
        while not is_last and time.monotonic() < deadline:
            time.sleep(0.05)
            with contextlib.suppress(OSError, http.client.HTTPException):
                was_done = done.done()
                value = b"%d" % next(_serial)
                server.request("PUT", "/v1/kv/bench/write", value, PATIENCE_S)
                longest_s = max(longest_s, time.monotonic() - written_at)
                written_at, is_last = time.monotonic(), was_done
        done.result()
    return longest_s


def measure(
    server: SecuredAgent, snapshot: Path, scale: int
) -> Iterator[tuple[str, str]]:
    """Yield the name and the figure of each row."""
    before = cpu_s(server.pid)
    outage_s = restore(server, snapshot)
    yield "Restore", f"{cpu_s(server.pid) - before:.1f} s"
    yield "Write outage during the restore", f"{outage_s:.1f} s"
    server.kill()
    server.start(wait=False).wait_until_ready(PATIENCE_S)
    yield "Restart", f"{cpu_s(server.pid):.1f} s"
    with Watchers(server) as nobody:
        wait_until_idle(server, nobody)
    yield "Memory after the restart", f"{rss_mb(server.pid):,.0f} MiB"
    for name, cost_ms in WATCHERS.items():
        cost = cost_ms(server, scale)
        yield name, "Not measured" if cost is None else f"{cost:,.1f} ms"
    before = cpu_s(server.pid)
    server.request("GET", "/v1/snapshot", None, PATIENCE_S)
    yield "Snapshot", f"{cpu_s(server.pid) - before:.1f} s"


def new_server(program: str, tls: Path) -> SecuredAgent:
    settings: dict[str, Any] = {"ui_config": {"enabled": True}}
    return SecuredAgent(program, PORT_GROUP, tls, settings=settings)


def build_snapshot(directory: Path, scale: int, tls: Path) -> Path:
    """Return the snapshot of a state, and create it if it does not exist."""
    path = directory / f"scale-{scale}-{ROOT_TOKEN[:8]}.snap"
    if not path.exists():
        with new_server(PYCONSUL, tls) as server:
            sized_state.fill(server.start(), scale)
            path.write_bytes(server.request("GET", "/v1/snapshot", None, PATIENCE_S))
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--scales", type=int, nargs="+", default=[1, 10])
    parser.add_argument("--keep", type=Path, help="the directory of the snapshots")
    parser.add_argument(
        "--only-others", action="store_true", help="do not measure this pyconsul"
    )
    arguments = parse_with_programs(parser)
    exit_on_sigterm()
    raise_open_files_limit()
    programs = [PYCONSUL] * (not arguments.only_others) + arguments.against
    columns = [*itertools.product(programs, arguments.scales)]
    rows: dict[str, list[str]] = {}
    with certificates() as tls, tempfile.TemporaryDirectory() as temporary:
        directory = arguments.keep or Path(temporary)
        directory.mkdir(parents=True, exist_ok=True)
        for program, scale in columns:
            snapshot = build_snapshot(directory, scale, tls)
            with new_server(program, tls) as server:
                for name, figure in measure(server.start(), snapshot, scale):
                    print(f"{program} x{scale}: {name}: {figure}", file=sys.stderr)
                    rows.setdefault(name, []).append(figure)
    titles = [f"{Path(program).name} x{scale}" for program, scale in columns]
    print("| Measurement |", " | ".join(titles), "|")
    print("|---|" + "--:|" * len(columns))
    for name, figures in rows.items():
        print(f"| {name} |", " | ".join(figures), "|")


if __name__ == "__main__":
    main()
