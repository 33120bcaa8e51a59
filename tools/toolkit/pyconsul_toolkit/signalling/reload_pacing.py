"""Decide when a child can take its reload signal. This module does no I/O.

A program has no handler while it starts, and HAProxy ignores the signal while it
reloads. Neither acknowledges a signal, so the tool waits until a handler is in place.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pyconsul_support.platform.process_tree import Handling

STEADY_S = 0.2
"""How long the handler must be in place, because a reload can have several phases."""
BLIND_S = 2.0
"""The time between two signals on systems that do not report signal handlers."""
HANDLER_S = 5.0
"""How long a child has to install a handler, after which the signal can end it."""
BUSY_S = 60.0
"""How long a start or a reload is assumed to take at most."""


class ReloadPacing:
    """Follows one process, from its start or its last reload signal at ``since``."""

    def __init__(self, since: float, before: Sequence[Handling] = ()) -> None:
        """``before`` is how the child handled that signal when it was sent."""
        self._since = since
        self._had_handler = any(each.is_caught for each in before)
        self._was_ignored = any(each.is_ignored for each in before)
        # A program that uses sigwait() or signalfd() always blocks the signal.
        self._was_blocked = any(each.is_blocked for each in before)
        self._ready_at: float | None = None

    def restart(self, now: float) -> None:
        """Record that the child has got the signal from an operator."""
        self._since, self._ready_at = now, None

    def is_ready(self, now: float, handling: Sequence[Handling]) -> bool:
        """Return whether to send the signal; call this repeatedly until it is true."""
        age = now - self._since
        if not handling:
            return age >= BLIND_S
        if age >= BUSY_S and not self._had_handler:
            return True
        if not any(self._can_take(age, each) for each in handling):
            self._ready_at = None
            return False
        if self._ready_at is None:
            self._ready_at = now
        return age >= BUSY_S or now - self._ready_at >= STEADY_S

    def _can_take(self, age: float, each: Handling) -> bool:
        if each.is_ignored:
            return self._was_ignored
        if each.is_pending:
            return False
        if each.is_blocked and self._was_blocked:
            return True
        if each.is_caught and not each.is_blocked:
            return True
        return age >= (BUSY_S if self._had_handler else HANDLER_S)
