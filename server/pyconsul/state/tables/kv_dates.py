"""Give times to the KV history's commands, and remember the jumps of their clock.

A stamp without a ``ClockReading`` follows the original rule, under which times always
rise. With one, a stamp keeps its time, and a jump is recorded.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from pyconsul.types.records import CLOCK_TOLERANCE, ClockReading, Record, Stamp

JUMPS_MAX = 64
"""The jumps to remember; it determines the effect of Raft commands."""


class ClockJump(Record, frozen=True, kw_only=True):
    """The clock went from ``before`` to ``after`` just before a Raft index."""

    index: int = 0
    before: int = 0
    after: int = 0
    began: int = 0
    """The time since which the earlier clock had certainly been in use."""
    is_measured: bool = True
    """If false, the clock went back by at least this much while nothing measured it."""


class Dating(Record, frozen=True, kw_only=True):
    """The clock of the last stamp, and the earlier jumps."""

    clock: ClockReading = ClockReading()
    first_index: int = 0
    """The first stamp of this clock. Its monotonic time confirms the later ages."""
    began: int = 0
    """The time of the first stamp of this clock since it last jumped."""
    jumps: list[ClockJump] = msgspec.field(default_factory=list[ClockJump])

    def advance(
        self, last: Stamp, index: int, time: int, clock: ClockReading
    ) -> tuple[Dating, int]:
        """Return the state after a new stamp, and the time to store in that stamp."""
        if clock == self.clock and time > last.time + 1:
            return self, time
        is_same = clock.id == self.clock.id
        step = clock.shift - self.clock.shift if is_same else 0
        is_measured = time - step >= last.time - CLOCK_TOLERANCE
        before = max(time - step, last.time + 2)
        dating = replace(self, clock=clock)
        if not is_same:
            dating = replace(dating, first_index=index, began=time)
        if is_measured and abs(step) <= CLOCK_TOLERANCE:
            return dating, max(time, last.time + 2)
        jump = ClockJump(
            index=index,
            before=before,
            after=time,
            began=self.began or before,
            is_measured=is_measured,
        )
        return replace(dating, began=time, jumps=[*self.jumps, jump][-JUMPS_MAX:]), time

    def age(self, stamp: Stamp, now: int) -> int:
        """Return the age of a stamp by its time or by the time elapsed, if less."""
        if stamp.index < self.first_index and not self.clock.is_settled:
            return 0
        skipped = sum(j.after - j.before for j in self.jumps if j.index > stamp.index)
        return now - stamp.time - max(skipped, 0)
