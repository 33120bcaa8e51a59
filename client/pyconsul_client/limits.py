"""Bounds with a name, which say what happens at them and count how often it did.

``docs/reference/limits.md`` is generated from them, and an agent counts each time
one is reached in the metric ``limits.reached``.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import ClassVar, Self


class Limit(int):
    """A number that bounds something.

    The text under it says what it bounds and, after a semicolon, what happens at it.
    It compares as fast as any number; msgspec encodes only ``int(limit)``.
    """

    known: ClassVar[dict[str, Limit]] = {}
    """Those of all modules that were imported, by name."""
    times: int
    """How often it was reached in this process."""

    def __new__(cls, value: int, name: str) -> Self:
        """Declare a limit by a name of its own."""
        limit = cls.known[name] = super().__new__(cls, value)
        limit.times = 0
        return limit

    def reached(self) -> None:
        """Count one that had to go without."""
        self.times += 1

    def is_full(self, count: int) -> bool:
        """Whether there is no room beside ``count`` others; counted if so."""
        if count < self:
            return False
        self.times += 1
        return True

    def is_below(self, size: int) -> bool:
        """Whether ``size`` is more than may be; counted if so."""
        if size <= self:
            return False
        self.times += 1
        return True
