"""Debounce changes to a group of templates. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from pyconsul_template.settings.plans import TemplatePlan
from pyconsul_toolkit.watches.debounce import Burst

WINDOW_S = 0.05
"""Seconds without a change after which the pending changes are applied."""
WINDOWS_MAX = 20
"""The maximum delay of a change, as a multiple of the quiet period."""


class Timers(Protocol):
    """An interface that reports which templates have been rendered or will be soon."""

    def has_output(self, index: int) -> bool:
        """Return whether a template is rendered, or blocked with earlier output."""
        ...

    def all_have_output(self) -> bool:
        """Return whether ``has_output`` is true for every template."""
        ...

    def due_at(self, index: int) -> float | None:
        """Return when a template's next render is due, or ``None`` if none is."""
        ...

    def is_rendering(self, index: int) -> bool:
        """Return whether a render is scheduled, or is waiting for first results."""
        ...

    def missing(self) -> Mapping[int, object]:
        """Return the data that each blocked template waits for."""
        ...

    def all_rendered(self) -> bool:
        """Return whether every template has been rendered completely at least once."""
        ...


class Quiescence:
    """A debounce timer shared by several templates. Times are monotonic seconds."""

    def __init__(
        self, members: Mapping[int, TemplatePlan], window_s: float = WINDOW_S
    ) -> None:
        """Create a timer for the templates ``members``, by configuration index.

        ``window_s`` is the quiet period. The longest delay is ``WINDOWS_MAX``
        periods, or one period more than the longest ``wait`` of a template.
        """
        waits = (plan.wait.max_s + window_s for plan in members.values() if plan.wait)
        self._members = tuple(members)
        self._window_s = window_s
        self._limit_s = max([window_s * WINDOWS_MAX, *waits])
        self._burst: Burst | None = None

    @property
    def has_changed(self) -> bool:
        """Whether a template has a change that is waiting for the debounce delay."""
        return self._burst is not None

    def changed(self, now: float) -> None:
        """Record a change at time ``now``."""
        self._burst = self._burst or Burst(self._window_s, self._limit_s, now)
        self._burst.changed(now)

    def done(self) -> None:
        """Reset the debounce timer, because the delayed changes have been applied."""
        self._burst = None

    def due_at(self, timers: Timers) -> float | None:
        """Return the time at which the debounce delay of the pending changes ends.

        Returns ``None`` if no change is pending.

        ``timers`` reports when each template's next render is due, which can extend the
        delay.
        """
        if self._burst is None:
            return None
        due = (timers.due_at(index) for index in self._members)
        last = max((at for at in due if at is not None), default=0.0)
        return self._burst.ends_at(last)
