"""Keep views up to date without a separate connection or task for each view.

A view without a connection is "parked". A sentinel is one broad blocking query whose
index changes whenever one of several parked views might have changed. ``MultiplexCore``
(``multiplex_core.py``) makes the decisions. This module runs the sentinels and
refreshes the affected views.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import anyio
import msgspec
from msgspec.structs import replace

from ..errors import ApiError, ClientError, ProtocolError
from ..http.responses import error_of, freshness_of
from .core import Ask, Rules, Verdict, ViewCore
from .driver import OnChange, OnError, View
from .multiplex_core import (
    REJECTED_RETRY_S,
    DueRefresh,
    MultiplexCore,
    Versions,
    is_listing,
    key_names_query,
    supports_sentinels,
)

if TYPE_CHECKING:
    from anyio.abc import TaskGroup

    from ..http.fetch_pool import FetchRequest
    from ..http.responses import Response
    from ..queries import Query
    from ..transport import Lane, Transport

BODY_MAX = 256 * 1024
"""Maximum size in bytes of a sentinel's response; larger ones cost more than they
save.
"""
LISTING_MAX = 8 * 1024 * 1024
"""Maximum response size in bytes of a sentinel that lists a KV prefix."""
LISTING_BYTES_S = 4 * 1024 * 1024
"""Bytes per second allowed for a KV listing; limits how often a busy prefix is read."""
KEYS_PER_VIEW = 50
"""A prefix is listed only if it has at most this many keys per watched key."""
KEYS_MIN = 200
"""A prefix with at most this many keys is always small enough to be listed."""
GROUPING_S = 0.5
"""Seconds to wait for more views to be parked before choosing the sentinels."""

Soon = Callable[["FetchRequest"], bool]
T = TypeVar("T")


class _Entry(msgspec.Struct, rename="pascal"):
    key: str
    modify_index: int


_LISTING = msgspec.json.Decoder(list[_Entry])
_NAMES = msgspec.json.Decoder(list[str])


class IndexUpdate(msgspec.Struct, frozen=True):
    """The index that a sentinel query returned."""

    index: int
    versions: Versions | None = None
    """For a KV listing, the ModifyIndex of each key."""


class IndexWatch(View):
    """A sentinel: a view that tracks only a query's index.

    For a KV prefix, it also tracks the ModifyIndex of each key.
    """

    __slots__ = ("_counts_keys", "_has_failed", "_keys_max", "_rules")

    def __init__(
        self,
        query: Query,
        core: ViewCore,
        on_change: OnChange,
        on_error: OnError,
        views: int = 1,
    ) -> None:
        """Create the sentinel; ``views`` is the number of views that it covers."""
        super().__init__(query, core, on_change, on_error)
        self._rules = core.rules
        self._has_failed = False
        """Whether a request has failed since the last reported update."""
        self._keys_max = max(KEYS_MIN, views * KEYS_PER_VIEW)
        self._counts_keys = is_listing(query)
        """Whether the next request only counts the keys, before listing them."""

    def fail(self, error: ClientError) -> None:
        """Record a failed request, so that the recovery is reported as a change."""
        self._has_failed = True
        self._counts_keys = is_listing(self.query)
        super().fail(error)

    def lane(self, transport: Transport) -> Lane | None:
        """Reserve a connection, even above the views' limit; ``None`` means polling."""
        reserve = getattr(transport, "reserve", transport.lane)
        return reserve()

    def target(self, ask: Ask) -> str:
        """Return the request's URL; it lists only names while keys are being
        counted.
        """
        query = key_names_query(self.query) if self._counts_keys else self.query
        return query.target(ask.params())

    def judge(self, response: Response) -> Verdict:
        """Evaluate a response by its index; raise if it is unfit as a sentinel."""
        status, body = response.status, response.body
        if status != 200 and not (status == 404 and self.query.missing_is_data):
            raise error_of(response)
        freshness = freshness_of(response.headers)
        lists = is_listing(self.query)
        if len(body) > (LISTING_MAX if lists else BODY_MAX) or freshness.index < 1:
            raise ProtocolError(f"{self.query.path}: not usable as a sentinel")
        if self._counts_keys:
            if status == 200 and len(_decoded(_NAMES, body)) > self._keys_max:
                raise ProtocolError(f"{self.query.path}: too many keys")
            self._counts_keys = False
            self.core.unanswered()
            return Verdict.DISTRUSTED
        index = freshness.index
        verdict = self.core.answered(
            freshness, b"%d" % index, lambda: self._decode_update(index, status, body)
        )
        if verdict is Verdict.SAME and self._has_failed:
            # Report the recovery even if the index is unchanged.
            verdict = Verdict.CHANGED
        if verdict is Verdict.CHANGED:
            self._has_failed = False
        return verdict

    def _decode_update(self, index: int, status: int, body: bytes) -> IndexUpdate:
        if not is_listing(self.query):
            return IndexUpdate(index)
        rate = min(self._rules.rate, LISTING_BYTES_S / max(len(body), 1))
        self.core.rules = replace(self._rules, rate=rate)
        entries = _decoded(_LISTING, body) if status == 200 else []
        return IndexUpdate(index, {entry.key: entry.modify_index for entry in entries})


def _decoded(decoder: msgspec.json.Decoder[T], body: bytes) -> T:
    try:
        return decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise ProtocolError(f"not usable as a sentinel: {error}") from error


