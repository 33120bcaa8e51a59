"""The agent's cache of RPC replies.

The cache serves HTTP requests with ``?cached``, DNS queries and service mesh
authorization. How a cached reply stays up to date depends on its source:

- A reply from this server's own state store is up to date until the store reports that
  the data has changed.
- A reply from another server is refreshed by a background task (a *feed*), which runs
  a blocking query. The reply lags only by the network delay.
- On a client agent, service health comes from a view if possible (``calls/views/``).
- If another server's RPC method does not support blocking queries, its reply counts as
  up to date for a short time.

While requests to the servers fail, the cache keeps serving outdated replies. A reply is
removed when its ACL token changes or expires, or when it has not been used for
``IDLE_S`` seconds.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from asyncio import Future, Task
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import msgpack
from msgspec.structs import replace

from pyconsul.acl.resolver import AllowAllResolver, Resolver
from pyconsul.calls.blocking import DEFAULT_QUERY_TIME_S, JITTER_FRACTION
from pyconsul.calls.cache import Cache, CacheEntry, Version
from pyconsul.calls.method_spec import Flag
from pyconsul.calls.methods import method_names
from pyconsul.calls.watch import Watch, await_call
from pyconsul.lib.futures import then, when_done
from pyconsul.lib.operations import Operation
from pyconsul.lib.token_bucket import TokenBucket
from pyconsul.types.durations import MINUTE, SECOND
from pyconsul.types.errors import BadRequestError, ConsulError, PermissionDeniedError
from pyconsul.types.messages import Caller, Cell, QueryOptions, Reply
from pyconsul_support.bounded import estimate_bytes
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.calls.views.reads import ViewReads

CACHED_QUERIES_MAX = Limit(1024, "dns_followed")
"""Results that the agent cache holds, separately for `?cached`, `dns_config.use_cache`
and mesh authorization; other requests go to a server each time.
"""

QUERY_CACHE_BYTES = Limit(128 << 20, "query_cache_bytes")
"""Estimated memory of the agent cache, separately for `?cached`, `dns_config.use_cache`
and mesh authorization; a result that does not fit is fetched from a server each time.

About 100,000 service instances fit.
"""
_ARGUMENTS_BYTES_MAX = Limit(8 << 10, "query_key_cache_bytes")
"""Size of the arguments of a query in the agent cache; a larger query goes to a server
each time.

Any client can send large arguments, which would displace other results.
"""
_ENTRY_BYTES = 4_000  # Estimated bytes of an entry's task and other Python objects.

IDLE_S = 600.0
REFRESH_WAIT = 4 * MINUTE
"""The wait time of the blocking query that refreshes a cache entry.

Each reply invalidates the HTTP and DNS responses that were built from the previous
reply, so the next request reads the entry again. Because this wait is much shorter than
``IDLE_S``, an entry that is in use is never dropped as idle.
"""
UNWATCHED_TTL_S = 1.0
"""The default cache TTL in seconds for the replies of methods that cannot block."""
UNWATCHED_TTL_MAX_S = 30.0
"""The maximum cache TTL in seconds for the replies of methods that cannot block.

