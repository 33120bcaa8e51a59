"""Measurements of a Raft driver, which the agent reports as metrics."""

from __future__ import annotations

from collections.abc import Callable


def _discard(milliseconds: float) -> None:
    pass


class RaftMeters:
    """Collects a Raft driver's timings. The callbacks receive milliseconds."""

    def __init__(self) -> None:
        self.on_contact: Callable[[float], None] = _discard
        """Called with the time that a follower took to respond to a heartbeat."""
        self.on_log_written: Callable[[float], None] = _discard
        self.on_snapshot_installed: Callable[[float], None] = _discard
        self.apply_s = 0.0
        """The total seconds spent applying entries to the FSM."""
        self.last_restore_s: float | None = None
        self._unanswered: dict[str, float] = {}

    def heartbeat_sent(self, follower: str, now: float) -> None:
        """Start timing a follower, unless an earlier heartbeat has no response yet."""
        self._unanswered.setdefault(follower, now)

    def heartbeat_answered(self, follower: str, now: float) -> None:
        """Report the time since the oldest heartbeat without a response.

        The idle time between heartbeats is excluded. It exceeds the 200 ms at which
        operators alert on ``raft.leader.lastContact``, even in a healthy cluster.
        """
        if (sent := self._unanswered.pop(follower, None)) is not None:
            self.on_contact((now - sent) * 1000)

    def leadership_changed(self) -> None:
        """Forget the heartbeats of the previous term."""
        self._unanswered.clear()
