"""Hold back the query results that reach templates only through a rollout.

The rollout acts on the templates' input, not on their output. Keys and static secrets
stay at the values of one ``Snapshot``, while service membership keeps changing. A
rollback renders the previous snapshot again, with the current membership.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import KVPair
from pyconsul_template.data.source import QueryResult, ViewsLike
from pyconsul_template.data.template_texts import Texts
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_toolkit.rollout.messages import Recalled
from pyconsul_toolkit.rollout.shared.stamps import (
    TEMPLATES,
    Candidate,
    Input,
    Inputs,
    KeySource,
    Mark,
    Memory,
    secret_input,
    secret_source,
    stamp_of_templates,
    version_of,
)
from pyconsul_toolkit.vault.records import Request, Secret, is_credential

Results = dict[Query, Any]
Supply = Callable[[list[KVPair] | None], None]
Snapshot = Candidate[Results]
"""The held results at one time. A query's first result is added to all snapshots."""

TEXTS = Query(TEMPLATES)
"""Stands for the templates' own texts, if their edits are rolled out."""
_MEMORY = "memory"
_TYPES: dict[Kind, Any] = {
    Kind.KV_PAIR: KVPair | None,
    Kind.KV_PAIRS: list[KVPair] | None,
}


class _HeldResult:
    """What templates see of a query; errors come from its live view."""

    def __init__(self, live: QueryResult) -> None:
        self.live = live
        self.ready = False
        self.data: Any = None

    @property
    def error(self) -> Exception | None:
        return self.live.error

    @property
    def index(self) -> int:
        return self.live.index

    @property
    def omission(self) -> str:
        return getattr(self.live, "omission", "")


