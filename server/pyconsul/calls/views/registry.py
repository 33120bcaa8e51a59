"""Opens and closes *views*, a client agent's streamed copies of service health.

Each service in use has a view per ACL token. A view is closed when its token changes or
expires, when it is idle, or when it exceeds the memory limit. An open view therefore
needs no permission check on a read.
"""

from __future__ import annotations

import asyncio
from asyncio import Future, TimerHandle
from typing import Protocol

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.resolver import Resolver, is_anonymous
from pyconsul.acl.rules import Level
from pyconsul.calls.cache import Version
from pyconsul.calls.repeats import RepeatFilter
from pyconsul.calls.views.view import ServiceView, ViewKey
from pyconsul.lib.futures import succeed
from pyconsul.lib.tasks import Timer
from pyconsul.types.catalog_keys import name_of, scope_of
from pyconsul.types.errors import ConsulError
from pyconsul_support.limits import Limit

VIEWS_MAX = Limit(4096, "views")
"""Combinations of service and ACL token that a client agent subscribes to; queries for
additional services go to a server.
"""
VIEW_BYTES_MAX = Limit(128 << 20, "view_bytes")
"""Estimated memory of a client agent's service views; the view that exceeds the limit
is closed, and its queries go to a server for ten minutes.
"""
IDLE_S = 600.0
SWEEP_S = 60.0
LOAD_S = 5.0
"""Seconds that queries wait for a view's first snapshot before they go to a server."""
RETRY_S = 10.0
"""Seconds before a view is opened again after an error."""
UNSUITABLE_S = 600.0
"""Seconds before a view is reopened after a failure that is likely to recur.

An example is a view that exceeded the memory limit.
"""
_REMEMBERED_KEYS_MAX = 8192
_NAME_LENGTH_MAX = 256
"""The maximum length of a service name or token for which a view is opened.

Both come from requests, so their size must be limited.
"""


class EventSource(Protocol):
    """The interface through which a client agent subscribes to service health changes.

    An implementation receives the changes from a server and applies them to the agent's
    local copies of the data, which are called views.
    """

    @property
    def contact_at(self) -> float:
        """The monotonic time when the streaming server last heard from the Raft leader.

        The streaming server is the server that sends health changes to this agent.
        """
        ...

    @property
    def has_leader(self) -> bool:
        """Whether the server that streams to this agent knows a leader."""
        ...

    @property
    def is_available(self) -> bool:
        """Whether a new subscription is likely to succeed."""
        ...

    def subscribe(self, view: ServiceView) -> None:
        """Start streaming changes into ``view``, a local copy of a service's instances.

        The subscription survives reconnections and lasts until ``unsubscribe`` is
        called.
        """
        ...

    def unsubscribe(self, view: ServiceView) -> None:
        """Stop streaming changes into ``view``."""
        ...

    def refresh_contact(self) -> Future[None] | None:
        """Refresh ``contact_at``, the server's last contact with a leader, when
        necessary.

        Return a future if a stale read must wait for the new value, and otherwise
        ``None``. Concurrent callers share the future.
        """
        ...


class OpenView(msgspec.Struct):
    """A streamed copy of one service's instances, with the state needed to manage it.

    That state is the time of last use, the timer that limits the initial load, and the
    subscription to changes of the ACL token.
    """

    view: ServiceView
    used_at: float
    loaded: Future[None]
    """Completes when the view has data, is closed, or takes too long to load."""
    load_timer: TimerHandle
    token: Version | None = None


