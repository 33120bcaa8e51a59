"""The current and the last good inputs of one template."""

from __future__ import annotations

import math
from collections.abc import Iterable

from pyconsul_client.queries import Kind, Query
from pyconsul_template.data.source import (
    Entry,
    denied_without_token,
    is_consul,
    wholly_denied,
)
from pyconsul_template.last_good.changes import KEY_KINDS, Difference, Results
from pyconsul_template.last_good.key_barrier import KeyBarrier
from pyconsul_template.last_good.state_file import Saved
from pyconsul_template.last_good.transactions import linked

FIRST_RESULT_S = 5.0
"""Seconds after which a lookup without a result counts as a bad input."""


class Inputs:
    """Knows which lookups a template has, and which of their results were good."""

    def __init__(self, saved: Saved, barrier: KeyBarrier, *, has_rollout: bool) -> None:
        self._barrier = barrier
        # Plain JSON includes private keys. A rollout holds back KV data itself.
        self._excluded = (Kind.JSON, *(KEY_KINDS if has_rollout else ()))
        self.good = {q: d for q, d in saved.results.items() if self._can_keep(q)}
        """The results from which the last accepted output was rendered."""
        self.entries: frozenset[Entry] = frozenset()
        """The lookups of that output, and of the attempts to replace it."""
        self._keepable: set[Entry] = set()
        self._keys: set[Entry] = set()
        self._deadlines: dict[Entry, float] = {}
        barrier.released = {q: d for q, d in self.good.items() if q.kind in KEY_KINDS}
        barrier.writes = saved.writes

    def _can_keep(self, query: Query) -> bool:
        return is_consul(query) and query.kind not in self._excluded

    def follow(self, entries: frozenset[Entry], now: float) -> None:
        """Replace the set of lookups."""
        for entry in entries - self.entries:
            if not entry.view.ready:
                self._deadlines[entry] = now + FIRST_RESULT_S
            if self._can_keep(entry.query):
                self._keepable.add(entry)
                if entry.query.kind in KEY_KINDS:
                    self._keys.add(entry)
        for entry in self.entries - entries:
            self._keepable.discard(entry)
            self._keys.discard(entry)
            self._deadlines.pop(entry, None)
        self.entries = entries
        self._barrier.follow([*self._keys])

    def _unanswered(self) -> dict[Entry, float]:
        self._deadlines = {e: t for e, t in self._deadlines.items() if not e.view.ready}
        return self._deadlines

    def overdue(self, now: float) -> list[Entry]:
        """Return the lookups whose first result is no longer awaited."""
        return [entry for entry, at in self._unanswered().items() if at <= now]

    def next_deadline(self, now: float) -> float:
        """Return when the next wait for a first result ends, or infinity."""
        deadlines = (at for at in self._unanswered().values() if at > now)
        return min(deadlines, default=math.inf)

    @property
    def is_readable(self) -> bool:
        """Whether Consul has returned anything, which a revoked token prevents."""
        entries = self._keepable
        return any(entry.view.ready for entry in entries) and not (
            wholly_denied(entries) or denied_without_token(self.entries)
        )

    def withheld(self) -> Results:
        """Return the previous results of the keys that the barrier has not released."""
        barrier = self._barrier
        return {e.query: barrier.released[e.query] for e in barrier.unreleased()}

    def results(self, entries: Iterable[Entry]) -> Results:
        """Return the results that can be kept, as the template sees them now."""
        own = self._keepable.intersection(entries)
        return {entry.query: entry.view.data for entry in own if entry.view.ready}

    def difference(self, accepted: Results) -> Difference:
        """Return the changes since ``accepted``."""
        current = self.results(self.entries) | self.withheld()
        return Difference(accepted, current, linked(self._barrier.writes))

    def saved(self) -> Saved:
        """Return what must survive a restart or reload."""
        return Saved(self.good, self._barrier.writes)
