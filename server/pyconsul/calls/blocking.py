"""Server-side blocking queries.

A query that must block joins a group of identical queries. The group holds the last
reply and subscribes once to the change notifications (``Cell`` objects) for the data
that the query read. After a change, the query is evaluated once, however many waiters
the group has. A waiter costs a future, a timer and one small object. Nothing runs until
the data that the query read, or its token, has changed.

Reads that only the leader may serve have a ``LeaderGate``. When leadership is lost,
their waiters are forwarded to the next leader with the remaining wait time.
"""

from __future__ import annotations

import asyncio
from asyncio import AbstractEventLoop, Future
from collections.abc import Callable, Sequence
from functools import cached_property
from random import Random
from typing import Any, Protocol

from pyconsul.lib.futures import EagerFuture, fail, link_futures, succeed
from pyconsul.lib.request_queue import request_queue
from pyconsul.lib.timer_wheel import RESOLUTION_S, TimerWheel
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Cell, Reply

DEFAULT_QUERY_TIME_S = 300.0
MAX_QUERY_TIME_S = 600.0
JITTER_FRACTION = 16
"""The divisor for the random jitter that is added to a blocking query's wait time.

Up to 1/16 of the wait is added, so that queries do not all time out together.
"""

Evaluate = Callable[[], Reply]
Prepare = Callable[[], Future[Any] | None]


class LeaderGate(Protocol):
    """The leadership check of a blocking query that only the leader may serve.

    It also forwards the query to the new leader after this server loses leadership.
    """

    def can_serve(self) -> bool:
        """Return whether this server may answer the blocking query as the leader."""
        ...

    def forward(self, min_index: int, left_s: float) -> Future[Reply]:
        """Forward the query to the leader, to block for at most ``left_s`` seconds."""
        ...


class _Waiter:
    """One client's blocking query, which is waiting for a change.

    It completes when the result is newer than ``min_index`` or its wait time ends.
    """

    __slots__ = ("future", "group", "min_index", "slot")

    def __init__(self, group: _Group, future: Future[Reply], min_index: int) -> None:
        self.group = group
        self.future = future
        self.min_index = min_index
        self.slot = 0

    def answer(self, *, is_first: bool = True) -> None:
        """Complete a timed-out blocking query with its latest result."""
        group = self.group
        if self.future.done() or not (is_first or self in group.waiters):
            return
        # A lagging server can have reached the client's index without a cell firing.
        if group.is_outdated or group.reply.index < self.min_index:
            if is_first and (pending := group.preparation()) is not None:
                pending.add_done_callback(lambda _: self.answer(is_first=False))
                return
            group.run()  # The token might have ended since the last evaluation.
            if self.future.done() or self not in group.waiters:
                return
        if group.role is None:
            self.future.set_result(group.timeout_reply())
        elif group.role.can_serve():
            self.future.set_result(group.reply)
        else:
            group.forward_waiter(self, group.role)

    def on_done(self, _: Future[Reply]) -> None:
        """Remove this request from its group of identical blocking queries.

        This is called when the request completes or is cancelled.
        """
        self.group.leave(self)


class _Group:
    """Identical blocking queries that share one evaluation and one reply."""

    __slots__ = (
        "_owner",
        "cells",
        "evaluate",
        "is_outdated",
        "key",
        "prepare",
        "reply",
        "role",
        "waiters",
    )

    def __init__(
        self,
        owner: BlockingQueries,
        key: bytes,
        evaluate: Evaluate,
        reply: Reply,
        role: LeaderGate | None,
        prepare: Prepare | None,
    ) -> None:
        self.prepare = prepare
        self.role = role
        self._owner = owner
        self.is_outdated = False
        self.key = key
        self.evaluate = evaluate
        self.reply = reply
        self.cells: Sequence[Cell] = ()
        self.waiters: dict[_Waiter, None] = {}
        self._watch(reply.cells)

    def fire(self) -> None:
        """Schedule the query to run again, because data that it read has changed.

        Further changes before that run do not schedule additional runs.
        """
        if not self.is_outdated:
            self.is_outdated = True
            # One write can wake thousands of queries with different tokens.
            loop = self._owner.loop
            run = self.run if self.prepare is None else self._run_when_prepared
            loop.call_soon(request_queue(loop).run, run)

    def preparation(self) -> Future[Any] | None:
        """Return what the next evaluation waits for; that raises any error again."""
        try:
            pending = self.prepare() if self.prepare and self.waiters else None
        except ConsulError:
            return None
        if pending is not None:
            pending.add_done_callback(lambda done: done.cancelled() or done.exception())
        return pending

    def _run_when_prepared(self) -> None:
        if (pending := self.preparation()) is None:
            self.run()
        else:
            queue = request_queue(self._owner.loop)
            pending.add_done_callback(lambda _: queue.run(self.run))

    def _watch(self, cells: Sequence[Cell]) -> None:
        for cell in self.cells:
            cell.unsubscribe(self)
        self.cells = cells
        for cell in cells:
            cell.subscribe(self)

    def run(self) -> None:
        """Re-run the query and reply to the blocked requests whose result changed."""
        self.is_outdated = False
        if not self.waiters:
            return
        try:
            reply = self.evaluate()
        except ConsulError as error:
            # The group no longer watches any cell, so new queries must not join it.
            self._watch(())
            self._owner.remove_group(self)
            for waiter in self.waiters:
                fail(waiter.future, error)
            return
        # Indexes run backwards only when the whole state was replaced.
        is_replaced = reply.index < self.reply.index
        # Other permissions can change the result without changing the index.
        is_replaced |= reply.authorizer is not self.reply.authorizer
        is_replaced |= reply.permissions != self.reply.permissions
        self.reply = reply
        self._watch(reply.cells)
        changed = reply.changed_index or reply.index
        due = [w for w in self.waiters if is_replaced or changed > w.min_index]
        role = self.role
        if role is not None and due and not role.can_serve():
            for waiter in due:
                self.forward_waiter(waiter, role)
            return
        for waiter in due:
            succeed(waiter.future, reply)

    def timeout_reply(self) -> Reply:
        """Return the reply for a stale query that ends without a change."""
        if (on_timeout := self._owner.on_timeout) is not None:
            self.reply = on_timeout(self.reply)
        return self.reply

    def forward_waiter(self, waiter: _Waiter, role: LeaderGate) -> None:
        """Forward one client's blocking query, ``waiter``, to the new leader.

        ``role`` is the object that sends the query to the leader. The forwarded query
        blocks only for the rest of its original wait time.
        """
        left_s = waiter.slot * RESOLUTION_S - self._owner.loop.time()
        self.leave(waiter)
        if not waiter.future.done():
            link_futures(role.forward(waiter.min_index, left_s), waiter.future)

    def release(self) -> None:
        """Re-run the query and reply to all of its blocked requests immediately."""
        self.run()
        for waiter in list(self.waiters):
            waiter.answer()

    def leave(self, waiter: _Waiter) -> None:
        """Remove a blocked request from this group of identical queries.

        When the last request is removed, the group stops watching its data for changes.
        """
        self._owner.deadlines.remove(waiter, waiter.slot)
        self.waiters.pop(waiter, None)
        if not self.waiters:
            self._watch(())
            self._owner.remove_group(self)


