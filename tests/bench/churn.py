"""A soak test that looks for leaks in a server and a client agent under churn.

    python tests/bench/churn.py [--seconds 3600] [--report-seconds 300] [--rate 4]

Both agents are real processes with ACLs enabled. Each round creates a token, a service,
an external node, a session with a lock, and blocking queries whose clients disconnect.
No name is used twice, and everything is deleted or expires, so the amount of live data
is constant. The test fails if memory, tasks or open files are still growing in the
second half of the run. KV tombstones accumulate for 15 minutes, so a run of less than
40 minutes can fail without a leak.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import socket
import statistics
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import Agent, agent, wait_until

MANAGEMENT_TOKEN = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
SETTINGS = {
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        "tokens": {"initial_management": MANAGEMENT_TOKEN, "agent": MANAGEMENT_TOKEN},
    }
}
RULES = """
key_prefix "churn/" { policy = "write" }
session_prefix "" { policy = "write" }
"""
LIVE_ROUNDS = 20
"""The number of rounds whose data exists at the same time."""
SAMPLE_S = 2.0
FAILED_SHARE_MAX = 0.001
GROWTH_MAX = {"RSS (MB)": 2.0, "tasks": 10.0, "open files": 10.0}
"""How far the median of the last quarter can exceed that of the third quarter.

