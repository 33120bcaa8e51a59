"""What the leader knows about the stream of a peering; it is not replicated."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from msgspec.structs import replace

from pyconsul.lib.operations import Operation
from pyconsul.lib.token_bucket import TokenBucket
from pyconsul.types.gotime import Time
from pyconsul.types.peering.records import Peering, PeeringState, StreamStatus

_log = logging.getLogger("server.peering")
_PROBLEMS_MAX = 100
_TEXT_LENGTH_MAX = 1024


def printable(text: str) -> str:
    """Return text that might come from a peer in a form that is safe to log."""
    return "".join(c if c.isprintable() else "?" for c in text[:_TEXT_LENGTH_MAX])


class PeerStatus:
    """The state of the stream to one peer. Times are Unix nanoseconds, or 0."""

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self.name = name
        self.is_connected = False
        self.last_error = ""
        self.stale_since = time.time_ns()
        """When the last stream ended, or else when this server became the leader."""
        self.last_heartbeat = self.last_receive = self.last_send = 0
        self.imported: list[str] = []
        self.exported: list[str] = []
        self.problems: dict[str, str] = {}
        """The reason for each resource that is not being replicated."""
        self.stream = Operation(
            "peering-stream",
            "",
            f"peer={name}",
            reveals="peering service",
            lifetime="owner",
            log=_log,
        )
        self._log_allowance = TokenBucket(0.1, _PROBLEMS_MAX, clock)

    def connect(self) -> None:
        """Record that a stream has been opened."""
        self.is_connected, self.last_error = True, ""
        self.problems.clear()
        self.stream.succeeded()
        _log.info("peering stream opened: peer=%s", self.name)

    def fail(self, reason: str) -> None:
        """Record why there is no stream, and log the reason if it is new."""
        reason = printable(reason)
        self.stream.failed(reason)
        if self.is_connected:
            self.is_connected, self.stale_since = False, time.time_ns()
        if reason != self.last_error:
            self.last_error = reason
            self._warn("peering is failing", reason)

    def report(self, subject: str, problem: str) -> None:
        """Record why a resource was rejected; an empty ``problem`` clears it."""
        if not problem:
            self.problems.pop(subject, None)
        elif self.problems.get(subject) != (problem := printable(problem)):
            if subject in self.problems or len(self.problems) < _PROBLEMS_MAX:
                self.problems[subject] = problem
            self._warn(f"rejected {subject}", problem)

    def _warn(self, event: str, reason: str) -> None:
        if self._log_allowance.try_acquire():  # A peer must not fill the disk.
            _log.warning('%s: peer=%s error="%s"', event, self.name, reason)

    def describe(self, peering: Peering) -> Peering:
        """Return a stored peering with its stream's state."""
        is_failing = bool(self.last_error) and peering.is_active
        state = PeeringState.FAILING if is_failing else peering.state
        if self.is_connected and peering.is_active:
            state = PeeringState.ACTIVE
        status = StreamStatus(
            imported_services=self.imported or None,
            exported_services=self.exported or None,
            last_heartbeat=Time(self.last_heartbeat),
            last_receive=Time(self.last_receive),
            last_send=Time(self.last_send),
            last_error=self.last_error if is_failing else "",
            stale_since=Time(self.stale_since if is_failing else 0),
            rejected=[f"{what}: {why}" for what, why in self.problems.items()] or None,
        )
        return replace(peering, state=int(state), stream_status=status)
