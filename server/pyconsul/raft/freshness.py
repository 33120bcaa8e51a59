"""Measures how far a server's applied state lags behind the leader (sans-IO).

Contact with the leader proves nothing about the state: a follower with a full disk
still receives heartbeats. A follower therefore records the commit index of each message
from the leader. Once it has applied that index, its state is as recent as the message.

Heartbeats carry the commit index in an extra field. Those of Consul and pyconsul 0.2
confirm the commit index of the last append instead.
"""

from __future__ import annotations

from collections import deque

_MARKS_MAX = 1024


class Freshness:
    """Tracks the last time at which the applied state had every committed entry."""

    def __init__(self) -> None:
        self.current_at: float | None = None
        """The time when the state was last current, or ``None`` if it never was."""
        self._leader_commit = (0, 0)
        self._marks: deque[tuple[tuple[int, int], float]] = deque()
        """The ``(term, commit index)`` and arrival time of each unapplied message."""

    def on_leader_commit(self, term: int, commit: int | None, now: float) -> None:
        """Record the commit index that the leader of ``term`` has just reported.

        ``commit`` is ``None`` for the heartbeats of Consul and pyconsul 0.2, which
        lack it. They confirm the last commit index that the same leader reported.
        """
        if commit is not None:
            self._leader_commit = max(self._leader_commit, (term, commit))
        elif self._leader_commit[0] != term:
            return
        marks = self._marks
        # Dropping a mark can only make the state seem older than it is.
        if marks and (marks[-1][0] == self._leader_commit or len(marks) >= _MARKS_MAX):
            marks.pop()
        marks.append((self._leader_commit, now))

    def on_step_down(self, led_at: float) -> None:
        """Record that this server was an up-to-date leader at time ``led_at``."""
        self._marks.clear()
        self.current_at = led_at

    def on_applied(self, applied_term: int, applied_index: int) -> None:
        """Update ``current_at`` with the messages whose commit index is applied.

        The applied entry must be from the leader's term, because a new leader does not
        know the true commit index until it has committed an entry of its own.
        """
        marks, applied = self._marks, (applied_term, applied_index)
        while marks and marks[0][0] <= applied:
            self.current_at = marks.popleft()[1]
