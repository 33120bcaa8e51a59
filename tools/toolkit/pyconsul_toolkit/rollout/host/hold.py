"""Keep a change from draining the last serving host while a peer is drained."""

from __future__ import annotations

import math

VALID_S = 1.0
"""How long a count of the peers allows a claim."""


class Hold:
    """What a host knows about its serving peers.

    Each count reads the whole service. A host therefore asks for one only just before
    its claim, and then for as long as the result keeps it waiting.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether the tool registers an instance."""
        self.peers = math.inf
        """How many other instances serve, or infinity unless a peer is drained."""
        self._valid_until = -math.inf
        self._is_awaited = False
        self.requests = 0
        """Increases whenever a claim needs a new count, even if nothing has changed."""

    def needs_count(self, busy: int) -> bool:
        """Return whether ``counted`` is needed while ``busy`` hosts hold a slot."""
        return self._is_awaited or self.peers <= busy

    def counted(self, now: float, peers: float) -> None:
        """Report the number of serving peers."""
        self.peers, self._valid_until, self._is_awaited = peers, now + VALID_S, False

    def await_count(self, now: float) -> bool:
        """Ask for a count unless the last one is recent; return whether to wait."""
        if now > self._valid_until and not self._is_awaited:
            self._is_awaited, self.requests = True, self.requests + 1
        return self._is_awaited

    def reset(self) -> None:
        """Forget the count, because the host has no change that could be held."""
        self.counted(-math.inf, math.inf)
