"""Sans-IO scheduler that decides when to refresh views that have no connection.

Such a "parked" view would otherwise have to be polled. Instead, a *sentinel* blocks on
behalf of many views. It is a blocking query with a small response, whose index advances
whenever the result of any of those views might have changed.

- Services, nodes and checks use ``catalog/services``, and ``catalog/nodes`` and
  ``health/state/any`` with a filter that matches nothing. The indexes of these
  endpoints cover whole tables.
- KV views use a recursive listing of their common prefix. The ModifyIndex of each key
  shows which keys changed, so only those views are refreshed. If the prefix has too
  many other keys, the sentinel lists only the prefix's own name, whose index covers all
  keys under it.

When a sentinel's index advances, its views are refreshed in a "sweep". They read from
the leader, because a follower might lag behind the sentinel's server. A token bucket
limits sweeps to the request rate of polling, or of one view with a connection if that
is higher, and allows a burst of a few sweeps. A sweep is postponed if exactly one view
with a connection has already reported the same index.

While its sentinels report no change, a view is still refreshed occasionally as a
safeguard. A view without working sentinels is polled.

Source: ``X-Consul-Index`` per endpoint, in Consul's "Blocking Queries" documentation.
"""

from __future__ import annotations

import heapq
import math
import random
from bisect import bisect_left
from collections.abc import Iterable, Mapping

import msgspec

from ..queries import Kind, Query
from .core import Rules

KV_MAX = 8
"""Maximum KV sentinels per datacenter; beyond that, parent prefixes are watched."""
COALESCE_S = 0.02
"""Seconds to wait for more index changes, or for a view to explain the change."""
SWEEPS_MAX = 6.0
"""Burst size of the refresh budget, in full sweeps."""
PARTIAL_SWEEP_S = 0.5
"""Seconds of budget to accumulate for a partial sweep when the budget is used up."""
HOT_UPDATES = 50
"""A changed view is refreshed with priority for this many sentinel updates."""
HOT_SHARE = 4
"""Recently changed views get at most one in this many slots of a partial sweep."""
EXPLAINED_MAX = 64
REJECTED_RETRY_S = 600.0
"""Seconds to wait before retrying a sentinel that was rejected or unusable."""
UNKNOWN = -1
KV_PATH = len("/v1/kv/")
_NO_NODE = 'Node == ""'
_KNOWN = frozenset(
    ("dc", "near", "tag", "passing", "filter", "recurse", "keys", "separator")
)
_SERVICE = ("/v1/health/service/", "/v1/catalog/service/")
_CHECKS = ("/v1/health/checks/", "/v1/health/state/", "/v1/health/node/")


def _sentinel_query(path: str, query: Query, *params: tuple[str, str]) -> Query:
    dc = tuple(param for param in query.params if param[0] == "dc")
    return Query(path, (*params, *dc), Kind.JSON)


def _nodes(query: Query) -> Query:
    return _sentinel_query("/v1/catalog/nodes", query, ("filter", _NO_NODE))


def _checks(query: Query) -> Query:
    return _sentinel_query("/v1/health/state/any", query, ("filter", _NO_NODE))


def _services(query: Query) -> Query:
    return _sentinel_query("/v1/catalog/services", query)


def supports_sentinels(query: Query) -> bool:
    """Return whether sentinels can watch for changes to this query."""
    return bool(_guards(query)) or _is_kv(query)


def _is_kv(query: Query) -> bool:
    is_plain = all(name in _KNOWN for name, _ in query.params)
    return is_plain and query.blocking and query.path.startswith("/v1/kv/")


def _guards(query: Query) -> tuple[Query, ...]:
    """Return the sentinels of a catalog or health query; empty if it has none."""
    if not (query.blocking and query.monotonic):
        return ()
    if any(name not in _KNOWN for name, _ in query.params):
        return ()
    path = query.path
    if path.startswith(_SERVICE):
        return _services(query), _checks(query), _nodes(query)
    if path.startswith(_CHECKS):
        return (_checks(query),)
    if path.startswith("/v1/catalog/node/"):
        return _services(query), _nodes(query)
    if path == "/v1/catalog/nodes":
        return (_nodes(query),)
    return ()


def kv_prefixes(paths: Iterable[str]) -> dict[str, str]:
    """Map each KV path to a prefix to watch, using at most KV_MAX prefixes.

    The prefix is the path's parent, with a trailing slash, or a higher ancestor if
    there would be too many prefixes. ``""`` is the whole store.
    """
    prefixes = {path: path[: path.rfind("/") + 1] for path in paths}
    depth = max((prefix.count("/") for prefix in prefixes.values()), default=0)
    while len(set(prefixes.values())) > KV_MAX:
        depth -= 1
        prefixes = {path: _cut(prefix, depth) for path, prefix in prefixes.items()}
    return prefixes


