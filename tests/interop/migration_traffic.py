"""Writes, watches, DNS queries and mesh requests that run during a migration."""

import collections
import itertools
import socket
import threading
import time

from mesh_proxies.real_envoy import fetch
from migrating_cluster import TIMEOUT_S, UnavailableError, until

PAUSE_S = 0.25
SERVFAIL = 2
REFUSED = "ConnectionRefusedError"


def any_agent(agents, method, path, body=None):
    """Send an idempotent request, and retry on the other agents until it succeeds."""
    turns = itertools.cycle(agents)
    return until(lambda: next(turns).exchange(method, path, body), path)[0]


def virtual_ip(agent, service):
    """Return a service's virtual IP from an agent's DNS interface, or ``None``."""
    labels = (service.encode(), b"virtual", b"consul", b"")
    name = b"".join(bytes([len(label)]) + label for label in labels)
    with socket.socket(type=socket.SOCK_DGRAM) as connection:
        connection.settimeout(10)
        try:
            connection.connect((agent.address, agent.ports["dns"]))
            connection.send(b"\0\1\0\0\0\1" + bytes(6) + name + b"\0\1\0\1")
            response = connection.recv(512)
        except OSError as error:
            raise UnavailableError(agent.name, error) from None
    if response[3] & 15 == SERVFAIL:
        raise UnavailableError(agent.name, "SERVFAIL")
    has_answer = response[7] == 1
    return socket.inet_ntoa(response[-4:]) if has_answer else None


class Traffic:
    """Threads that each repeat one action, and record what went wrong."""

    def __init__(self):
        self.failures = []
        self.counts = collections.Counter()
        self._stopping = threading.Event()
        self._threads = []

    def _repeat(self, name, action, *, pause_s=PAUSE_S, join=True):
        def run():
            while not self._stopping.wait(pause_s):
                try:
                    action(self.counts[name] + 1)
                except Exception as error:
                    self.failures.append(f"{time.strftime('%T')} {name}: {error!r}")
                self.counts[name] += 1

        self.counts[name] = 0
        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        if join:
            self._threads.append(thread)

    def write_keys(self, prefix, agents):
        """Write numbered keys; ``counts[prefix]`` is the number of confirmed writes."""

        def write(number):
            assert any_agent(agents, "PUT", f"kv/{prefix}/{number}", b"%d" % number)

        self._repeat(prefix, write)

    def watch(self, name, change, read, *queries):
        """Call ``change`` with rising numbers, each of which every query must report.

        A query is an agent and a path, and ``read`` finds the number in its response.
        The queries wait for much longer than the test does, so a timeout cannot hide a
        missed change.
        """
        seen = {}

        def follow(agent, path):
            index = 0

            def query(_):
                nonlocal index
                try:
                    body, latest = agent.exchange(
                        "GET", f"{path}&index={index}&wait=10m", timeout=700
                    )
                except UnavailableError:
                    self._stopping.wait(PAUSE_S)
                    return
                index = latest if latest >= index else 0
                seen[agent.name] = read(body)

            self._repeat(f"{name} on {agent.name}", query, pause_s=0.02, join=False)

        def change_and_wait(number):
            change(number)
            deadline = time.monotonic() + TIMEOUT_S / 2
            while any(seen.get(agent.name) != number for agent, _ in queries):
                assert time.monotonic() < deadline, f"missed {number}: {seen}"
                if self._stopping.wait(0.05):
                    return

        change(0)
        for agent, path in queries:
            follow(agent, path)
        self._repeat(name, change_and_wait)

    def call_mesh(self, name, agent, port, expected):
        """Request each path of ``expected`` through a sidecar, without retries.

        The exception is a listener that Consul has removed. A starting Consul agent
        does that if Envoy reconnects before the agent has loaded the upstreams. If
        ``agent`` is ``None``, there is no exception.
        """
        removals = 0

        def request(path):
            nonlocal removals
            response = fetch(port, path)
            if response == REFUSED and agent and agent.program == "consul":
                until(lambda: fetch(port, path) != REFUSED, "the listener")
                logs = (log.read_text() for log in agent.directory.glob("envoy*.log"))
                before, removals = removals, "".join(logs).count("lds: remove listener")
                if removals > before:
                    return fetch(port, path)
            return response

        def call(_):
            responses = {path: request(path) for path in expected}
            assert responses == expected, responses

        self._repeat(name, call)

    def resolve(self, agent, service):
        """Check that the virtual IP of a service never changes or disappears."""
        expected = until(lambda: virtual_ip(agent, service), "a virtual IP")

        def check(_):
            [address] = until(lambda: [virtual_ip(agent, service)], "DNS")
            assert address == expected, (address, expected)

        self._repeat(f"virtual IP on {agent.name}", check, pause_s=1)

    def check(self):
        """Wait until each action has run again, and fail if one ever went wrong."""
        before = dict(self.counts)
        until(
            lambda: (
                self.failures
                or all(self.counts[name] > count + 1 for name, count in before.items())
            ),
            "the traffic",
        )
        assert not self.failures, "\n".join(self.failures)

    def close(self):
        self._stopping.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S + 30)