class ViewRegistry:
    """Holds a client agent's views, which are streamed copies of service health.

    It requires a running event loop.
    """

    def __init__(self, source: EventSource, resolver: Resolver) -> None:
        self.size_bytes = 0
        self._source = source
        self._resolver = resolver
        self._loop = asyncio.get_running_loop()
        self._open: dict[ViewKey, OpenView] = {}
        self._retry_at: dict[ViewKey, float] = {}
        self._repeats = RepeatFilter(_REMEMBERED_KEYS_MAX)
        self._sweeper = Timer()

    def __len__(self) -> int:
        return len(self._open)

    @property
    def has_data(self) -> bool:
        """Whether any view has received its first snapshot."""
        return any(one.view.index for one in self._open.values())

    def get(self, key: ViewKey, *, is_watch: bool) -> OpenView | None:
        """Return the view (streamed copy) of the service in ``key``, opening it if
        needed.

        Return ``None`` if no view is open and none can be opened now. If ``is_watch``
        is true, as for a blocking query, the first request for a service opens its
        view. Otherwise only the second request does, so that a one-time lookup needs no
        subscription.
        """
        now = self._loop.time()
        open_view = self._open.get(key)
        if open_view is not None:
            if (token := open_view.view.version.expiring) and token.has_expired():
                open_view.view.close()
                return None
            open_view.used_at = now
            return open_view
        if not self._source.is_available or now < self._retry_at.get(key, now):
            return None
        if not key.service or max(len(key.service), len(key.token)) > _NAME_LENGTH_MAX:
            return None
        if not is_watch and not self._repeats.is_repeat(key):
            return None
        return None if VIEWS_MAX.is_full(len(self._open)) else self._add(key, now)

    def _add(self, key: ViewKey, now: float) -> OpenView | None:
        try:
            lookup = self._resolver.prepare(key.token)
        except ConsulError:
            return None  # The token can be too new for the cache; a server decides.
        loaded: Future[None] = self._loop.create_future()
        timer = self._loop.call_later(LOAD_S, succeed, loaded, None)
        open_view = self._open[key] = OpenView(
            ServiceView(key, self), now, loaded, timer
        )
        if not self._sweeper.is_pending:
            self._sweeper.start(SWEEP_S, self._sweep)
        if lookup is None:
            self._subscribe(open_view)
        else:
            lookup.add_done_callback(lambda done: self._on_token(open_view, done))
        return None if open_view.view.is_closed else open_view

    def _on_token(self, open_view: OpenView, lookup: Future[Authorizer]) -> None:
        if lookup.cancelled() or lookup.exception() is not None:
            self.close(open_view.view, RETRY_S)
        elif not open_view.view.is_closed:
            self._subscribe(open_view)

    def _subscribe(self, open_view: OpenView) -> None:
        view = open_view.view
        try:
            authorizer = self._resolver.resolve(view.key.token)
            cells = self._resolver.cells(view.key.token)
        except ConsulError:
            self.close(view, RETRY_S)
            return
        if _might_be_filtered(view.key, authorizer):
            self.close(view, RETRY_S)
            return
        open_view.token = Version(cells, on_fire=view.close)
        view.version.expiring = open_view.token.expiring
        if not view.is_closed:
            self._source.subscribe(view)

    def on_loaded(self, view: ServiceView) -> None:
        """Wake the queries that are waiting for the view's initial data."""
        open_view = self._open.get(view.key)
        if open_view is not None and open_view.view is view:
            open_view.load_timer.cancel()
            succeed(open_view.loaded, None)

    def on_resized(self, view: ServiceView, added_bytes: int) -> None:
        """Add ``added_bytes`` to the memory total of all streamed service copies
        (views).

        If ``view`` has grown and the total now exceeds the memory limit, ``view`` is
        closed.
        """
        self.size_bytes += added_bytes
        if added_bytes > 0 and VIEW_BYTES_MAX.is_below(self.size_bytes):
            self.close(view, UNSUITABLE_S)

    def close(self, view: ServiceView, retry_after_s: float = 0.0) -> None:
        """Close ``view``, the streamed copy of one service's instances.

        It is not opened again for ``retry_after_s`` seconds.
        """
        if view.is_closed:
            return
        self.on_loaded(view)
        open_view = self._open.pop(view.key)
        if open_view.token is not None:
            open_view.token.release()
        if retry_after_s:
            if len(self._retry_at) >= _REMEMBERED_KEYS_MAX:
                self._retry_at.clear()
            self._retry_at[view.key] = self._loop.time() + retry_after_s
        self._source.unsubscribe(view)
        view.discard()

    def close_all(self) -> None:
        """Close every view and stop the timer that finds idle views."""
        for open_view in list(self._open.values()):
            self.close(open_view.view)
        self._sweeper.cancel()

    def _sweep(self) -> None:
        now = self._loop.time()
        idle_s = SWEEP_S if len(self._open) >= VIEWS_MAX else IDLE_S
        for open_view in list(self._open.values()):
            if now - open_view.used_at < idle_s:
                continue
            if open_view.view.version.waiters:
                # Hits in the response caches do not reach the view. This drops those
                # responses, so that the next hit does. Blocking queries subscribe
                # again, and the view stays open for another sweep interval.
                open_view.view.notify()
            else:
                self.close(open_view.view)
        self._retry_at = {key: at for key, at in self._retry_at.items() if at > now}
        if self._open:
            self._sweeper.start(SWEEP_S, self._sweep)


def _might_be_filtered(key: ViewKey, authorizer: Authorizer) -> bool:
    """Return whether ACLs might hide some of a service's instances from the token.

    A response with hidden instances must have the header
    ``X-Consul-Results-Filtered-By-ACLs``. The agent cannot set that header from
    streamed data, because the stream does not say whether instances were omitted.
    """
    if is_anonymous(key.token):
        return False
    authorizer = authorizer.in_scope(scope_of(key.service))
    needed = [
        authorizer.decide_prefix("node", ""),
        # Proxies have service names that differ from the name in the query.
        authorizer.decide_prefix("service", "")
        if key.connect
        else authorizer.decide("service", name_of(key.service)),
    ]
    return any(decision.level < Level.READ for decision in needed)