def _cut(prefix: str, depth: int) -> str:
    if prefix.count("/") <= depth:
        return prefix
    return "".join(f"{name}/" for name in prefix.split("/")[:depth])


def _listing(prefix: str, query: Query) -> Query:
    """Return the sentinel query that lists a KV prefix recursively."""
    return _sentinel_query(f"/v1/kv/{prefix}", query, ("recurse", ""))


def is_listing(sentinel: Query) -> bool:
    """Return whether a sentinel is a KV listing, which shows the changed keys."""
    return ("recurse", "") in sentinel.params


def key_names_query(listing: Query) -> Query:
    """Return the query that lists only the key names of a listing's prefix."""
    return _sentinel_query(listing.path, listing, ("keys", ""))


def _kv_sentinel(prefix: str, query: Query) -> Query:
    # Without the trailing slash, the response has only the prefix's own name and the
    # names of siblings that begin with it.
    path = f"/v1/kv/{prefix.removesuffix('/')}"
    return _sentinel_query(path, query, ("keys", ""), ("separator", "/"))


def is_under_prefix(query: Query) -> bool:
    """Return whether a KV query is under a prefix that one sentinel could watch."""
    return _is_kv(query) and "/" in query.path[KV_PATH:]


Versions = Mapping[str, int]
"""The ModifyIndex of each key under a prefix."""


def _changed_keys(old: Versions, new: Versions) -> list[str]:
    """Return the keys that were added, deleted or modified, in sorted order."""
    return sorted({key for key, _ in old.items() ^ new.items()})


def _covers(query: Query, changed: list[str]) -> bool:
    """Return whether a KV query covers any of the sorted ``changed`` keys."""
    path = query.path[KV_PATH:]
    at = bisect_left(changed, path)
    if at == len(changed):
        return False
    return changed[at] == path if _is_one_key(query) else changed[at].startswith(path)


def _is_one_key(query: Query) -> bool:
    return not any(name in ("recurse", "keys") for name, _ in query.params)


class _Parked(msgspec.Struct):
    """The scheduling state of a parked view."""

    guards: tuple[Query, ...]
    index: int
    """The index of the view's data when it was parked."""
    due_at: float = 0.0
    seen: int = -1
    """The sentinel update count when the view was last refreshed; -1 while polling."""
    requested_at: int = -1
    affected_at: int = 0
    """The number of the last sentinel update that might have affected the view."""
    in_flight: bool = False
    changed: int = 0
    """The sentinel update count when the view's data last changed."""


class DueRefresh(msgspec.Struct, frozen=True):
    """A parked view that must be refreshed now."""

    query: Query
    certain: bool
    """Whether to read from the leader, so the result is as new as the sentinel's."""


