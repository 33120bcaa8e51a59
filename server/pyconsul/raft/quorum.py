"""Quorum calculations for elections, commits and heartbeat rounds."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal

ElectionResult = Literal["won", "lost", "pending"]


def majority(count: int) -> int:
    """Return the size of a majority of ``count`` voters."""
    return count // 2 + 1


def quorum_value(values: Iterable[float]) -> float:
    """Return the largest value that a majority of the voters have reached or exceeded.

    ``values`` has one value per voter, such as its match index. Return 0 if it is
    empty.
    """
    ordered = sorted(values, reverse=True)
    if not ordered:
        return 0
    return ordered[majority(len(ordered)) - 1]


def tally(voters: frozenset[str], votes: Mapping[str, bool]) -> ElectionResult:
    """Return whether an election is won, lost or pending, counting only ``voters``."""
    yes = sum(1 for v in voters if votes.get(v) is True)
    no = sum(1 for v in voters if votes.get(v) is False)
    needed = majority(len(voters))
    if yes >= needed:
        return "won"
    if no > len(voters) - needed:
        return "lost"
    return "pending"
