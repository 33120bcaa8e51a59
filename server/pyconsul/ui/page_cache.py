"""A cache of rendered UI pages, which identical requests share.

The cache watches the data from which each page was rendered. A browser gets live
updates by long-polling its page. If the data changes during a long poll, the page is
rendered again, once the refresh budget allows it, and the poll returns if the HTML has
changed.

A page is removed from the cache when the ACL token that requested it changes or
expires.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, Task
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass

from msgspec.structs import replace

from pyconsul.acl.resolver import Resolver
from pyconsul.calls.cache import Cache, CacheEntry, Version
from pyconsul.calls.token_cell import token_cells
from pyconsul.calls.watch import Watch
from pyconsul.lib.futures import succeed
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.messages import Caller, Reply
from pyconsul.ui.page import Download, PageRequest, Redirect
from pyconsul.ui.refresh_budget import RefreshBudget
from pyconsul.ui.rendering import Rendered
from pyconsul_support.bounded import estimate_bytes
from pyconsul_support.limits import Limit
from pyconsul_support.platform.host import cpu_wait_s
from pyconsul_support.redaction import SecretStr, hide_secrets

MIN_RENDER_INTERVAL_S = 0.5
LONG_POLL_S = 50.0
"""Timeout in seconds of a browser's long poll for page changes. It is below one minute,
after which many proxies time out.
"""
LINGER_S = 5.0
"""Seconds that a page stays cached after its last request."""
REFRESH_S = 60.0
"""Seconds until a watched page is rendered again to update its relative times."""

MAX_CACHED_PAGES = Limit(500, "ui_views")
"""UI pages that are cached and watched for changes; additional pages are polled
instead.
"""

PAGE_CACHE_BYTES = Limit(64 << 20, "ui_page_cache_bytes")
"""Estimated memory of the cached UI pages; a page that does not fit is polled instead.

Pages of 128 KiB reach this limit together with `ui_views`.
"""
_KEY_BYTES_MAX = Limit(16 << 10, "ui_key_cache_bytes")
"""Size of the URL and token of a cached UI page; a page with more is polled instead.

