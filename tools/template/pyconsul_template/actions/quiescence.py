"""Debounce changes to a group of templates. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_template.actions.groups import Timers

WINDOW_S = 0.05
"""Seconds without a change after which the pending changes are applied."""
WINDOWS_MAX = 20
"""The maximum delay of a change, as a multiple of the quiet period."""


class Quiescence:
    """A debounce timer shared by several templates. Times are monotonic seconds."""

    def __init__(self, members: Iterable[int], window_s: float, limit_s: float) -> None:
        """Create a timer for the templates whose configuration indexes are ``members``.

        ``window_s`` is the quiet period, and ``limit_s`` is the maximum delay of a
        change.
        """
        self._members = tuple(members)
        self._window_s = window_s
        self._limit_s = limit_s
        self._first_at: float | None = None
        self._last_at = 0.0

    @property
    def has_changed(self) -> bool:
        """Whether a template has a change that is waiting for the debounce delay to
        end.
        """
        return self._first_at is not None

    def changed(self, now: float) -> None:
        """Record a change at time ``now``."""
        if self._first_at is None:
            self._first_at = now
        self._last_at = now

    def done(self) -> None:
        """Reset the debounce timer, because the delayed changes have been applied."""
        self._first_at = None

    def due_at(self, timers: Timers) -> float | None:
        """Return the time at which the debounce delay of the pending changes ends.

        Returns ``None`` if no change is pending.

        ``timers`` reports when each template's next render is due, which can extend the
        delay.
        """
        if self._first_at is None:
            return None
        due = (timers.due_at(index) for index in self._members)
        last = max((at for at in due if at is not None), default=0.0)
        return min(
            max(last, self._last_at) + self._window_s, self._first_at + self._limit_s
        )


def limit_s(window_s: float, waits: Iterable[float]) -> float:
    """Return the maximum seconds by which debouncing can delay a group of templates.

    ``window_s`` is the time for which the templates must stay unchanged. ``waits``
    holds each template's own maximum wait time. The result is ``window_s +
    max(waits)``, but at least ``window_s * WINDOWS_MAX``.
    """
    return max([window_s * WINDOWS_MAX, *(wait + window_s for wait in waits)])
