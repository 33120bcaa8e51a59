"""Deduplication mode, in which one instance queries Consul and shares the results.

Instances with the same templates use a common KV prefix, which is named after a digest
of the templates' text. They elect a leader with the key ``lock`` under that prefix. The
leader writes its query results under ``data/``, compressed and split into chunks, and
writes their digest to ``data/head``. The other instances read the results from there.

Each instance renders its own files, so environments and local files can differ. Results
that depend on the queried agent are never shared.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.locks import Lock, LockRules
from pyconsul_client.queries import Kind, Query, decode
from pyconsul_client.records import KVPair
from pyconsul_template.data.source import (
    QueryResult,
    StoredResult,
    ViewsLike,
    describe,
)
from pyconsul_template.settings.plans import Settings
from pyconsul_template.settings.schema import DedupBlock

log = logging.getLogger("pyconsul_template")

VERSION = 1
"""The format version of the shared data; data with another version is ignored."""
PIECE_BYTES = 256 * 1024
"""Bytes per KV value, well under the server's limit of 512 KiB."""
DATA_BYTES_MAX = 256 * 1024 * 1024
COALESCE_S = 0.1
"""Changes within this many seconds are published together."""
RETRY_S = 1.0
FAILURE_POLL_S = 2.0
"""Seconds after which the leader publishes that a query fails or has recovered."""
FAILING = "failing"
"""The key that names a query which fails on the leader, while there is one."""

Key = tuple[str, tuple[tuple[str, str], ...]]


class _Head(msgspec.Struct, frozen=True):
    """The content of the KV key ``data/head`` in deduplication mode.

    The leader publishes its query results in several chunks, and this key holds their
    count and digest. Followers use both to verify that they have read one complete
    version of the results.
    """

    version: int
    pieces: int
    digest: str


class _Shared(msgspec.Struct, frozen=True):
    """A query result from the leader; ``body`` is in the agent's JSON format."""

    path: str
    params: tuple[tuple[str, str], ...]
    index: int
    body: msgspec.Raw
    missing: bool
    omission: str = ""


def pack(shared: Iterable[_Shared]) -> dict[str, bytes]:
    """Compress the query results in ``shared`` and split them into KV values.

    Returns a map from key names to values. It has one numbered key per chunk, and a key
    named ``head`` that holds the chunk count and a digest. The caller must write
    ``head`` last.
    """
    packed = zlib.compress(msgspec.json.encode(list(shared)), 1)
    pieces = [
        packed[at : at + PIECE_BYTES] for at in range(0, len(packed), PIECE_BYTES)
    ]
    digest = hashlib.sha256(packed).hexdigest()
    parts = {f"{number:04d}": piece for number, piece in enumerate(pieces)}
    parts["head"] = msgspec.json.encode(_Head(VERSION, len(pieces), digest))
    return parts


def unpack(values: Mapping[str, bytes]) -> dict[Key, _Shared] | None:
    """Decode the query results that the deduplication leader stored in KV values.

    Returns ``None`` if the values are incomplete, corrupt or in an unsupported format.
    """
    try:
        head = msgspec.json.decode(values["head"], type=_Head)
        if head.version != VERSION:
            return None
        packed = b"".join(values[f"{number:04d}"] for number in range(head.pieces))
        if hashlib.sha256(packed).hexdigest() != head.digest:
            return None
        reader = zlib.decompressobj()
        data = reader.decompress(packed, DATA_BYTES_MAX)
        shared = msgspec.json.decode(data, type=list[_Shared])
    except KeyError, zlib.error, msgspec.MsgspecError:
        return None
    return {(result.path, result.params): result for result in shared}


def is_shareable(query: Query) -> bool:
    """Return whether a query has the same result on every agent."""
    return not query.path.startswith("/v1/agent/") and not any(
        name == "near" for name, _ in query.params
    )