Any client can request long URLs, which would displace other pages.
"""
_ENTRY_BYTES = 4_000  # Estimated bytes of Python objects per page.

PageContent = Rendered | Redirect | Download
Renderer = Callable[[bool, Version | None], Awaitable[tuple[PageRequest, PageContent]]]
"""A function that reads a page's data and renders the page. If its first argument is
true, it reads from the leader. Its second argument is an optional ``Version`` that
watches the data for changes.
"""


@hide_secrets
@dataclass(frozen=True, slots=True)
class PageSource:
    """The inputs that the page cache needs for one UI page.

    ``render`` is the function that renders the page. The other fields let the cache
    notice when the page's data or the user's ACL token changes.
    """

    caller: Caller
    resolver: Resolver
    token: SecretStr
    render: Renderer


class PageCache(Cache["CachedPage"]):
    """The cache of rendered UI pages.

    A page's key consists of all parts of the request that affect its content.
    """

    def __init__(self, budget: RefreshBudget) -> None:
        super().__init__(max_bytes=PAGE_CACHE_BYTES)
        self._budget = budget

    async def show(self, key: Hashable, source: PageSource) -> PageContent:
        """Return the current content of a page, rendering it if necessary."""
        page = self._unexpired(key) or await self._add(key, source)
        if page is None:
            with self._budget.rendering(key):
                return (await source.render(False, None))[1]
        return await page.current()

    async def wait(
        self, key: Hashable, source: PageSource, index: str
    ) -> PageContent | None:
        """Wait until a cached UI page differs from the browser's version, and return
        it.

        ``index`` is the content hash of the browser's version. ``key`` is the page's
        cache key, and ``source`` is used to render the page if necessary. Return
        ``None`` on timeout.
        """
        page = self._unexpired(key)
        made = (page and page.content) or await self._refresh(key, source)
        if not isinstance(made, Rendered) or made.index != index:
            return made
        page = self.entries.get(key)
        if page is None:
            await asyncio.sleep(LINGER_S)
            return None
        changed = await page.next()
        return changed if page.cache is not None else await self.show(key, source)

    async def _refresh(self, key: Hashable, source: PageSource) -> PageContent:
        await self._budget.wait(key)
        return await self.show(key, source)

    def _unexpired(self, key: Hashable) -> CachedPage | None:
        page = self.entries.get(key)
        if page is not None and page.expiring and page.expiring.has_expired():
            self.drop(page)
            return None
        return page

    async def _add(self, key: Hashable, source: PageSource) -> CachedPage | None:
        """Add a page to the cache and return its entry.

        Return ``None`` if its ACL token cannot be resolved or the cache is full.
        """
        if _KEY_BYTES_MAX.is_below(estimate_bytes(key)):
            return None
        try:
            cells = await token_cells(source.resolver, source.token)
        except PermissionDeniedError:
            return None
        if key not in self.entries and not MAX_CACHED_PAGES.is_full(len(self)):
            self.add(CachedPage(key, source, self._budget), cells)
        return self.entries.get(key)

    def invalidate(self) -> None:
        """Invalidate all pages after a write, so that the next request sees it."""
        for page in self.entries.values():
            page.invalidate()


class CachedPage(CacheEntry):
    """One rendered UI page, shared by identical requests and rendered again on change.

    When the page's data changes, the page stays in the cache but is marked as stale.
    When the ACL token that requested the page changes, the page is removed from the
    cache.
    """

    def __init__(
        self, key: Hashable, source: PageSource, budget: RefreshBudget
    ) -> None:
        super().__init__(key, _size_bytes(key, None))
        self._budget = budget
        self._caller = source.caller
        self._make = source.render
        self._loop = asyncio.get_running_loop()
        self.content: PageContent | None = None
        """The most recently rendered content."""
        self._is_fresh = False
        """Whether the data that the page read is known to be unchanged."""
        self._has_changed = False
        """Whether that data is known to have changed, perhaps between two polls."""
        self._strict = False
        self._rendered_at = 0.0
        self._idle_since = 0.0
        self._task: Task[None] | None = None
        self._render_timer: asyncio.TimerHandle | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._version = Version()
        """Detects changes to the data that the latest render used, starting from the
        moment when that data was read.
        """
        self._calls: list[Future[Reply]] = []
        self._waiters: set[Future[PageContent | None]] = set()
        self._requests: set[Future[PageContent | None]] = set()

    # -- requests

    async def current(self) -> PageContent:
        """Return the page's current content, rendering it if it is stale."""
        if self._is_fresh and self.content is not None:
            self.hits += 1
            self._schedule_eviction()
            return self.content
        future: Future[PageContent | None] = self._loop.create_future()
        self._requests.add(future)
        try:
            self._start()
            made = await future
        finally:
            self._requests.discard(future)
            self._schedule_eviction()
        assert made is not None
        return made

    async def next(self) -> PageContent | None:
        """Wait until the page changes and return its new content.

        Return ``None`` after ``LONG_POLL_S`` seconds without a change.
        """
        future: Future[PageContent | None] = self._loop.create_future()
        self._waiters.add(future)
        timer = self._loop.call_later(LONG_POLL_S, succeed, future, None)
        if self._has_changed or not (self._is_fresh or self._calls):
            self._on_change()
        self._schedule(REFRESH_S)
        try:
            return await future
        finally:
            timer.cancel()
            self._waiters.discard(future)
            self._schedule_eviction()

    def invalidate(self) -> None:
        """Mark the cached page as stale, and require fresh data for its next render.

        That render reads its data from the Raft leader.
        """
        self._strict = True
        self._on_change()

    # -- changes

    def _on_change(self) -> None:
        """Mark the page as stale, and schedule a render if a browser is waiting."""
        self._is_fresh, self._has_changed = False, True
        if self._waiters:
            self._schedule(
                self._rendered_at + MIN_RENDER_INTERVAL_S - self._loop.time()
            )

    def _schedule(self, in_s: float) -> None:
        """Schedule the cached page to be rendered again in ``in_s`` seconds.

        If a render is already scheduled for an earlier time, that time is kept.
        """
        due = self._loop.time() + max(in_s, 0.0)
        if self._render_timer is not None:
            if self._due <= due:
                return
            self._render_timer.cancel()
        self._due = due  # uvloop's timer handles do not always expose their due time
        self._render_timer = self._loop.call_at(due, self._refresh)

    def _refresh(self) -> None:
        self._render_timer = None
        if seconds := self._budget.wait_s(self.key):
            self._schedule(seconds)
        else:
            self._start()

    def _start(self) -> None:
        if self._render_timer is not None:
            self._render_timer.cancel()
            self._render_timer = None
        if self._task is None:
            self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        pending = set(self._requests)
        strict, self._strict = self._strict, False
        self._rendered_at = self._loop.time()
        self._unwatch()
        version = None
        if self.cache is not None:
            version = self._version = Version(on_fire=self._on_change)
        waited_s = cpu_wait_s()
        try:
            with self._budget.rendering(self.key):
                visit, made = await self._make(strict, version)
        except Exception as error:
            self._task = None
            for future in (*self._requests, *self._waiters):
                if not future.done():
                    future.set_exception(error)
            return
        except BaseException:
            self._task = None
            for future in (*self._requests, *self._waiters):
                future.cancel()
            raise
        if visit.waits_s:
            # On a busy host, reads are also slow because this agent gets no CPU.
            waited_s = cpu_wait_s() - waited_s
            self._budget.add_remote_work(self.key, visit.servers_time_s - waited_s)
        old, self.content = self.content, made
        self._task = None
        self._watch(visit)
        for future in pending:
            succeed(future, made)
        if not (
            isinstance(old, Rendered)
            and isinstance(made, Rendered)
            and old.index == made.index
        ):
            for future in list(self._waiters):
                succeed(future, made)
        if self._requests - pending:
            # requests that arrived during the render might follow a write
            self._start()
        elif self._waiters and self.cache is not None:
            self._schedule(REFRESH_S)
        if self.cache is not None:
            self.cache.resize(self, _size_bytes(self.key, made))

    def _watch(self, visit: PageRequest) -> None:
        if self.cache is None:
            return
        # Only local reads have watch cells, so only they are valid until a cell fires.
        is_local = bool(visit.replies) and all(
            reply.cells for _, _, reply in visit.replies
        )
        # A reload must repeat a read that has failed.
        self._is_fresh = is_local and not (self._strict or visit.missing.failed_parts)
        if visit.max_age_s is not None:
            self._expiry_timer = self._loop.call_later(visit.max_age_s, self._on_change)
        if self._version.fired:
            self._on_change()  # The data changed during the render.
        if self._waiters:
            self._start_blocking_queries(visit)

    def _start_blocking_queries(self, visit: PageRequest) -> None:
        for method, args, reply in visit.replies:
            if reply.cells:
                continue
            wait = replace(args, max_query_time=int(REFRESH_S * 1e9), allow_stale=True)
            watch = Watch(self._caller, method, wait, index=reply.index)
            call = self._loop.create_task(watch.query())
            self._calls.append(call)
            call.add_done_callback(self._on_query_done)

    def _on_query_done(self, call: Future[Reply]) -> None:
        if not call.cancelled() and call in self._calls:
            self._calls.remove(call)
            call.exception()
            self._on_change()

    def _unwatch(self) -> None:
        self._is_fresh = self._has_changed = False
        self._version.release()
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
            self._expiry_timer = None
        calls, self._calls = self._calls, []
        for call in calls:
            call.cancel()

    def _schedule_eviction(self) -> None:
        """Schedule the page's eviction from the cache, unless a request awaits it."""
        if not self._waiters and not self._requests:
            self._idle_since = self._loop.time()
            self._loop.call_later(LINGER_S, self._close)

    def _close(self) -> None:
        if self._waiters or self._requests:
            return
        if self._loop.time() - self._idle_since < LINGER_S - 0.1:
            return  # the page was requested again in the meantime
        self.fire()

    def on_drop(self) -> None:
        """Stop watching the page's data, and end its long polls."""
        if self._render_timer is not None:
            self._render_timer.cancel()
            self._render_timer = None
        self._unwatch()
        for future in self._waiters:
            succeed(future, None)


def _size_bytes(key: Hashable, content: PageContent | None) -> int:
    """Estimate the memory of a cached page, including the request that renders it."""
    size = _ENTRY_BYTES + 3 * estimate_bytes(key)
    if isinstance(content, Rendered):
        return size + len(content.body) + len(content.gzipped)
    return size + (len(content.data) if isinstance(content, Download) else 0)
