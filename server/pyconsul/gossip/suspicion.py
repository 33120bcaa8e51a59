"""The timer after which a suspect node is declared dead.

The timeout starts at its maximum. Each other node that confirms the suspicion shortens
it. The timeout reaches its minimum after ``suspicion_mult - 2`` confirmations.
"""

from __future__ import annotations

import math

from pyconsul.gossip.messages import Settings


def shortest_timeout_s(settings: Settings, node_count: int) -> float:
    """Return the minimum time in seconds until a suspect node is declared dead.

    It is ``suspicion_mult * max(1, log10(node_count)) * probe_interval``.
    """
    scale = max(1.0, math.log10(max(1, node_count)))
    return settings.suspicion_mult * scale * settings.probe_interval


class Suspicion:
    """The timer that determines when a node that is suspected of failure is declared
    dead.

    The timeout gets shorter as other nodes confirm the suspicion.
    """

    def __init__(
        self, accuser: str, *, settings: Settings, node_count: int, now: float
    ) -> None:
        self.wanted = settings.suspicion_mult - 2
        if node_count - 2 < self.wanted:
            self.wanted = 0  # The pool is too small to expect confirmations.
        self.min_s = shortest_timeout_s(settings, node_count)
        self.max_s = settings.suspicion_max_timeout_mult * self.min_s
        self.started_at = now
        self._accusers = {accuser}
        self.deadline = now + self.timeout_s()

    def timeout_s(self) -> float:
        """Return the total suspicion timeout, given the confirmations so far."""
        if self.wanted < 1:
            return self.min_s
        confirmations = len(self._accusers) - 1
        part = math.log(confirmations + 1) / math.log(self.wanted + 1)
        left_s = self.max_s - part * (self.max_s - self.min_s)
        return max(self.min_s, math.floor(left_s * 1000) / 1000)

    def confirm(self, accuser: str) -> bool:
        """Record that the node ``accuser`` also suspects this timer's node.

        Return whether the confirmation was counted. It is not counted if ``accuser``
        has already confirmed, or if the timeout has reached its minimum.
        """
        if len(self._accusers) > self.wanted or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        self.deadline = self.started_at + self.timeout_s()
        return True