At the default rate and duration, 2 MB is a leak of about 600 bytes per round.
"""

Sample = dict[tuple[str, str], float]
"""Measurements by agent name and quantity."""


class RequestError(Exception):
    """A request failed or did not return status 200."""


def request(
    target: Agent, method: str, path: str, body: Any = None, token: str = ""
) -> Any:
    """Send a request on a new connection and return the decoded response."""
    headers = {"X-Consul-Token": token or MANAGEMENT_TOKEN}
    data = None if body is None else json.dumps(body)
    connection = http.client.HTTPConnection("127.0.0.1", target.http_port, timeout=60)
    with contextlib.closing(connection):
        try:
            connection.request(method, f"/v1/{path}", data, headers)
            response = connection.getresponse()
            content = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise RequestError(f"{method} {path}: {error!r}") from error
    if response.status != 200:
        raise RequestError(f"{method} {path}: {response.status} {content[:200]!r}")
    return json.loads(content) if content else None


def start_blocking_query(target: Agent, path: str, token: str) -> socket.socket:
    """Send a query that blocks until the caller closes the returned socket."""
    connection = socket.create_connection(("127.0.0.1", target.http_port), 60)
    connection.sendall(
        f"GET /v1/{path}?index={1 << 40}&wait=2m HTTP/1.1\r\n"
        f"Host: churn\r\nX-Consul-Token: {token}\r\n\r\n".encode()
    )
    return connection


def create_round(
    server: Agent, client: Agent, number: int, cleanup: contextlib.ExitStack
) -> None:
    """Create the data of one round, and register its removal with ``cleanup``.

    In every second round, the token and the session expire instead of being deleted.
    """
    name = f"churn-{number}"
    expires = number % 2 == 0

    definition: dict[str, Any] = {
        "Policies": [{"Name": "churn"}],
        "ServiceIdentities": [{"ServiceName": name}],
    }
    if expires:
        definition["ExpirationTTL"] = "2m"
    token = request(client, "PUT", "acl/token", definition)
    secret = token["SecretID"]
    if not expires:
        cleanup.callback(request, client, "DELETE", f"acl/token/{token['AccessorID']}")

    service = {"Name": name, "Port": 80, "Check": {"TTL": "10m"}}
    request(client, "PUT", "agent/service/register", service, secret)
    cleanup.callback(request, client, "PUT", f"agent/service/deregister/{name}")
    request(client, "PUT", f"agent/check/pass/service:{name}", token=secret)

    node = {"Node": name, "Address": "127.0.0.1", "Service": {"Service": name}}
    request(server, "PUT", "catalog/register", node)
    cleanup.callback(request, server, "PUT", "catalog/deregister", {"Node": name})

    options = {"TTL": "10s" if expires else "10m", "Behavior": "delete"}
    session = request(client, "PUT", "session/create", options, secret)["ID"]
    if not expires:
        cleanup.callback(request, client, "PUT", f"session/destroy/{session}")
    request(client, "PUT", f"kv/churn/{name}?acquire={session}", number, secret)

    for target in (server, client):
        for path in (f"kv/churn/{name}", f"health/service/{name}"):
            cleanup.enter_context(start_blocking_query(target, path, secret))


class Churn:
    """Runs rounds and counts the steps that fail."""

    def __init__(self, server: Agent, client: Agent) -> None:
        self.rounds = 0
        self.failures = 0
        self._server = server
        self._client = client
        self._live: deque[contextlib.ExitStack] = deque()

    def run_round(self) -> None:
        """Create the data of a new round and remove that of the oldest round."""
        self.rounds += 1
        cleanup = contextlib.ExitStack()
        self._live.append(cleanup)
        self._attempt(
            lambda: create_round(self._server, self._client, self.rounds, cleanup)
        )
        if len(self._live) > LIVE_ROUNDS:
            self._attempt(self._live.popleft().close)

    def close(self) -> None:
        """Remove the data of all remaining rounds."""
        while self._live:
            self._attempt(self._live.popleft().close)

    def _attempt(self, step: Callable[[], None]) -> None:
        try:
            step()
        except (RequestError, OSError) as error:
            self.failures += 1
            if self.failures <= 20:
                print(f"round {self.rounds}: {error}", file=sys.stderr, flush=True)


@dataclass(slots=True)
class Report:
    """Samples the agents, and prints the medians of each interval as a table row."""

    agents: dict[str, Agent]
    samples: list[Sample]
    printed: int = 0

    def sample(self) -> None:
        """Measure both agents; raise ``RequestError`` if one does not respond."""
        found: Sample = {}
        for name, running in self.agents.items():
            stats = request(running, "GET", "agent/self")["Stats"]
            files = os.listdir(f"/proc/{running.process.pid}/fd")
            found[name, "RSS (MB)"] = running.rss_mb()
            found[name, "tasks"] = int(stats["runtime"]["goroutines"])
            found[name, "open files"] = len(files)
        self.samples.append(found)

    def print_row(self, elapsed_s: float, rounds: int) -> None:
        """Print the medians of the samples taken since the previous row."""
        recent = self.samples[self.printed :]
        if not recent:
            return
        if not self.printed:
            titles = ["minute", "rounds", *(" ".join(key) for key in recent[0])]
            print(f"| {' | '.join(titles)} |\n|{'---|' * len(titles)}")
        self.printed = len(self.samples)
        cells = " | ".join(f"{round(median(recent, key), 1):g}" for key in recent[0])
        print(f"| {elapsed_s / 60:.1f} | {rounds} | {cells} |", flush=True)


def median(samples: Sequence[Sample], key: tuple[str, str]) -> float:
    """Return the median of one quantity."""
    return statistics.median(sample[key] for sample in samples)


def growing(samples: Sequence[Sample]) -> list[str]:
    """Return a message for each quantity that has not reached a plateau."""
    quarter = len(samples) // 4
    if not quarter:
        return ["the run was too short to show a plateau"]
    third, last = samples[-2 * quarter : -quarter], samples[-quarter:]
    return [
        f"{' '.join(key)} grew from {median(third, key):.1f} in the third quarter of "
        f"the run to {median(last, key):.1f} in the last quarter"
        for key in samples[0]
        if median(last, key) - median(third, key) > GROWTH_MAX[key[1]]
    ]


def soak(
    server: Agent, client: Agent, seconds: float, report_s: float, rate: float
) -> list[str]:
    """Run ``rate`` rounds per second for ``seconds``; return the problems found."""
    report = Report({"server": server, "client": client}, [])
    cpu_before_s = server.cpu_s() + client.cpu_s()
    began = time.monotonic()
    next_round_s, next_sample_s, next_row_s = 0.0, 0.0, report_s
    with contextlib.closing(Churn(server, client)) as churn:
        while (elapsed_s := time.monotonic() - began) < seconds:
            if elapsed_s >= next_sample_s:
                report.sample()
                next_sample_s = elapsed_s + SAMPLE_S
            if elapsed_s >= next_row_s:
                report.print_row(elapsed_s, churn.rounds)
                next_row_s += report_s
            churn.run_round()
            # Rounds that a busy machine delays are skipped, not run in a burst.
            next_round_s = max(next_round_s + 1 / rate, elapsed_s)
            time.sleep(max(began + next_round_s - time.monotonic(), 0))
        report.print_row(elapsed_s, churn.rounds)
    cpu_share = (server.cpu_s() + client.cpu_s() - cpu_before_s) / elapsed_s
    print(
        f"\n{churn.rounds} rounds, {churn.failures} failed. "
        f"The agents used {cpu_share:.0%} of a core."
    )
    problems = growing(report.samples)
    if churn.failures > FAILED_SHARE_MAX * churn.rounds:
        problems.append(f"{churn.failures} of {churn.rounds} rounds failed")
    return problems


def wait_until_ready(server: Agent, client: Agent) -> None:
    """Wait until the management token works and the client agent is registered."""

    def is_ready() -> bool:
        if not request(client, "GET", "health/node/client"):
            return False
        request(server, "PUT", "acl/policy", {"Name": "churn", "Rules": RULES})
        return True

    failure = "the client agent did not join the server"
    wait_until(is_ready, failure, 120, 0.2, ignored=RequestError)


def main() -> int:
    """Run the soak test; return 0 if every quantity reaches a plateau."""
    parser = argparse.ArgumentParser(description="Look for leaks under churn.")
    parser.add_argument(
        "--seconds",
        type=float,
        default=float(os.environ.get("CHURN_SECONDS", "3600")),
        help="duration of the run (default: CHURN_SECONDS, or 3600)",
    )
    parser.add_argument(
        "--report-seconds", type=float, default=300, help="interval between rows"
    )
    parser.add_argument("--rate", type=float, default=4, help="rounds per second")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "acl.json").write_text(json.dumps(SETTINGS))

        def start(name: str, client_of: Agent | None = None) -> Agent:
            return stack.enter_context(
                agent(
                    f"-config-file={directory / 'acl.json'}",
                    f"-log-file={directory / name}.log",
                    data_dir=str(directory / name),
                    client_of=client_of,
                    pin=False,
                )
            )

        server = start("server")
        client = start("client", server)
        try:
            wait_until_ready(server, client)
            problems = soak(
                server, client, options.seconds, options.report_seconds, options.rate
            )
        except (RequestError, AssertionError) as error:
            problems = [str(error)]
        if problems:
            for log in sorted(directory.glob("*.log")):
                print(f"\n{log.name}:", *log.read_text().splitlines()[-15:], sep="\n")
    for problem in problems:
        print(f"FAILED: {problem}")
    if not problems:
        print("Memory, tasks and open files reached a plateau.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
