"""Lifeguard's local health score, which estimates how degraded this node is.

A node whose probes get no responses assumes that it might itself be at fault, and
probes less often.
"""

from __future__ import annotations


class Awareness:
    """The local health score, from 0 (healthy) to ``max_multiplier - 1``."""

    def __init__(self, max_multiplier: int) -> None:
        self._max = max(0, max_multiplier - 1)
        self.score = 0

    def apply(self, delta: int) -> None:
        """Add ``delta`` to the health score, keeping it within its allowed range."""
        self.score = min(self._max, max(0, self.score + delta))

    def scaled(self, duration_s: float) -> float:
        """Return ``duration_s`` multiplied by the health score plus one."""
        return duration_s * (self.score + 1)