class HeldViews:
    """A data source that serves keys and secrets from a snapshot."""

    def __init__(self, views: ViewsLike, prefix: str, datacenter: str) -> None:
        """``prefix`` is the rollout's own, and ``datacenter`` is where it is stored."""
        self._views = views
        self._prefix = prefix
        self._datacenter = datacenter
        self.on_result: Callable[[Query], None] = lambda _: None
        """Called when the result that templates see has changed."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when a held result has a newer value."""
        self.on_credential: Callable[[], None] = lambda: None
        """Called when a credential waits for ``show``."""
        self.on_missing: Callable[[str, Supply], None] = lambda _, supply: supply(None)
        """Asks for the released keys of a source that only an earlier version reads."""
        self.uses_cached_texts = False
        """Whether the newest texts are invalid, until the first ``show``."""
        self.memory = Memory()
        self.accepted: Snapshot | None = None
        self.shown: Snapshot | None = None
        """Until the first ``show``, templates see the newest results."""
        self._proposed: Snapshot = Candidate({})
        self._is_proposed = False
        self._results: dict[Query, _HeldResult] = {}
        self._newest: dict[Query, Any] = {}
        self._inputs: Inputs = {}
        self._credentials: dict[Query, Any] = {}
        """The new credentials that templates do not see yet."""
        self._secrets: dict[Request, str] = {}
        """The name of each static secret's source."""
        self._cached: dict[str, msgspec.Raw] | None = None
        self._fallback: Snapshot | None = None
        self._recalled: list[Snapshot] = []
        self._asked: dict[Query, bool] = {}
        """Whether each call of ``on_missing`` has had its result."""

    @property
    def texts(self) -> Texts:
        """The texts from which the templates must be compiled."""
        if self.shown is not None:
            return self.shown.data.get(TEXTS, {})
        cached: Snapshot = Candidate({})
        if self.uses_cached_texts and self._restore(TEXTS, cached):
            return cached.data[TEXTS]
        return self.newest_texts

    @property
    def has_results(self) -> bool:
        """Whether every held query has a result, which is cached only if remote."""
        results = self._results.items()
        return all(result.live.ready or self.holds(query) for query, result in results)

    @property
    def pending_lease(self) -> float | None:
        """The shortest lease, or 0, of the credentials that wait for ``show``."""
        leases = [getattr(c, "lease_duration", 0.0) for c in self._credentials.values()]
        return min(filter(None, leases), default=0.0) if leases else None

    @property
    def newest_texts(self) -> Texts:
        """The texts that were last read."""
        return self._newest.get(TEXTS, {})

    def get(self, query: Query) -> QueryResult:
        """Return the holder of the result that templates see; start a new query."""
        live = self._views.get(query)
        if not (query.kind in _TYPES or isinstance(query, VaultQuery)):
            return live
        result = self._results.setdefault(query, _HeldResult(live))
        result.live = live
        if isinstance(result.data, Secret) and not (live.ready or self.holds(query)):
            # A reload replaces a certificate whose file was deleted.
            result.data, result.ready = None, False
            self._credentials.pop(query, None)
        if self.accepted is not None and self.accepted is self._fallback:
            self._restore(query, self.accepted)
            is_cached = self.shown is self.accepted and query in self.accepted.data
            if is_cached and not result.ready:
                result.data, result.ready = self.accepted.data[query], True
            self._hold_if_remote(query, self.accepted)
        self._update(query, result)
        return result

    def keep(self, queries: set[Query]) -> None:
        """Stop every query that is not in ``queries``, unless a rollout needs it."""
        # A rollback needs the previous keys, and a fix can be in a key of the failure.
        is_settled = self._is_proposed and self.accepted is self.shown is self._proposed
        if not (is_settled or self.shown is None):
            queries = queries | self._newest.keys() - {TEXTS}
        self._drop(self._results.keys() - queries)
        self._views.keep(queries)

    def drop_changes(self, read: set[Query]) -> None:
        """Forget the pending changes that edited templates no longer ``read``."""
        old = self.accepted.data if self.accepted else {}
        unread = self._newest.keys() - read - {TEXTS}
        if gone := {q for q in unread if not _same(old.get(q), self._newest[q])}:
            self._drop(gone)
            self._is_proposed = False
            self.on_change()

    def _drop(self, queries: set[Query]) -> None:
        for query in queries:
            del self._results[query]
            self._credentials.pop(query, None)
            self._forget(query)

    def changed(self, query: Query) -> None:
        """Handle a new result of a live query."""
        result = self._results.get(query)
        if result is None or self._update(query, result):
            self.on_result(query)

    def edited(self, texts: Texts) -> None:
        """Record the newest texts of the templates."""
        if texts != self._newest.get(TEXTS):
            self._hold(TEXTS, texts, 0)

    def snapshot(self) -> Snapshot:
        """Return the newest results, as the same object until they change."""
        if not self._is_proposed:
            version = version_of(self._inputs)
            self._proposed = Candidate(dict(self._newest), dict(self._inputs), version)
            self._is_proposed = True
        return self._proposed

    def show(self, snapshot: Snapshot, *, refresh: bool = True) -> list[Query]:
        """Give templates a snapshot and any new credentials; return what changed."""
        texts, self.shown = self.texts, snapshot
        for query in self._newest.keys() - snapshot.data.keys():
            self._add(snapshot, query, self._newest[query])
        credentials: dict[Query, Any] = {}
        if refresh:
            credentials, self._credentials = self._credentials, {}
        changed = [] if texts == self.texts else [TEXTS]
        for query, data in (snapshot.data | credentials).items():
            result = self._results.get(query)
            if result is not None and not (result.ready and _same(result.data, data)):
                result.data, result.ready = data, True
                changed.append(query)
        for query in changed:
            self.on_result(query)
        return changed

    def accept(self, snapshot: Snapshot) -> None:
        """Show a snapshot, and keep it for rollbacks and restarts."""
        self.accepted = snapshot
        if snapshot is not self.shown:
            self.show(snapshot, refresh=False)
        if snapshot is self._fallback:
            for query in self._results:
                self._hold_if_remote(query, snapshot)

    def withholds(self, query: Query) -> bool:
        """Return whether a query has a new credential that waits for ``show``."""
        return query in self._credentials

    def holds(self, query: Query) -> bool:
        """Return whether a query's result is rolled out, unlike service membership."""
        return query in self._newest

    def request_of(self, source: str) -> Request | None:
        """Return the request for a static secret."""
        return next((r for r, name in self._secrets.items() if name == source), None)

    def with_secrets(self, data: Results, newest: Results) -> Results:
        """Return ``data``, but with the static secrets of ``newest``."""
        return data | {q: d for q, d in newest.items() if isinstance(q, VaultQuery)}

    # Earlier data

    def dump(self) -> bytes | None:
        """Return the cache's content, if there is any; it has no secrets from Vault."""
        content: Mapping[str, object] | None = self._cached
        if (accepted := self.accepted) is not None and accepted.is_cacheable:
            self.memory.accepted, self.memory.version = (
                accepted.reads,
                accepted.version,
            )
            results = accepted.data.items()
            kept = {q.target(): d for q, d in results if not isinstance(q, VaultQuery)}
            is_cached = accepted is self._fallback
            content = {**content, **kept} if content and is_cached else kept
        if content is None:
            return None
        return msgspec.json.encode({**content, _MEMORY: self.memory})

    def load(self, dumped: bytes) -> None:
        """Use what ``dump`` returned; raises ValueError."""
        cached = msgspec.json.decode(dumped, type=dict[str, msgspec.Raw])
        if (memory := cached.pop(_MEMORY, None)) is not None:
            self.memory.restore(msgspec.json.decode(memory, type=Memory))
        self._cached = cached

    def fallback(self) -> Snapshot | None:
        """Return the newest results, but with the cached ones where there are any."""
        if self._cached is None:
            return None
        return self.recalled(Recalled({}, {}), uses_cache=True)

    def cached_inputs(self) -> Inputs | None:
        """Return the inputs that the host had accepted when it wrote its cache."""
        if self._cached is None:
            return None
        known: Snapshot = Candidate({})
        for query in self._newest:
            self._restore(query, known)
        return self.memory.accepted | known.reads

    def recalled(self, found: Recalled, *, uses_cache: bool) -> Snapshot:
        """Return the cached or the newest results, but with those in ``found``."""
        known: Snapshot = Candidate({}, {}, self.memory.version)
        if uses_cache:
            self._fallback = known
        else:
            self._recalled = [*self._recalled[-1:], known]
        for query in self._results | self._newest:
            if (uses_cache and self._restore(query, known)) or not self.holds(query):
                continue
            data = self._newest[query]
            if (pairs := found.keys.get(name := self._name(query))) is not None:
                data = _result(query, pairs)
            self._add(known, query, found.secrets.get(name, data))
        known.version = known.version if uses_cache else version_of(known.reads)
        return known

    def _awaits_history(self, query: Query) -> bool:
        """Complete a version from KV history, whose keys can name further keys."""
        shown = self.shown
        if not (shown and shown in self._recalled and query.kind in _TYPES):
            return False

        def supply(pairs: list[KVPair] | None) -> None:
            self._asked[query] = True
            if pairs is not None and query not in shown.data:
                self._add(shown, query, _result(query, pairs))
            self.changed(query)

        if query not in shown.data and query not in self._asked:
            self._asked[query] = False
            self.on_missing(self._name(query), supply)
        return not self._asked.get(query, True)

    def _restore(self, query: Query, snapshot: Snapshot) -> bool:
        """Add a query's cached result to a snapshot; return whether there is one."""
        kind = dict[str, bytes] if query is TEXTS else _TYPES.get(query.kind)
        raw = self._cached.get(query.target()) if self._cached else None
        if kind is None or raw is None or query in snapshot.data:
            return False
        try:
            self._add(snapshot, query, msgspec.json.decode(raw, type=kind))
        except msgspec.MsgspecError:
            return False
        return True

    def _hold_if_remote(self, query: Query, cached: Snapshot) -> None:
        """Keep local changes from waiting for another datacenter's first response."""
        is_remote = query.kind in _TYPES and self._source(query).datacenter
        if is_remote and query in cached.data and not self.holds(query):
            self._hold(query, cached.data[query], 0)

    # The newest data

    def _update(self, query: Query, result: _HeldResult) -> bool:
        """Record a query's live result; return whether templates see a change."""
        if not result.live.ready or self._awaits_history(query):
            return False
        data = result.live.data
        if isinstance(query, VaultQuery) and _expires(query, data, result.data):
            self._forget(query)
            if self.shown is not None and isinstance(result.data, Secret):
                if not _same(result.data, data):
                    self._credentials[query] = data
                    self.on_credential()
                return False
        else:
            data = self._hold(query, data, result.live.index)
        is_changed = not (result.ready and _same(result.data, data))
        result.data, result.ready = data, True
        return is_changed

    def _hold(self, query: Query, data: Any, index: int) -> Any:
        """Record the newest value of a held query; return the one to show."""
        source = self._source(query) if query.kind is Kind.KV_PAIRS else None
        if source and source.covers(f"{self._prefix}/"):
            data, index = source.without_records(_pairs(data), self._prefix), 0
        name, is_first = self._name(query), query not in self._newest
        newest = self._input(query, data, index)
        is_changed = newest is not self._inputs.get(name)
        self._newest[query], self._inputs[name] = data, newest
        if is_first and self.shown is not None:
            for snapshot in filter(None, (self.accepted, self.shown, self._proposed)):
                if query not in snapshot.data:
                    self._add(snapshot, query, data)
            is_cached = self.shown.reads[name] != newest
            self._is_proposed &= not is_cached
        elif is_changed or is_first:
            self._is_proposed = False
        if is_changed:
            self.on_change()
        return data if self.shown is None else self.shown.data[query]

    def _add(self, snapshot: Snapshot, query: Query, data: Any) -> None:
        snapshot.data[query] = data
        snapshot.add(self._name(query), self._input(query, data, 0))

    def _forget(self, query: Query) -> None:
        if query not in self._newest:
            return
        del self._newest[query]
        name = self._name(query)
        is_used = isinstance(query, VaultQuery) and any(
            isinstance(other, VaultQuery) and other.request == query.request
            for other in self._newest
        )
        self._is_proposed &= self.shown is not None
        snapshots = filter(None, (self.accepted, self.shown, self._proposed))
        for snapshot in snapshots if self.shown is not None else ():
            snapshot.data.pop(query, None)
            if not is_used:
                snapshot.remove(name)
        if not is_used:
            del self._inputs[name]
            if isinstance(query, VaultQuery):
                del self._secrets[query.request]

    def _source(self, query: Query) -> KeySource:
        path, datacenter = (
            query.path.removeprefix("/v1/kv/"),
            dict(query.params).get("dc"),
        )
        other = "" if datacenter == self._datacenter else datacenter or ""
        return KeySource(path, query.kind is Kind.KV_PAIRS, other)

    def _name(self, query: Query) -> str:
        if isinstance(query, VaultQuery):
            if (request := query.request) not in self._secrets:
                taken = self._secrets.values()
                self._secrets[request] = secret_source(request.target, taken)
            return self._secrets[request]
        return TEMPLATES if query is TEXTS else self._source(query).name

    def _input(self, query: Query, data: Any, index: int) -> Input:
        """Return the input for a result; it is the known object if nothing changed."""
        known = self._inputs.get(self._name(query))
        if isinstance(query, VaultQuery):
            if isinstance(data, Exception):
                found = Input(Mark("rejected"), "rejected")
            else:
                found = secret_input(data and data.fields(str), self.memory)
            return known if known == found and known else found
        if query is TEXTS:
            digest = self.memory.digest(sorted(data.items()))
            if known is not None and known.digest == digest:
                return known
            # Hosts can keep the same templates under different paths.
            stamp = stamp_of_templates(sorted(data.values()), self._prefix)
            return Input(Mark(stamp), digest)
        pairs = _pairs(data)
        indexes = {pair.key: pair.modify_index for pair in pairs}
        content = ((p.key, p.value, p.flags, p.session) for p in pairs)
        return self.memory.key_input(
            self._source(query), indexes, index, content, known
        )


def _result(query: Query, pairs: list[KVPair]) -> Any:
    return (pairs[0] if query.kind is Kind.KV_PAIR else pairs) if pairs else None


def _pairs(data: Any) -> list[KVPair]:
    return [data] if isinstance(data, KVPair) else data or []


def _expires(query: VaultQuery, *values: object) -> bool:
    """Return whether a Vault query yields a credential with a limited lifetime."""
    secrets = (value if isinstance(value, Secret) else None for value in values)
    return any(is_credential(query.request, secret) for secret in secrets)


def _same(old: object, new: object) -> bool:
    if isinstance(old, Secret) and isinstance(new, Secret):
        return old.same_value(new)
    return old is new or old == new