class MultiplexCore:
    """Schedules the refreshes of parked views; ``now`` is monotonic seconds."""

    def __init__(self, rules: Rules, rng: random.Random) -> None:
        self._rules = rules
        self._random = rng
        self._parked: dict[Query, _Parked] = {}
        self._last_update: dict[Query, int] = {}
        """The number of the last update of each working sentinel."""
        self._versions: dict[Query, Versions] = {}
        """The last key versions of each listing, kept while the listing is failing."""
        self._refused: dict[Query, float] = {}
        self._count = 0
        self._timers: list[tuple[float, int, Query]] = []
        self._timer_count = 0
        self._dirty: set[Query] = set()
        self._dirty_since = 0.0
        self._pending: set[int] = set()
        self._explained: dict[int, str] = {}
        """The path of the only view that changed at each index; "" if several did."""
        self._budget = 0.0
        self._refilled_at = -math.inf
        """Starts at minus infinity, so that the budget is initially full."""
        self._wanted: frozenset[Query] | None = None

    def __len__(self) -> int:
        return len(self._parked)

    @property
    def guarded(self) -> int:
        """The number of views that are waiting for a sentinel instead of polling."""
        return sum(one.seen >= 0 for one in self._parked.values())

    def __contains__(self, query: Query) -> bool:
        return query in self._parked

    def park(self, query: Query, now: float, index: int = 0) -> None:
        """Start tracking a view that has data at ``index`` but no connection."""
        one = self._parked[query] = _Parked(_guards(query), index)
        self._wanted = None
        self._schedule_poll(query, one, now)
        if self._is_guarded(one):
            self._mark_dirty([query], now)

    def drop(self, query: Query) -> None:
        """Stop tracking a parked view."""
        if self._parked.pop(query, None) is not None:
            self._wanted = None
            self._dirty.discard(query)

    def sentinels(self, now: float) -> frozenset[Query]:
        """Return the sentinel queries that should be running."""
        if self._wanted is None or any(at <= now for at in self._refused.values()):
            self._refused = {q: at for q, at in self._refused.items() if at > now}
            self._group(now)
            guards = {g for one in self._parked.values() for g in one.guards}
            self._wanted = frozenset(guards - self._refused.keys())
            for unused in self._versions.keys() - self._wanted:
                del self._versions[unused]
        return self._wanted

    def covered_views(self, sentinel: Query) -> int:
        """Return the number of parked views that a sentinel covers."""
        return sum(sentinel in one.guards for one in self._parked.values())

    def is_covered_by_listing(self, query: Query) -> bool:
        """Return whether a KV listing reports a view's changes, without a
        connection.
        """
        one = self._parked.get(query)
        return one is not None and any(map(is_listing, one.guards))

    def _group(self, now: float) -> None:
        """Assign sentinels to the KV views, separately for each datacenter."""
        stores: dict[str, list[tuple[Query, _Parked]]] = {}
        for query, one in self._parked.items():
            if _is_kv(query):
                dc = dict(query.params).get("dc", "")
                stores.setdefault(dc, []).append((query, one))
        for found in stores.values():
            # Keep the assignment if every view has a sentinel; removals need no change.
            if all(one.guards for _, one in found):
                continue
            prefixes = kv_prefixes(query.path[KV_PATH:] for query, _ in found)
            for query, one in found:
                prefix = prefixes[query.path[KV_PATH:]]
                guard = _listing(prefix, query)
                if guard in self._refused:
                    guard = _kv_sentinel(prefix, query)
                if (guard,) != one.guards:
                    one.guards, one.seen = (guard,), -1
                    if self._is_guarded(one):
                        self._catch_up({query: one}, now)

    def sentinel_updated(
        self,
        sentinel: Query,
        index: int,
        now: float,
        versions: Versions | None = None,
    ) -> None:
        """Record a sentinel's first or changed index and mark its views for refresh.

        For a listing, ``versions`` limits this to the views whose keys changed.
        """
        self._count += 1
        is_first = sentinel not in self._last_update
        self._last_update[sentinel] = self._count
        members = {q: one for q, one in self._parked.items() if sentinel in one.guards}
        if versions is not None:
            old = self._versions.get(sentinel)
            self._versions[sentinel] = versions
            if old is not None:
                changed = _changed_keys(old, versions)
                members = {q: o for q, o in members.items() if _covers(q, changed)}
            # Versions are exact, so do not wait for another view to explain the index.
            index = UNKNOWN
        for one in members.values():
            one.affected_at = self._count
        found = {
            query: one
            for query, one in members.items()
            if self._is_guarded(one) and not one.in_flight
        }
        if is_first:
            self._catch_up(found, now)
        elif found:
            self._mark_dirty(found, now, index)

    def _catch_up(self, found: Mapping[Query, _Parked], now: float) -> None:
        """Refresh the views that might have changed before their sentinel started.

        A single-key view is skipped if the listing shows that its key is unchanged.
        """
        for query, one in found.items():
            versions = self._versions.get(one.guards[0], {})
            version = versions.get(query.path[KV_PATH:], 0)
            if _is_one_key(query) and 0 < version <= one.index:
                one.seen = self._count
                self._schedule_poll(query, one, now)
            else:
                self._mark_dirty([query], now)

    def failed(self, sentinel: Query, now: float, *, is_refused: bool = False) -> None:
        """Record that a sentinel failed, so that its views fall back to polling.

        With ``is_refused``, the sentinel is not retried for ``REJECTED_RETRY_S``
        seconds.
        """
        if is_refused:
            self._refused[sentinel] = now + REJECTED_RETRY_S
            self._wanted = None
        if self._last_update.pop(sentinel, None) is None and not is_refused:
            return
        for query, one in self._parked.items():
            if sentinel not in one.guards:
                continue
            if is_refused and is_listing(sentinel):
                # Regroup the view, so that it gets the names-only sentinel.
                one.guards = ()
            self._dirty.discard(query)
            if one.seen >= 0:
                one.seen = -1
                if not one.in_flight:
                    self._schedule_poll(query, one, now)

    def record_change(self, query: Query, index: int) -> None:
        """Record that a view with its own connection changed at this index."""
        if not supports_sentinels(query):
            return
        # A write that changed several views might also have changed parked views.
        is_only = self._explained.get(index, query.path) == query.path
        self._explained[index] = query.path if is_only else ""
        while len(self._explained) > EXPLAINED_MAX:
            del self._explained[next(iter(self._explained))]

    def due(self, now: float) -> list[DueRefresh]:
        """Return the views to refresh now; call ``refreshed`` for each afterwards."""
        found: list[Query] = []
        sweep_at = self._sweep_at(now)
        if sweep_at is not None and sweep_at <= now:
            found = self._pick_batch(max(int(self._budget), 1))
            self._budget -= len(found)
            self._dirty.difference_update(found)
        swept = set(found)
        while self._timers and self._timers[0][0] <= now:
            at, _, query = heapq.heappop(self._timers)
            one = self._parked.get(query)
            is_due = one is not None and one.due_at == at and not one.in_flight
            if is_due and query not in swept:
                self._dirty.discard(query)
                found.append(query)
        due: list[DueRefresh] = []
        for query in found:
            one = self._parked[query]
            is_certain = self._is_guarded(one)
            one.in_flight = True
            one.requested_at = self._count if is_certain else -1
            due.append(DueRefresh(query, is_certain))
        return due

    def refreshed(
        self, query: Query, now: float, *, is_answered: bool, has_changed: bool = False
    ) -> None:
        """Record the outcome of refreshing a view that ``due`` returned."""
        one = self._parked.get(query)
        if one is None:
            return
        one.in_flight = False
        one.seen = one.requested_at if is_answered and self._is_guarded(one) else -1
        if has_changed:
            one.changed = self._count
        if self._is_guarded(one) and is_answered and one.affected_at > one.seen:
            self._mark_dirty([query], now)
        self._schedule_poll(query, one, now)

    def next_timer(self, now: float) -> float | None:
        """Return the next time at which ``due`` might return a view, or ``None``."""
        while self._timers:
            at, _, query = self._timers[0]
            one = self._parked.get(query)
            if one is not None and one.due_at == at and not one.in_flight:
                break
            heapq.heappop(self._timers)
        times = [at for at in (self._sweep_at(now),) if at is not None]
        times += [at for at, _, _ in self._timers[:1]]
        return min(times, default=None)

    def _is_guarded(self, one: _Parked) -> bool:
        return bool(one.guards) and all(
            guard in self._last_update for guard in one.guards
        )

    def _mark_dirty(
        self, queries: Iterable[Query], now: float, index: int = UNKNOWN
    ) -> None:
        """Mark views for refresh because of a change at this index."""
        if not self._dirty:
            self._dirty_since = now
            self._pending.clear()
        self._dirty.update(queries)
        self._pending.add(index)

    def _pick_batch(self, count: int) -> list[Query]:
        """Pick ``count`` dirty views: recently changed ones first, then the stalest.

        The share of recently changed views is limited, so that they cannot starve
        others.
        """
        views = self._parked
        since = max(self._count - HOT_UPDATES, 0)
        hot = [query for query in self._dirty if views[query].changed > since]
        hot.sort(key=lambda query: -views[query].changed)
        oldest = sorted(self._dirty, key=lambda query: views[query].seen)
        if count < len(self._dirty):
            hot = hot[: -(-count // HOT_SHARE)]
        first = dict.fromkeys([*hot, *oldest])
        return list(first)[:count]

    def _sweep_at(self, now: float) -> float | None:
        """Return the earliest time to refresh the dirty views, or ``None`` if none
        is.
        """
        if not self._dirty:
            return None
        # A small group gets at least the rate of one view with a connection.
        rate = max(len(self._parked) / self._rules.poll_interval, self._rules.rate)
        most = SWEEPS_MAX * len(self._parked)
        passed = max(now - self._refilled_at, 0.0)
        self._refilled_at = max(now, self._refilled_at)
        self._budget = min(self._budget + passed * rate, most)
        is_known = all(map(self._explained.get, self._pending))
        hold_off = self._rules.poll_interval if is_known else COALESCE_S
        # Prefer frequent partial sweeps to one late full sweep.
        missing = min(len(self._dirty), rate * PARTIAL_SWEEP_S) - self._budget
        return max(
            self._dirty_since + hold_off, now + missing / rate if missing > 0 else 0
        )

    def _schedule_poll(self, query: Query, one: _Parked, now: float) -> None:
        rules = self._rules
        if one.seen >= 0:
            # Use wide jitter, because a sweep restarts all timers at the same time.
            delay = rules.guarded_interval * self._random.uniform(0.5, 1.5)
        else:
            delay = rules.poll_interval * self._random.uniform(0.9, 1.1)
        one.due_at = now + delay
        self._timer_count += 1
        heapq.heappush(self._timers, (one.due_at, self._timer_count, query))
