"""The result of a day, and what it proves."""

from typing import NamedTuple

from operations import expected


class Result(NamedTuple):
    findings: list
    completed_steps: int = 0
    stalled_share: float = 0.0
    """The share of the users' time in which a stall excused every failure."""
    cpu_s: float = 0.0

    @property
    def unexpected(self):
        return [text for text in self.findings if not expected.fault_of(text)]

    @property
    def verdict(self):
        if self.unexpected:
            return "FAILED"
        if not self.completed_steps or self.stalled_share > 0.5:
            return "inconclusive"
        return "passed"
