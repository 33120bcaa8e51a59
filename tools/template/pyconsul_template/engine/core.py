"""The dependency engine, which decides when to render each template. It does no I/O.

Each render reports the queries that it used. The engine stores these queries for each
template, and schedules a new render when one of their results changes.

A render can discover new queries, so rendering and waiting repeat until a render has
all its data. Such a render is called complete. The next render waits until each new
query has a result or has failed, so that thousands of first results cause one render.
Any other change ends that wait, because the template might no longer need the queries.

After a complete render, the queries that it used replace the template's stored queries.
An incomplete render also keeps the stored queries that have a result, because a loop
over pending data does not run the queries in its body.

A template's ``wait`` setting has a minimum and a maximum time, and delays every render
except the initial one. The render starts when the data has been unchanged for the
minimum time, or when the oldest unrendered change reaches the maximum time.

All times are monotonic seconds. The cost of recording a changed result is proportional
to the number of templates that use the query.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence

from msgspec import Struct, field

from pyconsul_template.data.result import Outcome
from pyconsul_template.settings.plans import Wait
from pyconsul_toolkit.watches.debounce import Burst

BLOCKED_REPORT_AFTER_S = 10.0
"""Seconds after which a blocked template is reported, with the data that it waits
for.
"""
BLOCKED_REPORT_EVERY_S = 60.0
CAUSES_MAX = 8
"""Maximum number of changed queries to list in a render's log line."""


class _Template[Q: Hashable](Struct):
    wait: Wait | None
    used: frozenset[Q] = frozenset()
    pinned: frozenset[Q] = frozenset()
    """Further queries that ``keep_last_good`` needs."""
    waiting: set[Q] = field(default_factory=set[Q])
    in_flight: set[Q] = field(default_factory=set[Q])
    """The queries in ``waiting`` that delay the next render."""
    missing: frozenset[Q] = frozenset()
    is_rendered: bool = False
    is_inherited: bool = False
    """Whether the destination was rendered before the last reload."""
    is_tried: bool = False
    """Whether a render has had all the results that it could get."""
    burst: Burst | None = None
    blocked_since: float | None = None
    report_at: float = 0.0
    causes: dict[Q, None] = field(default_factory=dict[Q, None])

    def due_at(self) -> float | None:
        """Return when this changed template is due, or ``None`` while it lacks data."""
        if self.in_flight:
            return None
        return self.burst.ends_at() if self.burst and self.is_rendered else 0.0


