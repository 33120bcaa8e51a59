"""Which views that cannot wait are to be asked again, and when; without I/O.

A view without a connection of its own would have to be polled. Instead a
*sentinel* waits for many: a blocking query with a tiny answer, whose index moves
whenever an answer of any of them may have changed.

* Services, nodes and checks: ``catalog/nodes`` and ``health/state/any`` with a
  filter that nothing passes, and ``catalog/services``; their indexes are those of
  whole tables.
* KV: the keys of the folder many views are of, which tell by their indexes what
  has changed: one connection does the work of hundreds. Where a folder has too
  much else, the names below it, cut after the folder, so that there is one; its
  index is that of all keys below.

When a sentinel moves, the views it stands for are asked again, of the leader: a
follower may not know yet what the sentinel's server knows. In the
long run this asks no more than polling would, or than one view may with a
connection: a sweep over all of them costs what polls would have cost, and only a
few may be had in advance. A move that one view with a
connection, and no other, has told of already is no hurry. Of a folder whose keys
are known only the views that changed are asked.

While its sentinels say nothing, a view is asked rarely, to be safe; without
working sentinels it is polled.

Source: ``X-Consul-Index`` by endpoint, Consul documentation "Blocking Queries".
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
"""Sentinels for the KV store of one datacenter; of more folders, those above."""
COALESCE_S = 0.02
"""How long to wait for more moves, and for views that tell of the same."""
SWEEPS_MAX = 6.0
"""Sweeps that may follow each other at once."""
SHARE_S = 0.5
"""How long to save for the part of a sweep, when there were too many."""
HOT_MOVES = 50
"""Moves of sentinels for which a view that changed is asked first."""
HOT_SHARE = 4
"""Such views are a quarter of those that are asked at a time."""
EXPLAINED_MAX = 64
REFUSED_S = 600.0
"""How long to leave a sentinel alone that the server did not want to answer."""
UNKNOWN = -1
KV_PATH = len("/v1/kv/")
_NO_NODE = 'Node == ""'
_KNOWN = frozenset(
    ("dc", "near", "tag", "passing", "filter", "recurse", "keys", "separator")
)
_SERVICE = ("/v1/health/service/", "/v1/catalog/service/")
_CHECKS = ("/v1/health/checks/", "/v1/health/state/", "/v1/health/node/")


def _of(path: str, query: Query, *params: tuple[str, str]) -> Query:
    dc = tuple(param for param in query.params if param[0] == "dc")
    return Query(path, (*params, *dc), Kind.JSON)


def _nodes(query: Query) -> Query:
    return _of("/v1/catalog/nodes", query, ("filter", _NO_NODE))


def _checks(query: Query) -> Query:
    return _of("/v1/health/state/any", query, ("filter", _NO_NODE))


def _services(query: Query) -> Query:
    return _of("/v1/catalog/services", query)


def is_guarded(query: Query) -> bool:
    """Whether there can be sentinels for a view."""
    return bool(_guards(query)) or _is_kv(query)


def _is_kv(query: Query) -> bool:
    is_plain = all(name in _KNOWN for name, _ in query.params)
    return is_plain and query.blocking and query.path.startswith("/v1/kv/")


def _guards(query: Query) -> tuple[Query, ...]:
    """Return the sentinels of a view of the catalog; none for what has none."""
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


def kv_folders(paths: Iterable[str]) -> dict[str, str]:
    """Return a folder for each path, with its slash; at most KV_MAX of them.

    Its own, or where there are too many folders one above. ``""`` is the whole
    store.
    """
    folders = {path: path[: path.rfind("/") + 1] for path in paths}
    depth = max((folder.count("/") for folder in folders.values()), default=0)
    while len(set(folders.values())) > KV_MAX:
        depth -= 1
        folders = {path: _cut(folder, depth) for path, folder in folders.items()}
    return folders


def _cut(folder: str, depth: int) -> str:
    if folder.count("/") <= depth:
        return folder
    return "".join(f"{name}/" for name in folder.split("/")[:depth])


def _listing(folder: str, query: Query) -> Query:
    """Return the sentinel that tells what has changed in a folder."""
    return _of(f"/v1/kv/{folder}", query, ("recurse", ""))


def is_listing(sentinel: Query) -> bool:
    """Whether a sentinel tells by its data what has changed."""
    return ("recurse", "") in sentinel.params


def names_of(listing: Query) -> Query:
    """Return the question for the names of a folder alone."""
    return _of(listing.path, listing, ("keys", ""))


def _kv_sentinel(folder: str, query: Query) -> Query:
    # Without its slash: so the names are cut to the folder's own, and those of
    # others that begin like it.
    path = f"/v1/kv/{folder.removesuffix('/')}"
    return _of(path, query, ("keys", ""), ("separator", "/"))


def is_of_folder(query: Query) -> bool:
    """Whether one connection could serve a view and many others of its folder."""
    return _is_kv(query) and "/" in query.path[KV_PATH:]


Versions = Mapping[str, int]
"""The keys of a folder, each with the index of its last change."""


def _changed_keys(old: Versions, new: Versions) -> list[str]:
    """Return the keys that came, went or have another index, in order."""
    return sorted({key for key, _ in old.items() ^ new.items()})


def _shows(query: Query, changed: list[str]) -> bool:
    """Whether a view shows one of these keys, which are in order."""
    path = query.path[KV_PATH:]
    at = bisect_left(changed, path)
    if at == len(changed):
        return False
    return changed[at] == path if _is_one_key(query) else changed[at].startswith(path)


def _is_one_key(query: Query) -> bool:
    return not any(name in ("recurse", "keys") for name, _ in query.params)


class _Parked(msgspec.Struct):
    """A view that waits for its sentinels."""

    guards: tuple[Query, ...]
    index: int
    """That of its answer when it was parked."""
    due_at: float = 0.0
    seen: int = -1
    """The moves known when its last answer was asked for; -1 when none counts."""
    asked: int = -1
    told: int = 0
    """The last move that may have changed it."""
    is_asking: bool = False
    changed: int = 0
    """The moves known when it last changed."""


class Due(msgspec.Struct, frozen=True):
    """A view to ask now."""

    query: Query
    certain: bool
    """Whether to ask the leader: the answer has to know what a sentinel knew."""


class MultiplexCore:
    """The rules for parked views; ``now`` is monotonic time in seconds."""

    def __init__(self, rules: Rules, rng: random.Random) -> None:
        self._rules = rules
        self._random = rng
        self._parked: dict[Query, _Parked] = {}
        self._moved: dict[Query, int] = {}
        """The sentinels that work, each with its last move."""
        self._versions: dict[Query, Versions] = {}
        """What listings have told, also those that do not work for now."""
        self._refused: dict[Query, float] = {}
        self._count = 0
        self._timers: list[tuple[float, int, Query]] = []
        self._timer_count = 0
        self._dirty: set[Query] = set()
        self._dirty_since = 0.0
        self._pending: set[int] = set()
        self._explained: dict[int, str] = {}
        """The path of the one view that changed, by index; empty for several."""
        self._budget = 0.0
        self._refilled_at = -math.inf
        """The budget is full at first."""
        self._wanted: frozenset[Query] | None = None

    def __len__(self) -> int:
        return len(self._parked)

    @property
    def guarded(self) -> int:
        """How many views are left alone until a sentinel moves."""
        return sum(one.seen >= 0 for one in self._parked.values())

    def __contains__(self, query: Query) -> bool:
        return query in self._parked

    def park(self, query: Query, now: float, index: int = 0) -> None:
        """Take a view that has an answer, with this index, and no connection."""
        one = self._parked[query] = _Parked(_guards(query), index)
        self._wanted = None
        self._wait(query, one, now)
        if self._is_guarded(one):
            self._soil([query], now)

    def drop(self, query: Query) -> None:
        """Forget a view."""
        if self._parked.pop(query, None) is not None:
            self._wanted = None
            self._dirty.discard(query)

    def sentinels(self, now: float) -> frozenset[Query]:
        """Return the sentinels that should be asked."""
        if self._wanted is None or any(at <= now for at in self._refused.values()):
            self._refused = {q: at for q, at in self._refused.items() if at > now}
            self._group(now)
            guards = {g for one in self._parked.values() for g in one.guards}
            self._wanted = frozenset(guards - self._refused.keys())
            for gone in self._versions.keys() - self._wanted:
                del self._versions[gone]
        return self._wanted

    def users(self, sentinel: Query) -> int:
        """Return how many views a sentinel stands for."""
        return sum(sentinel in one.guards for one in self._parked.values())

    def is_told(self, query: Query) -> bool:
        """Whether a view needs no connection: a listing tells of its changes."""
        one = self._parked.get(query)
        return one is not None and any(map(is_listing, one.guards))

    def _group(self, now: float) -> None:
        """Give the KV views their sentinels, those of a datacenter together."""
        stores: dict[str, list[tuple[Query, _Parked]]] = {}
        for query, one in self._parked.items():
            if _is_kv(query):
                dc = dict(query.params).get("dc", "")
                stores.setdefault(dc, []).append((query, one))
        for found in stores.values():
            # While each has one they stay: fewer views need no other.
            if all(one.guards for _, one in found):
                continue
            folders = kv_folders(query.path[KV_PATH:] for query, _ in found)
            for query, one in found:
                folder = folders[query.path[KV_PATH:]]
                guard = _listing(folder, query)
                if guard in self._refused:
                    guard = _kv_sentinel(folder, query)
                if (guard,) != one.guards:
                    one.guards, one.seen = (guard,), -1
                    if self._is_guarded(one):
                        self._catch_up({query: one}, now)

    def answered(
        self,
        sentinel: Query,
        index: int,
        now: float,
        versions: Versions | None = None,
    ) -> None:
        """Take note of a sentinel's first index, or of another.

        A listing's ``versions`` say which of its views that concerns.
        """
        self._count += 1
        is_first = sentinel not in self._moved
        self._moved[sentinel] = self._count
        members = {q: one for q, one in self._parked.items() if sentinel in one.guards}
        if versions is not None:
            old = self._versions.get(sentinel)
            self._versions[sentinel] = versions
            if old is not None:
                changed = _changed_keys(old, versions)
                members = {q: o for q, o in members.items() if _shows(q, changed)}
            # It says more than an index by which others could explain it.
            index = UNKNOWN
        for one in members.values():
            one.told = self._count
        found = {
            query: one
            for query, one in members.items()
            if self._is_guarded(one) and not one.is_asking
        }
        if is_first:
            self._catch_up(found, now)
        elif found:
            self._soil(found, now, index)

    def _catch_up(self, found: Mapping[Query, _Parked], now: float) -> None:
        """Have views asked for what they may have missed before their sentinel.

        Those of keys that a listing shows unchanged have missed nothing.
        """
        for query, one in found.items():
            versions = self._versions.get(one.guards[0], {})
            version = versions.get(query.path[KV_PATH:], 0)
            if _is_one_key(query) and 0 < version <= one.index:
                one.seen = self._count
                self._wait(query, one, now)
            else:
                self._soil([query], now)

    def failed(self, sentinel: Query, now: float, *, is_refused: bool = False) -> None:
        """Take note that a sentinel cannot be relied on, for now or for long."""
        if is_refused:
            self._refused[sentinel] = now + REFUSED_S
            self._wanted = None
        if self._moved.pop(sentinel, None) is None and not is_refused:
            return
        for query, one in self._parked.items():
            if sentinel not in one.guards:
                continue
            if is_refused and is_listing(sentinel):
                # There is another kind for its folder.
                one.guards = ()
            self._dirty.discard(query)
            if one.seen >= 0:
                one.seen = -1
                if not one.is_asking:
                    self._wait(query, one, now)

    def explain(self, query: Query, index: int) -> None:
        """Take note that a view with a connection has told of this index."""
        if not is_guarded(query):
            return
        # What changed several of these may have changed parked ones as well.
        is_only = self._explained.get(index, query.path) == query.path
        self._explained[index] = query.path if is_only else ""
        while len(self._explained) > EXPLAINED_MAX:
            del self._explained[next(iter(self._explained))]

    def due(self, now: float) -> list[Due]:
        """Return the views to ask now; ``settled`` follows for each."""
        found: list[Query] = []
        sweep_at = self._sweep_at(now)
        if sweep_at is not None and sweep_at <= now:
            found = self._first(max(int(self._budget), 1))
            self._budget -= len(found)
            self._dirty.difference_update(found)
        swept = set(found)
        while self._timers and self._timers[0][0] <= now:
            at, _, query = heapq.heappop(self._timers)
            one = self._parked.get(query)
            is_due = one is not None and one.due_at == at and not one.is_asking
            if is_due and query not in swept:
                self._dirty.discard(query)
                found.append(query)
        due: list[Due] = []
        for query in found:
            one = self._parked[query]
            is_certain = self._is_guarded(one)
            one.is_asking = True
            one.asked = self._count if is_certain else -1
            due.append(Due(query, is_certain))
        return due

    def settled(
        self, query: Query, now: float, *, is_answered: bool, has_changed: bool = False
    ) -> None:
        """Take note that what ``due`` gave was asked, and whether in vain."""
        one = self._parked.get(query)
        if one is None:
            return
        one.is_asking = False
        one.seen = one.asked if is_answered and self._is_guarded(one) else -1
        if has_changed:
            one.changed = self._count
        if self._is_guarded(one) and is_answered and one.told > one.seen:
            self._soil([query], now)
        self._wait(query, one, now)

    def next_timer(self, now: float) -> float | None:
        """Return when ``due`` may have something to say."""
        while self._timers:
            at, _, query = self._timers[0]
            one = self._parked.get(query)
            if one is not None and one.due_at == at and not one.is_asking:
                break
            heapq.heappop(self._timers)
        times = [at for at in (self._sweep_at(now),) if at is not None]
        times += [at for at, _, _ in self._timers[:1]]
        return min(times, default=None)

    def _is_guarded(self, one: _Parked) -> bool:
        return bool(one.guards) and all(guard in self._moved for guard in one.guards)

    def _soil(self, queries: Iterable[Query], now: float, index: int = UNKNOWN) -> None:
        """Have views asked again, for a change with this index."""
        if not self._dirty:
            self._dirty_since = now
            self._pending.clear()
        self._dirty.update(queries)
        self._pending.add(index)

    def _first(self, count: int) -> list[Query]:
        """Return the dirty views to ask first: some that changed of late, the oldest.

        Not too many of the former, as there may be no end of them.
        """
        views = self._parked
        since = max(self._count - HOT_MOVES, 0)
        hot = [query for query in self._dirty if views[query].changed > since]
        hot.sort(key=lambda query: -views[query].changed)
        oldest = sorted(self._dirty, key=lambda query: views[query].seen)
        if count < len(self._dirty):
            hot = hot[: -(-count // HOT_SHARE)]
        first = dict.fromkeys([*hot, *oldest])
        return list(first)[:count]

    def _sweep_at(self, now: float) -> float | None:
        """Return when the dirty views may be asked."""
        if not self._dirty:
            return None
        # Few views may ask as often as one with a connection.
        rate = max(len(self._parked) / self._rules.poll_interval, self._rules.rate)
        most = SWEEPS_MAX * len(self._parked)
        passed = max(now - self._refilled_at, 0.0)
        self._refilled_at = max(now, self._refilled_at)
        self._budget = min(self._budget + passed * rate, most)
        is_known = all(map(self._explained.get, self._pending))
        calm = self._rules.poll_interval if is_known else COALESCE_S
        # Rather some of them now and then than all of them late.
        missing = min(len(self._dirty), rate * SHARE_S) - self._budget
        return max(self._dirty_since + calm, now + missing / rate if missing > 0 else 0)

    def _wait(self, query: Query, one: _Parked, now: float) -> None:
        rules = self._rules
        if one.seen >= 0:
            # Spread widely: after a sweep all of them begin to wait at once.
            delay = rules.guarded_interval * self._random.uniform(0.5, 1.5)
        else:
            delay = rules.poll_interval * self._random.uniform(0.9, 1.1)
        one.due_at = now + delay
        self._timer_count += 1
        heapq.heappush(self._timers, (one.due_at, self._timer_count, query))
