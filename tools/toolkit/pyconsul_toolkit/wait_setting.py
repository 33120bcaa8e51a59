"""The ``wait`` setting: how long a tool waits for changes to settle (quiescence).

It is a string such as ``"5s:10s"``, which sets both times, or a block, whose keys are
merged separately.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from pyconsul_support.settings import schema
from pyconsul_support.settings.schema import One, boolean, duration

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Schema

_KEYS: Schema = {"wait": One({"min": duration, "max": duration, "enabled": boolean})}


class WaitTimes(tuple[float, float]):
    """The minimum and maximum wait in seconds; a minimum of 0 disables waiting."""

    given: dict[str, float]
    """The keys ``min`` and ``max``, if they were set."""

    def __new__(cls, given: dict[str, float]) -> Self:
        """Derive the times from the given keys."""
        least = given.get("min", 0.0)
        # Two files can each set one key, so that the maximum ends up too low.
        times = super().__new__(cls, (least, max(least, given.get("max", 4 * least))))
        times.given = given
        return times


def read_wait(value: object) -> WaitTimes:
    """Parse a ``wait`` setting."""
    if isinstance(value, str):
        least, most = schema.wait_times(value)
        return WaitTimes({"min": least, "max": most})
    given = schema.check({"wait": value}, _KEYS, "wait")["wait"]
    if not given.pop("enabled", True):
        return WaitTimes({"min": 0.0})
    if 0 < given.get("max", 0) < given.get("min", 0):
        raise ValueError("the maximum is below the minimum")
    return WaitTimes(given)


def merge_waits(earlier: WaitTimes, later: WaitTimes) -> WaitTimes:
    """Merge two ``wait`` settings key by key."""
    return WaitTimes(earlier.given | later.given)
