"""Measurements of a Raft driver, which the agent reports as metrics."""

from __future__ import annotations

from collections.abc import Callable


class RaftMeters:
    """Collects a Raft driver's timings. The callbacks receive milliseconds."""

    def __init__(self) -> None:
        self.on_contact: Callable[[float], None] = lambda _: None
        """Called with the time that a follower took to respond to a heartbeat."""
        self.on_log_written: Callable[[float], None] = lambda _: None
        self.on_snapshot_installed: Callable[[float], None] = lambda _: None
        self.on_applied: Callable[[int, float], None] = lambda count, mean: None
        """Called with a number of applied entries and the mean time per entry."""
        self.proposed = 0
        """The number of commands that this server has appended as the leader."""
        self.apply_s = 0.0
        """The total seconds spent applying entries to the FSM."""
        self.last_restore_s: float | None = None
        self._unanswered: dict[str, float] = {}

    def heartbeat_sent(self, follower: str, now: float) -> None:
        """Record when a heartbeat was sent to a follower, to measure its response time.

        If an earlier heartbeat is still unanswered, the earlier time is kept.
        """
        self._unanswered.setdefault(follower, now)

    def heartbeat_answered(self, follower: str, now: float) -> None:
        """Report a follower's heartbeat response time to the ``on_contact`` callback.

        The time is measured from the oldest unanswered heartbeat, so it excludes the
        idle time between heartbeats. Including the idle time would push
        ``raft.leader.lastContact`` above the usual alert threshold of 200 ms, even in a
        healthy cluster.
        """
        if (sent := self._unanswered.pop(follower, None)) is not None:
            self.on_contact((now - sent) * 1000)

    def leadership_changed(self) -> None:
        """Discard the send times of unanswered heartbeats after a leadership change."""
        self._unanswered.clear()
