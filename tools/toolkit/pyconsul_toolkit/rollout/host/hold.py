"""Keep a change from draining the last serving host while a peer is drained."""

from __future__ import annotations

import math
from typing import NamedTuple

VALID_S = 1.0
"""How long a count of the peers allows a claim."""


class Count(NamedTuple):
    """The other serving instances, and the names of some drained ones."""

    peers: float = math.inf
    """It is infinite unless a peer is drained."""
    drained: tuple[str, ...] = ()


class Hold:
    """What a host knows about its serving peers.

    Each count reads the whole service. A host therefore asks for one only just before
    its claim, and then for as long as the result keeps it waiting. A held host reports
    that it waits for the trial, so that no step waits for it.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether the tool registers an instance."""
        self.peers, self.drained = Count()
        self._valid_until = -math.inf
        self._is_awaited = False
        self.requests = 0
        """Increases whenever a claim needs a new count, even if nothing has changed."""

    def needs_count(self, busy: int) -> bool:
        """Return whether ``counted`` is needed while ``busy`` hosts hold a slot."""
        return self._is_awaited or self.peers <= busy

    def counted(self, now: float, count: Count) -> None:
        """Report the number of serving peers."""
        self.peers, self.drained = count
        self._valid_until, self._is_awaited = now + VALID_S, False

    def await_count(self, now: float) -> bool:
        """Ask for a count unless the last one is recent; return whether to wait."""
        if now > self._valid_until and not self._is_awaited:
            self._is_awaited, self.requests = True, self.requests + 1
        return self._is_awaited

    def reset(self) -> None:
        """Forget the count, because the host has no change that could be held."""
        self.counted(-math.inf, Count())
