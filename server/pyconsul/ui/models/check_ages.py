"""The times at which health checks last changed state, as recorded by a server."""

from __future__ import annotations

from collections.abc import Iterable
from time import time_ns

from markupsafe import Markup

from pyconsul.types.internal import Changes
from pyconsul.types.records import HealthCheck
from pyconsul.ui.filters import ago, format_span
from pyconsul.ui.page import PageRequest

S = 1_000_000_000


class CheckAges:
    """Looks up when checks changed state. Empty if the server keeps no history."""

    def __init__(self, known: Changes | None) -> None:
        self.known = known or Changes()
        self._now = time_ns()

    def changed(self, checks: Iterable[HealthCheck]) -> int:
        """Return the latest state change among the checks (Unix ns), or 0 if
        unknown.
        """
        return max(map(self._since, checks), default=0)

    def lasts(self, checks: Iterable[HealthCheck], state: str) -> int:
        """Return the earliest time a check entered ``state`` (Unix ns), or 0 if
        unknown.
        """
        return min(
            (self._since(one) for one in checks if one.status == state), default=0
        )

    def _since(self, check: HealthCheck) -> int:
        return self.known.since.get(f"{check.node}/{check.check_id}", 0)

    def show(self, at: int) -> Markup:
        """Return HTML for the time since ``at``; for 0, "more than" the server's
        uptime.
        """
        if at:
            return ago(at / S, self._now / S)
        if not self.known.started:
            return Markup("")
        ran = (self._now - self.known.started) / S
        return Markup(
            '<span class="soft" title="before this server started">&gt; {}</span>'
        ).format(format_span(ran))


async def ages(visit: PageRequest) -> CheckAges:
    """Fetch the times of check state changes. A Consul server provides none."""
    nothing: Changes | None = None
    return CheckAges(await visit.read_or(nothing, "Internal.Changes", follow=False))