class SharedResult:
    """The result of one query in deduplication mode.

    It comes either from this instance's own blocking query or from the data that the
    leader has published.
    """

    __slots__ = ("_follower_error", "_published", "_query", "inner")

    def __init__(
        self,
        query: Query,
        inner: QueryResult | None,
        follower_error: Callable[[], Exception | None],
    ) -> None:
        self._query, self._follower_error = query, follower_error
        self.inner = inner
        """This instance's own blocking query, or ``None`` while it is a follower."""
        self._published = StoredResult()

    @property
    def _current(self) -> QueryResult:
        return (
            self.inner
            if self.inner is not None and self.inner.ready
            else self._published
        )

    @property
    def ready(self) -> bool:
        """Whether a result has arrived."""
        return self._current.ready

    @property
    def data(self) -> Any:
        """The decoded result."""
        return self._current.data

    @property
    def error(self) -> Exception | None:
        """Why the result might be outdated, or ``None``."""
        return self._follower_error() if self.inner is None else self.inner.error

    @property
    def omission(self) -> str:
        """Why ACLs might have hidden items from this process or the leader."""
        return getattr(self._current, "omission", "")

    @property
    def index(self) -> int:
        """The Consul index of the result."""
        return self._current.index

    def share(self) -> _Shared | None:
        """Return the result in the form that the leader publishes for its followers.

        Returns ``None`` if no result has arrived yet.
        """
        if not self.ready:
            return None
        data = self.data
        if self._query.kind is Kind.KV_PAIR and data is not None:
            data = [data]
        body = msgspec.Raw(msgspec.json.encode(data))
        query = self._query
        return _Shared(
            query.path, query.params, self.index, body, data is None, self.omission
        )

    def update(self, shared: _Shared) -> bool:
        """Store a query result that the deduplication leader has published.

        Returns whether it is the first result from the leader or differs from the
        previous one.
        """
        data = decode(self._query, 404 if shared.missing else 200, bytes(shared.body))
        is_new = not self._published.ready or data != self._published.data
        is_new |= shared.omission != self._published.omission
        self._published = StoredResult(data, True, None, shared.index, shared.omission)
        return is_new

    def follow(self) -> None:
        """Switch from this instance's own query to the leader's results.

        The last data stays in use until the leader publishes a result.
        """
        if self.ready:
            self._published = StoredResult(
                self.data, True, None, self.index, self.omission
            )
        self.inner = None


