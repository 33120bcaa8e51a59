"""Since when a check is as it is, as far as the asked server remembers."""

from __future__ import annotations

from collections.abc import Iterable
from time import time_ns

from markupsafe import Markup

from pyconsul.types.internal import Changes
from pyconsul.types.records import HealthCheck
from pyconsul.ui.filters import ago, span
from pyconsul.ui.page import PageRequest

S = 1_000_000_000


class Ages:
    """Times of changes; of servers that do not remember any, none."""

    def __init__(self, known: Changes | None) -> None:
        self.known = known or Changes()
        self._now = time_ns()

    def changed(self, checks: Iterable[HealthCheck]) -> int:
        """Return when one of the checks last changed its state; 0: unknown."""
        return max(map(self._since, checks), default=0)

    def lasts(self, checks: Iterable[HealthCheck], state: str) -> int:
        """Return since when there is a check in a state; 0: unknown."""
        return min(
            (self._since(one) for one in checks if one.status == state), default=0
        )

    def _since(self, check: HealthCheck) -> int:
        return self.known.since.get(f"{check.node}/{check.check_id}", 0)

    def show(self, at: int) -> Markup:
        """Return how long ago that was; for 0 how long the server runs at least."""
        if at:
            return ago(at / S, self._now / S)
        if not self.known.started:
            return Markup("")
        ran = (self._now - self.known.started) / S
        return Markup(
            '<span class="soft" title="longer than this server runs">&gt; {}</span>'
        ).format(span(ran))


async def ages(visit: PageRequest) -> Ages:
    """Return what the asked server remembers; one of Consul's does not."""
    nothing: Changes | None = None
    return Ages(await visit.read_or(nothing, "Internal.Changes", follow=False))