class _RefreshRequest:
    """A refresh request for a parked view, queued with the transport's ``soon``."""

    __slots__ = ("_done", "_view", "target", "within")

    def __init__(
        self,
        view: View,
        due: DueRefresh,
        done: Callable[[View, Response | ClientError], None],
    ) -> None:
        ask = view.again(certain=due.certain)
        self.target = view.query.target(ask.params())
        self.within = ask.timeout
        self._view = view
        self._done = done

    @property
    def is_wanted(self) -> bool:
        return not self._view.is_stopped

    def answered(self, response: Response) -> None:
        self._done(self._view, response)

    def failed(self, error: ClientError) -> None:
        self._done(self._view, error)


class ViewMultiplexer:
    """Runs the sentinels of a ``Views`` and refreshes its parked views."""

    def __init__(
        self,
        transport: Transport,
        soon: Soon,
        group: TaskGroup,
        rules: Rules,
        *,
        run: Callable[[View], None],
        fail: Callable[[Exception], None],
    ) -> None:
        """Create the multiplexer.

        ``run`` restarts a view's own query loop. ``fail`` receives exceptions raised by
        view callbacks.
        """
        self._transport = transport
        self._soon = soon
        self._group = group
        self._rules = rules
        self._run = run
        self._fail = fail
        self._random = random.Random()
        self.core = MultiplexCore(rules, self._random)
        self._views: dict[Query, View] = {}
        self._running: dict[Query, IndexWatch] = {}
        self._wake = anyio.Event()
        self._is_started = False
        self._is_stale = False
        """Whether the set of sentinels must be recomputed."""

    def park(self, view: View) -> bool:
        """Take over a view that has no connection; return ``False`` if it must poll."""
        if not supports_sentinels(view.query):
            return False
        self._views[view.query] = view
        self.core.park(view.query, anyio.current_time(), view.index)
        if not self._is_started:
            self._is_started = True
            self._group.start_soon(self._work)
        self._request_regroup()
        return True

    def drop(self, query: Query) -> None:
        """Stop tracking the view of ``query``, if it is parked."""
        if self._views.pop(query, None) is not None:
            self.core.drop(query)
            self._request_regroup()

    def _request_regroup(self) -> None:
        if not self._is_stale:
            self._is_stale = True
            self._wake.set()

    def record_change(self, query: Query, index: int) -> None:
        """Record a change seen by an unparked view, which can explain a sentinel's."""
        if query not in self._views:
            self.core.record_change(query, index)

    async def _work(self) -> None:
        choose_at = anyio.current_time() + GROUPING_S
        recheck_at = anyio.current_time() + REJECTED_RETRY_S
        while True:
            self._wake = anyio.Event()
            now = anyio.current_time()
            if now >= recheck_at or (self._is_stale and now >= choose_at):
                self._is_stale = False
                choose_at, recheck_at = now + GROUPING_S, now + REJECTED_RETRY_S
                self._update_sentinels(now)
            for due in self.core.due(now):
                self._soon(_RefreshRequest(self._views[due.query], due, self._done))
            timers = [recheck_at, *([choose_at] if self._is_stale else [])]
            if (timer := self.core.next_timer(now)) is not None:
                timers.append(timer)
            with anyio.move_on_after(max(min(timers) - now, 0)):
                await self._wake.wait()
            # Yield, so that a timer that is already due cannot starve the event loop.
            await anyio.lowlevel.checkpoint()

    def _update_sentinels(self, now: float) -> None:
        """Start the sentinels that are now needed and stop the others."""
        wanted = self.core.sentinels(now)
        for query in self._running.keys() - wanted:
            self._running.pop(query).stop()
            self.core.failed(query, now)
        for query in wanted - self._running.keys():
            core = ViewCore(self._rules, self._random)
            views = self.core.covered_views(query)
            sentinel = IndexWatch(
                query, core, self._on_sentinel_change, self._on_sentinel_error, views
            )
            self._running[query] = sentinel
            self._group.start_soon(sentinel.run, self._transport)

    def _on_sentinel_change(self, query: Query) -> None:
        if query in self._running:
            update: IndexUpdate = self._running[query].data
            now = anyio.current_time()
            self.core.sentinel_updated(query, update.index, now, update.versions)
            self._wake.set()

    def _on_sentinel_error(
        self, query: Query, error: ClientError, delay: float
    ) -> None:
        del delay
        if query not in self._running:
            return
        is_refused = isinstance(error, ProtocolError) or (
            isinstance(error, ApiError) and not error.retryable
        )
        self.core.failed(query, anyio.current_time(), is_refused=is_refused)
        if is_refused:
            self._running.pop(query).stop()
            self._request_regroup()
        self._wake.set()

    def _done(self, view: View, result: Response | ClientError) -> None:
        query = view.query
        if view.is_stopped or query not in self._views:
            return
        before = view.data
        is_answered = not isinstance(result, ClientError)
        try:
            if isinstance(result, ClientError):
                view.fail(result)
            else:
                view.take(result)
        except Exception as error:
            # Raise a callback's exception in the task that entered ``Views``.
            self._fail(error)
            return
        can_unpark = self._has_free_lane() and not self.core.is_covered_by_listing(
            query
        )
        if view.core.is_unsettled or can_unpark:
            self.drop(query)
            self._run(view)
            return
        self.core.refreshed(
            query,
            anyio.current_time(),
            is_answered=is_answered,
            has_changed=view.data is not before,
        )
        self._wake.set()

    def _has_free_lane(self) -> bool:
        """Return whether a connection is free, so that a view can be unparked."""
        transport: Any = self._transport
        return transport.lanes < transport.max_lanes