class Engine[Q: Hashable]:
    """Decides when to render each template, based on changes to its query results.

    Templates are identified by their index in the configuration.
    """

    def __init__(
        self, waits: Sequence[Wait | None], now: float, inherited: Iterable[int] = ()
    ) -> None:
        """``inherited`` lists the templates that had output before a reload."""
        report_at = now + BLOCKED_REPORT_AFTER_S
        self._templates = [
            _Template[Q](wait, blocked_since=now, report_at=report_at) for wait in waits
        ]
        for index in inherited:
            self._templates[index].is_inherited = True
        self._users: dict[Q, set[int]] = {}
        self._changed = set(range(len(waits)))
        self._unrendered = len(waits)
        self.has_dropped = False
        """Whether a query has lost its last template, so that it can be stopped.

        The caller resets this flag.
        """

    def changed(self, query: Q, now: float) -> bool:
        """Record a new result of ``query``; return whether a render is scheduled."""
        may_be_due = False
        for index in self._users.get(query, ()):
            template = self._templates[index]
            self.touch(index, now, query)
            may_be_due |= not template.in_flight
            if len(template.causes) < CAUSES_MAX:
                template.causes[query] = None
        return may_be_due

    def failed(self, query: Q) -> None:
        """Stop delaying renders for the first result of ``query``."""
        for index in self.users(query):
            self._templates[index].in_flight.discard(query)
            self._templates[index].is_tried |= not self.is_rendering(index)

    def retry(self, index: int) -> None:
        """Schedule a render of template ``index`` without starting its ``wait``."""
        self._changed.add(index)

    def touch(self, index: int, now: float, query: Q | None = None) -> None:
        """Schedule a render of template ``index``, whose ``query`` or files changed."""
        template = self._templates[index]
        if query in template.waiting:
            template.waiting.remove(query)
            template.in_flight.discard(query)
        else:
            template.in_flight.clear()
        if template.burst is not None:
            template.burst.changed(now)
        elif template.wait is not None:
            template.burst = Burst(template.wait.min_s, template.wait.max_s, now)
        self._changed.add(index)

    def due(self, now: float) -> list[int]:
        """Return the indexes of the templates to render now, in ascending order."""
        return sorted(index for index, at in self._due_times() if at <= now)

    def _due_times(self) -> Iterator[tuple[int, float]]:
        for index in self._changed:
            if (at := self._templates[index].due_at()) is not None:
                yield index, at

    def rendered(self, index: int, outcome: Outcome[Q], now: float) -> tuple[Q, ...]:
        """Record which queries template ``index`` used in the render that just ended.

        Returns the queries whose changes triggered that render.
        """
        template = self._templates[index]
        used = outcome.used
        if not outcome.complete:
            used |= template.used - template.waiting
        self._replace(index, template.used, used, template.pinned)
        template.used = used
        template.waiting = set(outcome.waiting)
        template.in_flight = set(outcome.waiting)
        template.missing = outcome.missing
        template.burst = None
        template.is_tried |= not outcome.waiting
        self._changed.discard(index)
        if outcome.complete:
            self.mark_rendered(index)
        if not (outcome.waiting or outcome.missing):
            template.blocked_since = None
        elif template.blocked_since is None:
            template.blocked_since = now
            template.report_at = now + BLOCKED_REPORT_AFTER_S
        causes = tuple(template.causes)
        template.causes = {}
        return causes

    def mark_rendered(self, index: int) -> None:
        """Record that a template has had a complete render."""
        self._unrendered -= not self._templates[index].is_rendered
        self._templates[index].is_rendered = True

    def pin(self, index: int, queries: frozenset[Q]) -> None:
        """Set the queries that a template follows even if its render skips them."""
        template = self._templates[index]
        self._replace(index, template.pinned, queries, template.used)
        template.pinned = queries

    def _replace(
        self, index: int, old: frozenset[Q], new: frozenset[Q], kept: frozenset[Q]
    ) -> None:
        for query in old - new - kept:
            self._forget(query, index)
        for query in new - old:
            self._users.setdefault(query, set()).add(index)

    def _forget(self, query: Q, index: int) -> None:
        users = self._users[query]
        users.discard(index)
        if not users:
            del self._users[query]
            self.has_dropped = True

    def wanted(self) -> set[Q]:
        """Return the queries that any template needs; all others can be dropped."""
        return set(self._users)

    def is_rendered(self, index: int) -> bool:
        """Return whether a template has been rendered completely at least once."""
        return self._templates[index].is_rendered

    def has_output(self, index: int) -> bool:
        """Return whether a template is rendered, or is blocked but has earlier output.

        After a reload, commands still wait for the templates that can be rendered.
        """
        template = self._templates[index]
        return template.is_rendered or (template.is_inherited and template.is_tried)

    def all_have_output(self) -> bool:
        """Return whether no template keeps the children from starting or reloading."""
        indexes = range(len(self._templates))
        return self.all_rendered() or all(map(self.has_output, indexes))

    def due_at(self, index: int) -> float | None:
        """Return the time at which template number ``index`` must next be rendered.

        Returns ``None`` if no render of that template is scheduled.
        """
        return self._templates[index].due_at() if index in self._changed else None

    def is_rendering(self, index: int) -> bool:
        """Return whether a render is scheduled, or is waiting for first results."""
        return index in self._changed or bool(self._templates[index].in_flight)

    def all_rendered(self) -> bool:
        """Return whether every template has been rendered completely at least once."""
        return self._unrendered == 0

    def all_fetched(self) -> bool:
        """Return whether all queries have results and no render is pending."""
        return not self._changed and not any(t.waiting for t in self._templates)

    def missing(self) -> dict[int, frozenset[Q]]:
        """Return the queries that each blocked template waits for, by template index.

        A template is blocked if a query has no result yet or if required data does not
        exist.
        """
        return {
            index: template.missing | template.waiting
            for index, template in enumerate(self._templates)
            if template.missing or template.waiting
        }

    def lacks_data(self, index: int) -> bool:
        """Return whether a template has all results, but required data is missing."""
        template = self._templates[index]
        is_pending = bool(template.waiting) or index in self._changed
        return bool(template.missing) and not is_pending

    def blocked_for(self, now: float) -> float:
        """Return how many seconds the longest-blocked template has waited for data."""
        since = [
            t.blocked_since for t in self._templates if t.blocked_since is not None
        ]
        return max((now - at for at in since), default=0.0)

    def reports(self, now: float) -> dict[int, frozenset[Q]]:
        """Return the templates that have waited for data long enough to log a warning.

        The result maps each template's index to the queries that it is waiting for. A
        returned template is not returned again for ``BLOCKED_REPORT_EVERY_S`` seconds.
        """
        due: dict[int, frozenset[Q]] = {}
        for index, template in enumerate(self._templates):
            if template.blocked_since is not None and template.report_at <= now:
                template.report_at = now + BLOCKED_REPORT_EVERY_S
                if needs := template.missing | template.waiting:
                    due[index] = needs
        return due

    def next_timer(self) -> float | None:
        """Return the time of the next render or of the next warning about missing data.

        The time can be in the past. Returns ``None`` if neither is scheduled.
        """
        times = [at for _, at in self._due_times()]
        times += [t.report_at for t in self._templates if t.blocked_since is not None]
        return min(times, default=None)

    def users(self, query: Q) -> Iterable[int]:
        """Return the indexes of the templates that use ``query``."""
        return self._users.get(query, ())
