"""A server's time, which it checks against its monotonic clock and the other servers.

The time is the server's own wall clock unless most servers contradict it. Every clock
is kept as its offset from the local monotonic clock, so a step changes one offset.
``docs/design/clock.md`` states the guarantees.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from typing import NamedTuple

from pyconsul.lib.system_clock import SystemClock
from pyconsul.types.durations import MILLISECOND, MINUTE, SECOND, format_duration
from pyconsul.types.records import CLOCK_TOLERANCE

AGREEMENT = 2 * SECOND
"""Two clocks agree if they differ by at most this."""
SETTLE_TIME = 5 * MINUTE
"""How long a clock that no other server confirms must run without a jump.

This gives NTP time to correct a clock after a boot.
"""
_SAMPLE_LIFETIME = MINUTE
_HOLD = 8 * SECOND
"""After a step, the own clock has no vote until the peers have been polled again."""
_CHECK_INTERVAL = 100 * MILLISECOND
_log = logging.getLogger("server")


class Jump(NamedTuple):
    """A step of the system clock, and its monotonic time."""

    size: int
    at: int


class _Sample(NamedTuple):
    offset: int
    steady_since: int
    taken_at: int


class ClusterClock:
    """A server's only source of wall time. All values are in nanoseconds."""

    def __init__(self, system: SystemClock) -> None:
        self.system = system
        self.started_at = system.wall_ns()
        """The system time at startup, which identifies this clock."""
        self.shift = 0
        """The sum of all jumps of this time."""
        self.last_jump: Jump | None = None
        """The last step of the system clock, even if the other servers outvoted it."""
        self.step_before_start: Jump | None = None
        """A step back while the server was stopped, which was at least this large."""
        self.on_jump: list[Callable[[int], None]] = []
        """Callbacks that receive the size of each jump of this time."""
        self.on_outvoted_step: list[Callable[[int], None]] = []
        """Callbacks that receive each step of the system clock that is not a jump."""
        self._started = self._steady_since = system.monotonic_ns()
        self._own = self._offset = self.started_at - self._started
        self._peers: dict[str, _Sample] = {}
        self._checked_at, self._correction = self.started_at, 0
        self._is_confirmed = self._is_disputed = self._is_outvoted = False
        self._confirmed_shift: int | None = None
        self._settled_shift = 0

    def now_ns(self) -> int:
        """Return the Unix time."""
        wall = self.system.wall_ns()
        if 0 <= wall - self._checked_at < _CHECK_INTERVAL:  # Every write gets here.
            return wall + self._correction
        return self._check()

    def now_s(self) -> float:
        """Return the Unix time in seconds."""
        return self.now_ns() / SECOND

    @property
    def is_settled(self) -> bool:
        """Whether the time may be compared with one from before the server started."""
        steady = self.system.monotonic_ns() - self._steady_since
        return self._is_confirmed or (not self._is_disputed and steady >= SETTLE_TIME)

    def has_passed(self, deadline: int, lifetime: int) -> bool:
        """Return whether data may be deleted whose ``lifetime`` ends at ``deadline``.

        The wall time alone never suffices, because a deletion cannot be undone.
        """
        now = self.now_ns()
        if now < deadline:
            return False
        if self.system.monotonic_ns() - self._steady_since >= lifetime:
            return True
        skipped = self.shift - (self._confirmed_shift or 0)
        return self.is_settled and now - skipped >= deadline

    def settled_s(self) -> float:
        """Return the Unix time in seconds, without a jump forward until it settles."""
        now = self.now_ns()
        if self.is_settled:
            self._settled_shift = self.shift
        return (now - max(self.shift - self._settled_shift, 0)) / SECOND

    def started_behind(self, difference: int) -> None:
        """Record that the time is behind the last one from before the start."""
        self.step_before_start = Jump(difference, self._started)
        text = "the system clock went back while the server was stopped: by=%s"
        _log.warning(text, _text(difference))

    def uptime_ns(self) -> int:
        """Return how long this clock has been measured."""
        return self.system.monotonic_ns() - self._started

    def steady_ns(self) -> int:
        """Return how long the system clock has been seen to run without a step."""
        since = self._started if self.last_jump is None else self.last_jump.at
        return self.system.monotonic_ns() - since

    def add_sample(self, server_id: str, wall: int, steady: int, sent_at: int) -> None:
        """Add another server's reply to a request sent at a monotonic time."""
        now = self.system.monotonic_ns()
        if now - sent_at <= AGREEMENT:
            offset = wall - (sent_at + now) // 2
            self._peers[server_id] = _Sample(offset, now - steady, now)
            self._check()

    def keep_samples(self, server_ids: Container[str]) -> None:
        """Forget the clocks of all other servers."""
        self._peers = {id_: s for id_, s in self._peers.items() if id_ in server_ids}

    def _read(self) -> tuple[int, int]:
        """Return both clocks, without a pause of the process between the readings."""
        while True:
            now, wall = self.system.monotonic_ns(), self.system.wall_ns()
            if self.system.monotonic_ns() - now < _CHECK_INTERVAL:
                return now, wall

    def _check(self) -> int:
        now, wall = self._read()
        step, self._own = wall - now - self._own, wall - now
        if abs(step) > CLOCK_TOLERANCE:
            self.last_jump = Jump(step, now)
            _log.warning("the system clock jumped: by=%s", _text(step))
        offset = self._vote(now)
        jump, self._offset = offset - self._offset, offset
        self._checked_at, self._correction = wall, offset - self._own
        if abs(jump) > CLOCK_TOLERANCE:
            self.shift += jump
            self._steady_since = now
            for callback in self.on_jump:
                callback(jump)
        elif abs(step) > CLOCK_TOLERANCE:
            for callback in self.on_outvoted_step:
                callback(step)
        if self._is_confirmed and self._confirmed_shift is None:
            self._confirmed_shift = self.shift
        is_outvoted = abs(self._correction) > CLOCK_TOLERANCE
        if is_outvoted and not self._is_outvoted:
            _log.warning(
                "the system clock differs from the other servers; using their time: "
                "difference=%s",
                _text(-self._correction),
            )
        self._is_outvoted = is_outvoted
        return now + offset

    def _vote(self, now: int) -> int:
        """Return the offset of the clock to follow."""
        clocks = [
            sample
            for sample in self._peers.values()
            if now - sample.taken_at <= _SAMPLE_LIFETIME
        ]
        jump = self.last_jump
        if not clocks or jump is None or now - jump.at > _HOLD:
            clocks.insert(0, _Sample(self._own, now - self.steady_ns(), now))
        for clock in clocks:
            votes = sum(abs(c.offset - clock.offset) <= AGREEMENT for c in clocks)
            if 2 * votes > len(clocks):
                self._is_confirmed, self._is_disputed = votes > 1, False
                return clock.offset
        self._is_confirmed, self._is_disputed = False, True
        if self._confirmed_shift is None:
            return min(clocks, key=lambda clock: clock.steady_since).offset
        return min(clocks, key=lambda clock: abs(clock.offset - self._offset)).offset


def _text(difference: int) -> str:
    return format_duration(round(difference / SECOND) * SECOND)