class DedupViews:
    """Provides query results to templates in deduplication mode.

    The elected leader runs the blocking queries and publishes their results in the KV
    store. The other instances read the results from there.
    """

    def __init__(
        self,
        client: Client,
        views: ViewsLike,
        on_change: Callable[[Query], None],
        plan: DedupBlock,
        settings: Settings,
    ) -> None:
        self._client = client
        self._views = views
        self._on_change = on_change
        self._plan = plan
        self._prefix = f"{plan.prefix.strip('/')}/{templates_digest(settings)}/"
        self._data_query = client.queries.kv_prefix(f"{self._prefix}data/")
        self._results: dict[Query, SharedResult] = {}
        self._bundle: dict[Key, _Shared] = {}
        self._leader_error: ClientError | None = None
        self._is_leader = False
        self._dirty = asyncio.Event()
        self._published: dict[str, bytes] = {}

    def get(self, query: Query) -> SharedResult:
        """Return the object that holds a query's latest result; this never blocks."""
        answer = self._results.get(query)
        if answer is not None:
            return answer
        is_own = self._is_leader or not is_shareable(query)
        inner = self._views.get(query) if is_own else None
        answer = SharedResult(query, inner, self._follower_error)
        shared = self._bundle.get((query.path, query.params))
        if not is_own and shared is not None:
            answer.update(shared)
        self._results[query] = answer
        self._dirty.set()
        return answer

    def _follower_error(self) -> Exception | None:
        return self._views.get(self._data_query).error or self._leader_error

    def _failing(self) -> bytes | None:
        """Return the name of a shared query that fails, if there is one."""
        failing = (q for q, own in self._results.items() if own.error)
        name = next(map(describe, filter(is_shareable, failing)), None)
        return None if name is None else name.encode("utf-8", "replace")

    def keep(self, queries: set[Query]) -> None:
        """Stop tracking every query that is not in ``queries``."""
        self._results = {q: a for q, a in self._results.items() if q in queries}
        self._keep_views()

    def _keep_views(self) -> None:
        own = {q for q, answer in self._results.items() if answer.inner is not None}
        self._views.keep(own | {self._data_query})

    def changed(self, query: Query) -> None:
        """Handle a new result of a blocking query that this process sends to Consul.

        If the query watches the KV keys in which the deduplication leader publishes its
        results, those results are loaded. Otherwise the query belongs to a template,
        and the change is reported to the render loop.
        """
        if query == self._data_query:
            self._read_bundle()
            return
        self._dirty.set()
        self._on_change(query)

    async def run(self, note: Callable[[bool], None]) -> None:
        """Take part in the deduplication leader election until cancelled.

        The callback ``note`` is called with ``True`` when this instance becomes the
        leader, and with ``False`` when it becomes a follower.
        """
        note(False)
        self._views.get(self._data_query)

        async def work(lock: Lock) -> None:
            log.info("de-duplication: this instance is the leader")
            note(True)
            try:
                await self._lead(lock)
            finally:
                note(False)
                self._follow()

        rules = LockRules(ttl=self._plan.ttl, lock_delay=0.001)
        while True:
            try:
                await self._client.lead(
                    f"{self._prefix}lock", work, name="pyconsul-template", rules=rules
                )
            except ClientError as error:
                log.warning("de-duplication: %s", error)
                await asyncio.sleep(RETRY_S)

    async def _lead(self, lock: Lock) -> None:
        self._is_leader = True
        # An earlier leader can have left the key.
        self._published = {FAILING: b""}
        for query, answer in self._results.items():
            if answer.inner is None:
                answer.inner = self._views.get(query)
        self._dirty.set()
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._dirty.wait(), FAILURE_POLL_S)
            is_published = self._failing() == self._published.get(FAILING)
            if is_published and not self._dirty.is_set():
                continue
            await asyncio.sleep(COALESCE_S)
            self._dirty.clear()
            lock.check()
            await self._publish()

    def _follow(self) -> None:
        log.info("de-duplication: this instance is a follower")
        self._is_leader = False
        for query, answer in self._results.items():
            if is_shareable(query):
                answer.follow()
        self._keep_views()
        self._read_bundle()

    async def _publish(self) -> None:
        shared = [
            result
            for query, answer in self._results.items()
            if is_shareable(query) and (result := answer.share()) is not None
        ]
        shared.sort(key=lambda result: (result.path, result.params))
        values = pack(shared)
        if failing := self._failing():
            values[FAILING] = failing
        for name, value in values.items():
            if self._published.get(name) != value:
                await self._client.kv.put(f"{self._prefix}data/{name}", value)
        for name in self._published.keys() - values.keys():
            await self._client.kv.delete(f"{self._prefix}data/{name}")
        self._published = values

    def _read_bundle(self) -> None:
        pairs: list[KVPair] | None = self._views.get(self._data_query).data
        start = len(self._prefix) + len("data/")
        values = {pair.key[start:]: pair.raw for pair in pairs or ()}
        results = unpack(values)
        if results is None or self._is_leader:
            return
        self._bundle, self._leader_error = results, None
        if failing := values.get(FAILING):
            name = failing.decode("utf-8", "replace")
            self._leader_error = ClientError(
                f"the deduplication leader cannot read {name}"
            )
        for query, answer in list(self._results.items()):
            shared = results.get((query.path, query.params))
            if answer.inner is None and shared is not None:
                try:
                    is_new = answer.update(shared)
                except ClientError as error:
                    log.warning("de-duplication: %s", error)
                    continue
                if is_new:
                    self._on_change(query)


def templates_digest(settings: Settings) -> str:
    """Return a digest of the text and syntax options of all configured templates.

    Instances with the same digest share their query results.
    """
    digest = hashlib.sha256()
    for plan in settings.templates:
        source = plan.source
        try:
            text = source.read(source.path) if source.path else source.contents.encode()
        except OSError:
            text = str(source.path).encode()
        for part in (
            *(text, source.left_delimiter.encode(), source.right_delimiter.encode()),
            source.syntax.encode(),
            *([source.for_each.encode(), source.pattern.encode()] * source.is_for_each),
        ):
            digest.update(b"%d:" % len(part))
            digest.update(part)
    return digest.hexdigest()[:32]
