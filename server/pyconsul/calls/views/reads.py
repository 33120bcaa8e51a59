"""Answers health queries from *views*, a client agent's streamed copies of the data.

Views answer blocking queries, stale reads and ``?cached`` requests. A non-blocking read
in the default mode, any consistent read, and every query that a view cannot answer
correctly at the moment go to a server.
"""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

from msgspec.structs import replace

from pyconsul.calls.blocking import BlockingQueries
from pyconsul.calls.forwarding import RpcTimeouts
from pyconsul.calls.query_cache import CacheResult, Lookup
from pyconsul.calls.views.registry import EventSource, OpenView, ViewRegistry
from pyconsul.calls.views.selection import is_selectable, selection_key
from pyconsul.calls.views.view import ServiceView, StreamedReply, ViewKey
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import then, then_shielded
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import Caller, Reply, ServiceSpecificRequest

METHOD = "Health.ServiceNodes"
CATCH_UP_S = 2.0
"""Seconds for a view to reach a blocking query's index before a server is asked."""
_MS = 1_000_000
_CONTACT_MAX_S = 365 * 86400.0
"""The maximum reported time since a server's last contact with a leader, in seconds.

It is reported if the server has never had contact.
"""
_RELEASE_INDEX = 1 << 64
"""An index above every Raft index, which makes any blocking query return."""

Query = ServiceSpecificRequest