It limits how long results stay cached after a prepared query's own token is deleted.
"""

_CANNOT_BLOCK = method_names(flag=Flag.NON_BLOCKING) | method_names(flag=Flag.LOCAL)
_TOKEN_IGNORED = method_names(flag=Flag.IGNORES_TOKEN)


class CacheResult(NamedTuple):
    """An RPC reply from the agent cache, together with its age.

    ``age_s`` is the age in seconds, or ``None`` if the reply was a cache miss.
    """

    reply: Reply
    age_s: float | None

    @property
    def is_current(self) -> bool:
        """Whether the cached reply is up to date.

        If it is, a caller can subscribe to the reply to be notified when its data
        changes.
        """
        cells = self.reply.cells
        return bool(cells) and isinstance(cells[0], Version) and not cells[0].fired


type Lookup = CacheResult | Future[CacheResult]


class CachedQuery(CacheEntry):
    """An entry of the agent cache, which holds the latest reply to one RPC query.

    The entry is removed when the query's ACL token changes or expires. A change to the
    queried data does not remove the entry. It only marks the reply as outdated.
    """

    __slots__ = (
        "bucket",
        "empty_size",
        "fetched_at",
        "needs_leader",
        "reply",
        "task",
        "updated",
        "used_at",
        "version",
    )

    def __init__(self, key: tuple[str, bytes], bucket: TokenBucket | None) -> None:
        super().__init__(key, _ENTRY_BYTES + 3 * len(key[1]))
        self.empty_size = self.size
        """The estimated memory of the entry without its reply."""
        self.bucket = bucket
        """The token bucket that limits how often this entry is fetched."""
        self.reply: Reply | None = None
        self.needs_leader = False
        """Whether the reply is from another server, and not from a stale read."""
        self.fetched_at = self.used_at = 0.0
        self.version = Version()
        self.updated = asyncio.Event()
        """An event that is set when the reply is replaced or the entry is dropped."""
        self.task: Task[None] | None = None
        """The task that refreshes the entry in the background.

        It is ``None`` unless the entry's replies come from another server.
        """

    def store(self, reply: Reply, now: float, version: Version | None) -> Reply:
        """Replace the RPC reply in this cache entry and return the stored copy.

        ``now`` is recorded as the time of the fetch. ``version`` is the object that
        will notify subscribers when the new reply becomes outdated. If ``version`` is
        ``None``, the new reply counts as outdated immediately.
        """
        # A stale local read is stored on every request, so skip measuring it again.
        is_new = (
            version is not None or self.reply is None or self.reply.index != reply.index
        )
        self.reply = _with_cells(reply, (version,) if version else ())
        self.fetched_at = now
        old, self.version = self.version, version or Version()
        self.version.expiring = self.expiring
        if version is None:
            self.version.fire()
        old.fire()
        self.updated.set()
        self.updated = asyncio.Event()
        if is_new and self.cache is not None:
            self.cache.resize(self, self.empty_size + estimate_bytes(reply.value))
        return self.reply

    def on_error(self, error: ConsulError) -> None:
        """Handle an error from the background refresh of this cached RPC reply.

        If the request was invalid or ACLs denied it, the reply is removed from the
        cache. After any other error, the reply is only marked as outdated.
        """
        if isinstance(error, BadRequestError | PermissionDeniedError):
            self.fire()
        else:
            self.version.fire()

    def on_drop(self) -> None:
        """Clean up after this RPC reply was removed from the agent cache.

        The task that keeps the reply up to date is cancelled, and cached responses that
        were built from the reply are invalidated.
        """
        if self.task is not None:
            self.task.cancel()
        self.version.fire()
        self.updated.set()


class QueryCache(Cache[CachedQuery]):
    """The agent's cache of RPC replies, keyed by method, arguments and ACL token.

    On a cache miss, the reply is fetched through the RPC client ``caller`` that the
    constructor receives.
    """

    def __init__(
        self,
        caller: Caller,
        resolver: Resolver | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(max_bytes=QUERY_CACHE_BYTES)
        self.views: ViewReads | None = None
        """A client agent's streamed copies of service health, used instead of cache
        entries.
        """
        self.on_reply: Callable[[str, Any, Reply, bool], None] | None = None
        """A callback for each reply that this cache returns.

        It receives the RPC method, its arguments, the reply, and whether the reply was
        a cache hit.
        """
        self._caller = caller
        self._resolver = resolver or AllowAllResolver()
        self._clock = clock
        self._rate, self._burst = math.inf, 2

    def limit(self, rate: float, burst: int) -> None:
        """Limit how often each cached reply is fetched again from the servers.

        ``rate`` is the number of fetches per second (``cache.entry_fetch_rate``), and
        ``burst`` is the burst size. Changing either value clears the cache.
        """
        if (rate, burst) != (self._rate, self._burst):
            self._rate, self._burst = rate, burst
            self.clear()

    def has_replies(self, *, needs_leader: bool) -> bool:
        """Return whether the cache has a reply of a default or else of a stale read."""
        return any(
            entry.reply is not None and entry.needs_leader == needs_leader
            for entry in self.entries.values()
        )

    def get(
        self,
        method: str,
        args: QueryOptions,
        *,
        max_age_s: float | None = None,
        stale_if_error: bool = False,
    ) -> Lookup:
        """Return the reply to an RPC read from the agent cache, fetching it on a miss.

        ``max_age_s`` limits the age in seconds of a reply that might be outdated. An
        older reply is fetched again, and 0 always forces a fetch. A failed fetch raises
        ``ConsulError``. With ``stale_if_error``, an outdated reply is returned instead,
        if there is one. A blocking query waits until the cached reply's index exceeds
        the requested index.
        """
        if self.views is None:
            lookup = self._lookup(method, args, max_age_s, stale_if_error)
        else:
            miss = partial(self._lookup, method, args, max_age_s, stale_if_error)
            lookup = self.views.cached(method, args, max_age_s, stale_if_error, miss)
        if (on_reply := self.on_reply) is None:
            return lookup

        def report(result: CacheResult) -> CacheResult:
            on_reply(method, args, result.reply, result.age_s is not None)
            return result

        return then(lookup, report)

    def _lookup(
        self,
        method: str,
        args: QueryOptions,
        max_age_s: float | None,
        stale_if_error: bool,
    ) -> Lookup:
        if args.token and method in _TOKEN_IGNORED:
            args = replace(args, token="")
        if not args.min_query_index and not args.max_query_time:
            return self._get(method, args, max_age_s, stale_if_error)
        untimed = replace(args, min_query_index=0, max_query_time=0)
        first = self._get(method, untimed, max_age_s, stale_if_error)
        return then(first, partial(self._block, method, args, untimed))

    async def read(
        self, method: str, args: QueryOptions, max_age_s: float | None = None
    ) -> Reply:
        """Return a cached or fetched reply; this is the coroutine form of ``get``."""
        lookup = self.get(method, args, max_age_s=max_age_s)
        return (lookup if isinstance(lookup, CacheResult) else await lookup).reply

    def _get(
        self,
        method: str,
        args: QueryOptions,
        max_age_s: float | None,
        stale_if_error: bool,
    ) -> Lookup:
        key = _key(method, args)
        entry = self.entries.pop(key, None)
        if entry is None:
            return self._miss(method, args)
        self.entries[key] = entry  # The least recently used entry is first.
        if entry.expiring and entry.expiring.has_expired():
            self.drop(entry)
            return self._miss(method, args)
        now = entry.used_at = self._clock()
        reply = entry.reply
        if reply is None or max_age_s == 0:
            return self._fetch(entry, method, args)
        is_current = not entry.version.fired
        age_s = 0.0 if is_current else now - entry.fetched_at
        if (
            is_current
            or age_s <= _max_stale_age_s(entry, method, max_age_s)
            or (entry.bucket is not None and not entry.bucket.try_acquire())
        ):
            entry.hits += 1
            return CacheResult(reply, age_s)

        def fall_back(error: BaseException) -> CacheResult | BaseException:
            is_usable = entry.cache is not None and isinstance(error, ConsulError)
            if stale_if_error and is_usable:
                return CacheResult(reply, self._clock() - entry.fetched_at)
            return error

        try:
            lookup = self._fetch(entry, method, args)
        except ConsulError as error:
            if isinstance(lookup := fall_back(error), CacheResult):
                return lookup
            raise
        if isinstance(lookup, CacheResult):
            return CacheResult(lookup.reply, 0.0)  # No other server was queried.
        return then(lookup, lambda result: result, fall_back)

    def _miss(self, method: str, args: QueryOptions) -> Lookup:
        """Handle a cache miss: resolve the token, add an entry and fetch the reply.

        The ACL token is resolved first, so that a token change during the fetch
        invalidates the entry.
        """

        def add(_: object) -> Lookup:
            try:
                ignored = method in _TOKEN_IGNORED
                cells = () if ignored else self._resolver.cells(args.token)
            except PermissionDeniedError as error:
                return self._bypass(method, args, error)
            key = _key(method, args)
            entry = self.entries.get(key) or self._add(key, cells)
            return self._fetch(entry, method, args)

        def rejected(error: BaseException) -> Lookup | BaseException:
            is_denied = isinstance(error, PermissionDeniedError)
            return self._bypass(method, args, error) if is_denied else error

        if method in _TOKEN_IGNORED:
            return add(None)
        try:
            lookup = self._resolver.prepare(args.token)
        except PermissionDeniedError as error:
            return self._bypass(method, args, error)
        return add(None) if lookup is None else then(lookup, add, rejected)

    def _add(self, key: tuple[str, bytes], cells: Sequence[Cell]) -> CachedQuery:
        """Create and return an entry of the agent cache for the query ``key``.

        Idle entries are removed first. If the cache is still full, the new entry is
        returned without being stored. ``cells`` are the change notifications of the
        query's ACL token, which remove the entry when the token changes.
        """
        now = self._clock()
        while (oldest := next(iter(self.entries.values()), None)) is not None:
            if now - oldest.used_at < IDLE_S:
                break
            self.drop(oldest)
        bucket = None
        if self._rate != math.inf:
            bucket = TokenBucket(self._rate, self._burst, self._clock)
            bucket.try_acquire()
        entry = CachedQuery(key, bucket)
        entry.used_at = now
        is_small = not _ARGUMENTS_BYTES_MAX.is_below(len(key[1]))
        if is_small and not CACHED_QUERIES_MAX.is_full(len(self.entries)):
            self.add(entry, cells)
        return entry

    def _bypass(
        self, method: str, args: QueryOptions, denied: BaseException
    ) -> Future[CacheResult]:
        """Send a query directly to a server, without caching the reply.

        This is used when the agent cannot resolve the query's ACL token. The token
        could be very new, or local to the datacenter that is queried. If the call
        fails, the error ``denied`` is raised.
        """

        async def call(error: BaseException) -> CacheResult:
            try:
                reply = await await_call(self._caller, method, args)
            except ConsulError:
                raise error from None
            finally:
                del error  # Its traceback refers to this frame.
            return CacheResult(_with_cells(reply, ()), None)

        # The callers' frames in the old traceback would refer to this future.
        return asyncio.ensure_future(call(denied.with_traceback(None)))

    def _fetch(self, entry: CachedQuery, method: str, args: QueryOptions) -> Lookup:
        """Call an RPC method and store the reply in the cache entry.

        The reply is not stored if the entry was dropped in the meantime.
        """

        def on_error(error: BaseException | None) -> None:
            if entry.reply is None:
                self.drop(entry)
            elif isinstance(error, BadRequestError | PermissionDeniedError):
                entry.fire()

        try:
            reply = self._caller.call(method, args)
        except ConsulError as error:
            on_error(error)
            raise
        if isinstance(reply, Reply):
            return CacheResult(self._store_local(entry, args, reply), None)

        def failed(error: BaseException) -> BaseException:
            on_error(error)
            return error

        store = partial(self._store_remote, entry, method, args)
        result = then(reply, lambda reply: CacheResult(store(reply), None), failed)
        when_done(result, lambda done: done.cancelled() and on_error(None))
        return result

    def _store_local(
        self, entry: CachedQuery, args: QueryOptions, reply: Reply
    ) -> Reply:
        if entry.cache is None:
            return _with_cells(reply, ())
        if entry.task is not None:
            entry.task.cancel()
            entry.task = None
        if args.allow_stale or not reply.cells:
            # A stale read is repeated for each request, to report its last contact.
            entry.store(reply, self._clock(), None)
            return reply
        version = Version((*reply.cells, *reply.index_cells))
        return entry.store(reply, self._clock(), version)

    def _store_remote(
        self, entry: CachedQuery, method: str, args: QueryOptions, reply: Reply
    ) -> Reply:
        held = entry.reply
        is_current = held is not None and not entry.version.fired
        if entry.cache is None or (held and is_current and reply.index <= held.index):
            return _with_cells(reply, ())
        if entry.task is not None:
            entry.task.cancel()
        entry.needs_leader = not args.allow_stale
        can_block = method not in _CANNOT_BLOCK
        stored = entry.store(reply, self._clock(), Version() if can_block else None)
        if entry.key in self.entries:  # The reply might have been too large.
            work = self._refresh(entry, method, args, reply.index)
            entry.task = asyncio.get_running_loop().create_task(work)
        return stored

    async def _refresh(
        self, entry: CachedQuery, method: str, args: QueryOptions, index: int
    ) -> None:
        """Keep one cached RPC reply up to date with repeated blocking queries.

        ``index`` is the Raft index of the current reply. The reply is removed from the
        cache once it has been unused for ``IDLE_S`` seconds. If the RPC method does not
        support blocking queries, this task only performs that removal.
        """

        def drop_if_idle() -> None:
            if self._clock() - entry.used_at >= IDLE_S:
                self.drop(entry)  # This cancels the current task.

        def on_error(error: ConsulError) -> None:
            entry.on_error(error)
            drop_if_idle()

        try:
            if method in _CANNOT_BLOCK:
                while True:
                    await asyncio.sleep(IDLE_S)
                    drop_if_idle()
            async for reply in Watch(
                self._caller,
                method,
                replace(args, max_query_time=REFRESH_WAIT),
                index=max(index, 1),
                on_error=on_error,
                operation=Operation("cache-refresh", "", f"method={method}"),
                bucket=entry.bucket,
            ):
                entry.store(reply, self._clock(), Version())
                drop_if_idle()
        finally:
            if entry.task is asyncio.current_task():
                self.drop(entry)

    def _block(
        self, method: str, args: QueryOptions, untimed: QueryOptions, first: CacheResult
    ) -> Lookup:
        """Return ``first``, the query's cached result, or a future of a newer result.

        The future is returned only for a blocking query whose ``args.min_query_index``
        is at least the index of ``first``. RPC methods that do not support blocking
        queries always get ``first``.
        """
        index = args.min_query_index
        if not index or first.reply.index > index or method in _CANNOT_BLOCK:
            return first
        return asyncio.ensure_future(self._wait(method, args, untimed, first))

    async def _wait(
        self, method: str, args: QueryOptions, untimed: QueryOptions, first: CacheResult
    ) -> CacheResult:
        clock = asyncio.get_running_loop().time
        wait_s = args.max_query_time / SECOND or DEFAULT_QUERY_TIME_S
        deadline = clock() + wait_s
        jitter_s = random.random() * wait_s / JITTER_FRACTION
        key = _key(method, untimed)
        while True:
            result = self._get(method, untimed, None, True)
            result = result if isinstance(result, CacheResult) else await result
            # The index goes backwards after a snapshot restore.
            is_unchanged = (
                first.reply.index <= result.reply.index <= args.min_query_index
            )
            left_s = deadline - clock()
            if not is_unchanged or left_s <= 0:
                return result
            entry = self.entries.get(key)
            rest = replace(args, max_query_time=max(int(left_s * SECOND), 1))
            if entry is not None and entry.task is not None:
                updated = entry.updated
                with suppress(TimeoutError):
                    async with asyncio.timeout(left_s + jitter_s):
                        is_behind = result.reply.index < args.min_query_index
                        if is_behind and await self._server_replies(
                            method, rest, updated
                        ):
                            deadline = 0.0
                        else:
                            await updated.wait()
                continue
            # The entry has no feed, because its data is local or the cache is full.
            try:
                reply = await await_call(self._caller, method, rest)
            except ConsulError:
                if entry is None or entry.cache is None:
                    raise
                deadline = 0.0  # Serve the cached reply, unless the token is rejected.
                continue
            return CacheResult(_with_cells(reply, ()), first.age_s)

    async def _server_replies(
        self, method: str, args: QueryOptions, updated: asyncio.Event
    ) -> bool:
        """Return whether a server ends a blocking query unchanged before ``updated``.

        A client whose index is above the cached one might have missed a restore, which
        only a server can tell.
        """
        call = asyncio.ensure_future(await_call(self._caller, method, args))
        update = asyncio.ensure_future(updated.wait())
        try:
            await asyncio.wait((call, update), return_when=asyncio.FIRST_COMPLETED)
            if not call.done() or call.cancelled() or call.exception() is not None:
                return False
            return call.result().index < args.min_query_index
        finally:
            call.cancel()
            update.cancel()


def _key(method: str, args: Any) -> tuple[str, bytes]:
    return method, msgpack.encode(args)


def _max_stale_age_s(entry: CachedQuery, method: str, max_age_s: float | None) -> float:
    """Return the age in seconds up to which an outdated cached reply may be served.

    An older reply is fetched again. The result is negative, which forces a fetch, if
    the reply comes from this server's own state store.
    """
    if entry.task is None:
        return -1.0  # Reading the local state again is cheap.
    if method in _CANNOT_BLOCK:
        return min(max_age_s or UNWATCHED_TTL_S, UNWATCHED_TTL_MAX_S)
    return max_age_s or math.inf  # The feed is already retrying.


def _with_cells(reply: Reply, cells: Sequence[Cell]) -> Reply:
    """Return a copy of an RPC reply whose change notifications are ``cells``.

    A change notification (a ``Cell``) tells subscribers when the reply becomes
    outdated. The reply's original notifications are not copied, because they might
    already have reported a change.
    """
    return Reply(
        reply.value,
        reply.index,
        cells,
        known_leader=reply.known_leader,
        last_contact_ms=reply.last_contact_ms,
        filtered=reply.filtered,
    )
