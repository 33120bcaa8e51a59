"""One real agent on free ports, as a process of its own."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import os
import random
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agent_process import AgentProcess

START_S = 60.0
_RANGES = range(10_000, 20_500, 700)
"""The first port of each range. All are below the kernel's ephemeral ports."""


def _claim_range() -> int:
    """Return the range of this xdist worker, or the next if another run holds it."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    at = worker % len(_RANGES)
    for first in (*_RANGES[at:], *_RANGES[:at]):
        with contextlib.suppress(OSError), socket.socket() as claim:
            claim.bind(("127.0.0.1", first))
            claim.detach()  # The port stays bound until the process exits.
            return first
    return _RANGES[at]


def _candidates() -> Iterator[int]:
    """Cycle through the ports of this process's range."""
    first = _claim_range()
    ports = range(first + 1, first + _RANGES.step)
    start = random.SystemRandom().randrange(len(ports))
    return itertools.cycle((*ports[start:], *ports[:start]))


_ports = _candidates()


def free_port() -> int:
    """Return a port nobody uses at this moment, neither for TCP nor for UDP."""
    for port in itertools.islice(_ports, _RANGES.step):
        with (
            contextlib.suppress(OSError),
            socket.socket() as stream,
            socket.socket(type=socket.SOCK_DGRAM) as datagrams,
        ):
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            stream.bind(("127.0.0.1", port))
            datagrams.bind(("127.0.0.1", port))
            return port
    raise AssertionError("no port is free")


def free_ports(count: int) -> list[int]:
    return [free_port() for _ in range(count)]


class RunningAgent(AgentProcess):
    """A ``pyconsul agent`` process; ``ports`` has http, dns, serf_lan, ..."""

    def __init__(self, folder: Path, *flags: str, node: str = "n1") -> None:
        names = ("http", "dns", "serf_lan", "serf_wan", "server", "grpc")
        self.ports = {name: free_port() for name in names}
        self.node = node
        super().__init__(node, folder / f"{node}.log")
        ports = [
            f"-{name.replace('_', '-')}-port={port}"
            for name, port in self.ports.items()
        ]
        self._argv = [
            *self.PROGRAM,
            "agent",
            "-bind=127.0.0.1",
            f"-node={node}",
            *ports,
            *flags,
        ]
        self.start()

    def start(self) -> None:
        """Start (again) and wait until somebody leads."""
        self._launch(self._argv)
        try:
            self._finish_start()
        except BaseException:  # pytest's timeout is not an ``Exception``.
            self.stop(signal.SIGKILL)
            raise

    def _finish_start(self) -> None:
        """Wait until the agent is usable. If this fails, the agent is killed."""
        try:
            self.eventually("/v1/status/leader", bool, START_S)
        except AssertionError:
            raise AssertionError(f"the agent did not start: {self.output()}") from None

    def connection(self, timeout: float) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.ports["http"], timeout)

    def request(self, method, path, body=None, timeout=20.0) -> tuple[int, Any]:
        """Return the status and the body, without the headers."""
        return super().request(method, path, body, timeout)[:2]

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command of the same program against this agent."""
        environ = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{self.ports['http']}"}
        if self.management_token:
            environ["CONSUL_HTTP_TOKEN"] = self.management_token
        return subprocess.run(
            [*self.PROGRAM, *words],
            env=environ,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Send a signal and return the exit status."""
        assert self.process is not None
        if self.process.poll() is None:
            self.process.send_signal(number)
        try:
            return self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise
