"""Weighted random ordering of service instances and their DNS records."""

from __future__ import annotations

import heapq
from bisect import bisect
from collections.abc import Sequence
from itertools import accumulate
from random import Random

from pyconsul.types.records import CheckServiceNode


def weight(instance: CheckServiceNode) -> int:
    """Return an instance's SRV weight, which depends on its health status."""
    weights = instance.service.weights
    if weights is None:
        return 1
    warning = any(check.status == "warning" for check in instance.checks)
    chosen = weights.warning if warning else weights.passing
    return min(max(chosen, 0), 65535)


class WeightedOrder:
    """Draws random orders of the positions in a list of weights.

    A position comes first with the probability of its share of the total weight, and
    the same holds among the remaining positions for each later place. Every prefix of
    an order is therefore a fair sample, so a response can be cut anywhere. Positions
    with the weight 0 come last. At least one weight must be positive.
    """

    __slots__ = ("_totals", "_weights")

    def __init__(self, weights: Sequence[int]) -> None:
        self._weights = weights
        self._totals = list(accumulate(weights))

    def first(self, random: Random) -> int:
        """Return the first position of a new order."""
        return bisect(self._totals, random.random() * self._totals[-1])

    def draw(self, random: Random, count: int) -> list[int]:
        """Return the first ``count`` positions of a new order."""
        weights = self._weights
        positions = range(len(weights))
        drawn: dict[int, None] = {}
        if len(weights) > 2 * count:
            # Drawing with replacement and skipping repeats avoids a scan of the list.
            picks = random.choices(positions, cum_weights=self._totals, k=2 * count)
            drawn = dict.fromkeys(picks)
        if len(drawn) >= count:
            return list(drawn)[:count]

        def key(position: int) -> tuple[bool, float]:
            # Efraimidis and Spirakis, "Weighted random sampling with a reservoir".
            weight = weights[position]
            return not weight, random.expovariate(weight or 1)

        rest = [position for position in positions if position not in drawn]
        return [*drawn, *heapq.nsmallest(count - len(drawn), rest, key=key)]


def weighted_order(weights: Sequence[int]) -> WeightedOrder | None:
    """Return the order of these weights, or ``None`` if they are all equal."""
    return WeightedOrder(weights) if len(set(weights)) > 1 else None


def by_weight(
    instances: list[CheckServiceNode], random: Random
) -> list[CheckServiceNode]:
    """Reorder shuffled instances, so that each comes first as often as its share."""
    order = weighted_order([*map(weight, instances)])
    if order is None:
        return instances
    return [instances[position] for position in order.draw(random, len(instances))]
