"""The times at which health checks last changed state, as recorded by a server."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from time import time_ns

from markupsafe import Markup

from pyconsul.types.records import HealthCheck
from pyconsul.types.timeline.records import Changes
from pyconsul.ui.filters import ago, check_state, format_span
from pyconsul.ui.page import PageRequest

S = 1_000_000_000
UNKNOWN = Markup('<span class="soft">unknown</span>')
_NAMED_MAX = 2000
"""The most checks or keys that a request names. A page with more reads all times."""


class CheckAges:
    """The times at which health checks last changed status.

    No times are known if the server keeps no change history.
    """

    def __init__(
        self, known: Changes | None, now: int = 0, *, is_unknown: bool = False
    ) -> None:
        self.known = known or Changes()
        self.is_unknown = is_unknown
        """Whether the read has failed, although the server might have the times."""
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
        return self.known.since.get(_path(check), 0)

    def show(self, at: int) -> Markup:
        """Return HTML that shows the time elapsed since ``at`` (Unix nanoseconds).

        If ``at`` is 0 (unknown), show the age of the history as a lower bound, such as
        ``> 3 h``.
        """
        if at:
            return ago(at / S, self._now / S)
        if not self.known.started:
            return UNKNOWN if self.is_unknown else Markup("")
        ran = (self._now - self.known.started) / S
        return Markup(
            '<span class="soft" title="before the history began">&gt; {}</span>'
        ).format(format_span(ran))


def _path(check: HealthCheck) -> str:
    return f"{check.node}/{check.check_id}"


def few(names: Iterable[str]) -> list[str] | None:
    """Return the names for a request's filter, or ``None`` if there are too many."""
    first = [*islice(names, _NAMED_MAX + 1)]
    return first if len(first) <= _NAMED_MAX else None


async def ages(
    visit: PageRequest, checks: Iterable[HealthCheck] | None = None
) -> CheckAges:
    """Fetch the times at which these health checks, or else all, last changed status.

    The result is empty if the server is HashiCorp Consul, which does not record them.
    """
    known: Changes | None = await visit.read_or(
        None,
        "Internal.Changes",
        follow=False,
        shows_overrides=True,
        only_checks=None if checks is None else few(map(_path, checks)),
    )
    is_unknown = visit.missing.is_unknown("Internal.Changes")
    return CheckAges(known, visit.now_ns(), is_unknown=is_unknown)