class BlockingQueries:
    """All blocking queries of a server, with identical queries grouped together."""

    def __init__(
        self,
        random: Random,
        *,
        default_query_time_s: float = DEFAULT_QUERY_TIME_S,
        max_query_time_s: float = MAX_QUERY_TIME_S,
        on_timeout: Callable[[Reply], Reply] | None = None,
    ) -> None:
        self.on_timeout = on_timeout
        """Updates the metadata of a stale query's reply when its wait time ends."""
        self._random = random
        self._default_s = default_query_time_s
        self._max_s = max_query_time_s
        self._groups: dict[bytes, _Group] = {}
        self.deadlines = TimerWheel()

    @cached_property
    def loop(self) -> AbstractEventLoop:
        """The event loop that runs the futures and timers of the blocking queries."""
        return asyncio.get_running_loop()

    def __len__(self) -> int:
        return len(self._groups)

    @property
    def waiters(self) -> int:
        """The number of blocked requests; identical queries are counted separately."""
        return sum(len(group.waiters) for group in self._groups.values())

    def wait(
        self,
        key: bytes,
        evaluate: Evaluate,
        reply: Reply,
        min_index: int,
        max_query_time_ns: int,
        role: LeaderGate | None = None,
        prepare: Prepare | None = None,
    ) -> Reply | Future[Reply]:
        """Block a query until it is newer than ``min_index`` or its wait time ends.

        ``reply`` is the query's current result. It is returned directly if it is
        already newer than ``min_index``. Otherwise a future is returned.

        - ``key`` identifies the query, without its timing options. Queries with the
          same key share their results.
        - ``evaluate`` runs the query again after each change.
        - ``role`` is set if only the leader may serve the query. It forwards the query
          if this server loses leadership.
        - ``prepare`` can return a future that an evaluation after a change waits for.
        """
        if reply.is_newer_than(min_index):
            return reply
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = _Group(
                self, key, evaluate, reply, role, prepare
            )
        elif not group.is_outdated:
            # An index can grow without a cell firing (a missing key reports the table's
            # index), and a timeout must not return the older index. An outdated group
            # keeps its reply, because its next run compares with that reply.
            group.reply = reply
        loop = self.loop
        # The callbacks run immediately. Requests that joined later can then share the
        # reply, because no write can be acknowledged in between.
        future: Future[Reply] = EagerFuture(loop=loop)
        waiter = _Waiter(group, future, min_index)
        group.waiters[waiter] = None
        wait_s = max_query_time_ns / 1e9
        wait_s = min(wait_s, self._max_s) if wait_s > 0 else self._default_s
        wait_s += self._random.random() * wait_s / JITTER_FRACTION
        waiter.slot = self.deadlines.add(loop, waiter, wait_s)
        future.add_done_callback(waiter.on_done)
        return future

    def remove_group(self, group: _Group) -> None:
        """Unregister a group of identical queries, so that no new query joins it."""
        if self._groups.get(group.key) is group:
            del self._groups[group.key]

    def forward_leader_queries(self) -> None:
        """Forward the blocking queries that only a leader may serve to the new leader.

        Call this method after this server has lost leadership.
        """
        for group in list(self._groups.values()):
            if group.role is not None:
                for waiter in list(group.waiters):
                    group.forward_waiter(waiter, group.role)

    def release_stale_queries(self) -> None:
        """Complete the stale queries, so that clients learn of a change in lag."""
        for group in list(self._groups.values()):
            if group.role is None:
                self.loop.call_soon(request_queue(self.loop).run, group.release)

    def release_all(self) -> None:
        """Complete all blocked queries, after a snapshot restore or at shutdown."""
        for group in list(self._groups.values()):
            group.release()
