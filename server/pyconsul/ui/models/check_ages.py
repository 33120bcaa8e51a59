"""The times at which health checks last changed state, as recorded by a server."""

from __future__ import annotations

from collections.abc import Iterable
from time import time_ns

from markupsafe import Markup

from pyconsul.types.records import HealthCheck
from pyconsul.types.timeline.records import Changes
from pyconsul.ui.filters import ago, check_state, format_span
from pyconsul.ui.page import PageRequest

S = 1_000_000_000


class CheckAges:
    """The times at which health checks last changed status.

    No times are known if the server keeps no change history.
    """

    def __init__(self, known: Changes | None, now: int = 0) -> None:
        self.known = known or Changes()
        self._now = now or time_ns()

    def changed(self, checks: Iterable[HealthCheck]) -> int:
        """Return the time of the most recent status change among ``checks``.

        The time is in Unix nanoseconds, or 0 if it is unknown.
        """
        return max(map(self._since, checks), default=0)

    def lasts(self, checks: Iterable[HealthCheck], state: str) -> int:
        """Return the earliest time at which one of ``checks`` entered the status
        ``state``.

        Only checks that still have this status are considered. The time is in Unix
        nanoseconds, or 0 if it is unknown.
        """
        return min(
            (self._since(check) for check in checks if check_state(check) == state),
            default=0,
        )

    def _since(self, check: HealthCheck) -> int:
        return self.known.since.get(f"{check.node}/{check.check_id}", 0)

    def show(self, at: int) -> Markup:
        """Return HTML that shows the time elapsed since ``at`` (Unix nanoseconds).

        If ``at`` is 0 (unknown), show the age of the history as a lower bound, such as
        ``> 3 h``.
        """
        if at:
            return ago(at / S, self._now / S)
        if not self.known.started:
            return Markup("")
        ran = (self._now - self.known.started) / S
        return Markup(
            '<span class="soft" title="before the history began">&gt; {}</span>'
        ).format(format_span(ran))


async def ages(visit: PageRequest) -> CheckAges:
    """Fetch the times at which health checks last changed status.

    The result is empty if the server is HashiCorp Consul, which does not record them.
    """
    nothing: Changes | None = None
    known = await visit.read_or(
        nothing, "Internal.Changes", follow=False, shows_overrides=True
    )
    return CheckAges(known, visit.now_ns())