class ViewReads:
    """An RPC caller that answers health queries from streamed local copies (views).

    Calls that a view cannot answer go to ``servers``.
    """

    def __init__(
        self,
        servers: Caller,
        registry: ViewRegistry,
        source: EventSource,
        datacenter: str,
        times: RpcTimeouts,
    ) -> None:
        self.servers = servers
        self.on_reply: Callable[[str, Any, Reply, bool], None] | None = None
        """Receives the method, arguments and reply of a call that a view answers."""
        self._registry = registry
        self._source = source
        self._times = times
        self._datacenters = ("", datacenter)
        self._clock = asyncio.get_running_loop().time
        self._blocking = BlockingQueries(
            Random(),
            default_query_time_s=times.default_wait_s,
            max_query_time_s=times.max_wait_s,
        )

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Call an RPC method and return its reply or a future of the reply."""
        if method != METHOD or not (args.allow_stale or args.min_query_index):
            return self.servers.call(method, args)
        open_view = self._find(args, is_watch=args.min_query_index > 0)
        if open_view is None:
            return self.servers.call(method, args)
        if not args.min_query_index:
            return self._answer(open_view.view, args)
        return _when_loaded(open_view, lambda: self._block(open_view.view, args))

    def contact_ms(self) -> int:
        """Return the ``X-Consul-LastContact`` value, in ms, for cached health
        responses.

        These responses are built from data that a server streams to this agent. A
        result of -1 means that they must not be served now. That happens if the server
        has no leader, or while the agent is asking it for its last contact time.
        """
        source = self._source
        if source.refresh_contact() is not None or not source.has_leader:
            return -1
        return self._age_ms(source.contact_at)

    def _find(self, args: Query, *, is_watch: bool) -> OpenView | None:
        if args.datacenter not in self._datacenters or not is_selectable(args):
            return None
        key = ViewKey(args.service_key, args.connect, args.token)
        return self._registry.get(key, is_watch=is_watch)

    def _block(self, view: ServiceView, args: Query) -> Reply | Future[Reply]:
        reply = view.select(args)
        if reply is None:
            return self.servers.call(METHOD, args)
        if reply.index > args.min_query_index or reply.has_other_permissions(args):
            return self._answer(view, args, args.min_query_index)

        def finish(_: object) -> Reply | Future[Reply]:
            now = _without_wait(args)
            # The token or the state was replaced, so wait for a new snapshot.
            open_view = self._find(now, is_watch=True) if view.is_closed else None
            if open_view is None:
                return self._answer(view, now, args.min_query_index)
            return _when_loaded(
                open_view,
                lambda: self._answer(open_view.view, now, args.min_query_index),
            )

        return then(self._wait(view, args, reply), finish)

    def _wait(
        self, view: ServiceView, args: Query, reply: Reply
    ) -> Reply | Future[Any]:
        """Block a health query until the streamed copy of its service changes.

        ``view`` is that copy, and ``reply`` is the query's current result. Blocking
        also ends when ``view`` is closed or the query's wait time expires.
        """
        wait_s = self._times.wait_s(args.max_query_time)
        if reply.index < args.min_query_index and wait_s > CATCH_UP_S:
            return asyncio.ensure_future(self._wait_behind(view, args, wait_s))
        return self._wait_for_view(view, args, reply)

    async def _wait_behind(self, view: ServiceView, args: Query, wait_s: float) -> None:
        """Block a query whose index is higher than the view's.

        Usually the view catches up immediately. Otherwise the client might have missed
        a restore. If the servers' index is also lower, a server decides how long the
        query waits.
        """
        index, deadline = args.min_query_index, self._clock() + wait_s

        def until(end: float) -> Query:
            left = int((end - self._clock()) * SECOND)
            return replace(args, max_query_time=max(left, 1))

        async def wait_for_view(end: float) -> None:
            if (reply := view.select(args)) is not None:
                changed = self._wait_for_view(view, until(end), reply)
                if not isinstance(changed, Reply):
                    await changed

        await wait_for_view(self._clock() + CATCH_UP_S)
        if 0 < view.index < index:
            with suppress(ConsulError):  # The view still serves during an outage.
                current = await await_call(self.servers, METHOD, _without_wait(args))
                if current.index < index:
                    await await_call(self.servers, METHOD, until(deadline))
                    return
        await wait_for_view(deadline)

    def _wait_for_view(
        self, view: ServiceView, args: Query, reply: Reply
    ) -> Reply | Future[Reply]:
        return self._blocking.wait(
            repr((id(view), selection_key(args))).encode(),
            lambda: view.select(args) or Reply(None, _RELEASE_INDEX),
            reply,
            args.min_query_index,
            args.max_query_time,
        )

    def _answer(
        self, view: ServiceView, args: Query, seen_index: int = 0
    ) -> Reply | Future[Reply]:
        """Answer a health query from ``view``, the streamed copy of a service's
        instances.

        The query goes to a server instead if the copy is not current enough. It also
        goes to a server if the copy's index is below ``seen_index``, the index that the
        client already has. Only a server can tell whether the copy lags or a snapshot
        was restored.
        """

        def answer(_: object = None) -> Reply | Future[Reply]:
            reply = view.select(args)
            if reply is not None and reply.index >= seen_index:
                has_leader = view.is_live and self._source.has_leader
                if not args.allow_stale:
                    if has_leader:
                        return self._served(args, reply, 0, True)
                else:
                    age_ms = self._contact_ms(view)
                    bound = args.max_stale_duration
                    if not bound or age_ms * _MS <= bound:
                        return self._served(args, reply, age_ms, has_leader)
            return self.servers.call(METHOD, args)

        needs_contact = args.allow_stale and view.is_live
        probe = self._source.refresh_contact() if needs_contact else None
        return answer() if probe is None else then_shielded(probe, answer)

    def _contact_ms(self, view: ServiceView) -> int:
        return self._age_ms((self._source if view.is_live else view).contact_at)

    def _served(
        self, args: Query, reply: Reply, age_ms: int, has_leader: bool
    ) -> Reply:
        if self.on_reply is not None:
            self.on_reply(METHOD, args, reply, True)
        return _with_contact(reply, age_ms, has_leader)

    def _age_ms(self, contact_at: float) -> int:
        return int(min(self._clock() - contact_at, _CONTACT_MAX_S) * 1000)

    # -- the agent cache

    def cached(
        self,
        method: str,
        args: Any,
        max_age_s: float | None,
        stale_if_error: bool,
        miss: Callable[[], Lookup],
    ) -> Lookup:
        """Answer a lookup in the agent cache from a streamed copy of service health.

        If no such copy can answer the query, call the function ``miss`` and return its
        result. The other arguments are the same as for ``QueryCache.get``.
        """
        open_view = self._find(args, is_watch=True) if method == METHOD else None
        if open_view is None:
            return miss()
        view = open_view.view
        is_hit = view.index > 0

        def result(reply: Reply) -> CacheResult:
            contact_ms = 0
            if args.max_stale_duration:  # DNS compares the contact with this limit.
                self._source.refresh_contact()
                contact_ms = self._contact_ms(view)
            age_s = 0.0 if view.is_live else self._clock() - view.interrupted_at
            has_leader = view.is_live and self._source.has_leader
            if not has_leader:
                # The age grows, so the copy has no cells and is not cached again.
                contact_ms = self._contact_ms(view)
                encoded, reply = reply.encoded, StreamedReply(reply.value, reply.index)
                reply.encoded = encoded
            return CacheResult(
                _with_contact(reply, contact_ms, has_leader), age_s if is_hit else None
            )

        def after_wait(_: object) -> Lookup:
            reply = view.select(args)
            if reply is not None:
                return result(reply)
            now = _without_wait(args)
            return self.cached(method, now, None, True, lambda: self._uncached(now))

        def read() -> Lookup:
            reply = view.select(args)
            if reply is None:
                return miss()
            if reply.index <= args.min_query_index:
                return then(self._wait(view, args, reply), after_wait)
            held = result(reply)
            if held.age_s is None or max_age_s is None:
                return held
            if held.age_s <= max_age_s and max_age_s:
                return held
            return self._revalidate(view, args, held if stale_if_error else None)

        return _when_loaded(open_view, read)

    def _uncached(self, args: Query) -> Lookup:
        return then(
            self.servers.call(METHOD, args), lambda reply: CacheResult(reply, None)
        )

    def _revalidate(
        self, view: ServiceView, args: Query, held: CacheResult | None
    ) -> Lookup:
        """Send a health query to a server, because the streamed copy ``view`` may be
        too old.

        ``held`` is the result from that copy, and is returned if the server is
        unavailable. If ``held`` is ``None``, the query fails instead.
        """

        def fall_back(error: BaseException) -> CacheResult | BaseException:
            is_outage = isinstance(error, ConsulError) and not isinstance(
                error, PermissionDeniedError
            )
            if held is None or view.is_closed or not is_outage:
                return error
            copy = StreamedReply(held.reply.value, held.reply.index)
            return CacheResult(copy, held.age_s)

        try:
            lookup = self._uncached(_without_wait(args))
        except ConsulError as error:
            if isinstance(lookup := fall_back(error), CacheResult):
                return lookup
            raise
        return then(lookup, lambda result: result, fall_back)


def _when_loaded(open_view: OpenView, read: Callable[[], Any]) -> Any:
    if open_view.loaded.done():
        return read()
    return then_shielded(open_view.loaded, lambda _: read())


def _without_wait(args: Query) -> Query:
    return replace(args, min_query_index=0, max_query_time=0)


def _with_contact(reply: Reply, contact_ms: int, has_leader: bool) -> Reply:
    """Set a reply's last contact time and known-leader flag, and return the reply.

    Requests share the reply object, so the caller must use it before the next request
    changes it.
    """
    reply.last_contact_ms, reply.known_leader = contact_ms, has_leader
    return reply
