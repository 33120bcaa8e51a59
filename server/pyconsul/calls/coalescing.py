"""Combine identical RPC reads, so that they share requests to a server.

A non-blocking read might arrive while an identical read is in flight. It then waits for
that request to finish, and all such waiting reads share one new request. The new
request is sent after they all arrived, so each read sees every write that was
acknowledged before it. This preserves linearizability, even for consistent reads. While
there is no leader, no read waits longer than the RPC hold timeout.

A blocking read joins an in-flight request that has the same query and index:

- When the request returns, the reads that joined it share one more request for the
  current data. Stale reads use the in-flight request's reply instead.
- If a read's wait time ends before the request returns, the read fetches the current
  result without blocking.
- If the request times out while reads are still waiting, it is sent again.
"""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from pyconsul.calls.blocking import JITTER_FRACTION
from pyconsul.calls.forwarding import RPC_HOLD_TIMEOUT_S, RpcTimeouts
from pyconsul.lib.futures import copy_outcome, fail, link_futures, when_done
from pyconsul.lib.timer_wheel import TimerWheel
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import NoLeaderError
from pyconsul.types.messages import QueryOptions, Reply

Start = Callable[[str, Any], "Future[Reply]"]
"""A function that sends an RPC call and returns a future of its reply.

It reports every failure through that future instead of raising.
"""

_Waiting = list[tuple[float, "Future[Reply]"]]
"""Reads that wait for the next request, as ``(arrival time, future)`` pairs."""


class _JoinedRead:
    """A blocking read that shares the RPC request of an identical earlier read."""

    __slots__ = ("_group", "deadline", "future", "joined_before_send", "slot")

    def __init__(self, group: _Group, future: Future[Reply], deadline: float) -> None:
        self._group = group
        self.future = future
        self.deadline = deadline
        self.joined_before_send = False
        """Whether this read joined its group before the shared RPC request was sent."""
        self.slot = 0

    def answer(self) -> None:
        """Handle this read's timeout by fetching the current result without blocking.

        This happens if the read's wait time ends before the shared request returns.
        """
        self._group.leave(self)
        if not self.future.done():
            link_futures(self._group.read_now(), self.future)

    def on_done(self, _: Future[Reply]) -> None:
        """Remove the read from its group when it completes or is cancelled."""
        self._group.leave(self)


class _Group:
    """Identical blocking reads that share one RPC request to a server."""

    __slots__ = (
        "_args",
        "_expires_at",
        "_for_joined",
        "_method",
        "_owner",
        "_upstream",
        "joined",
        "key",
    )

    def __init__(self, owner: ReadCoalescer, key: Any, method: str, args: Any) -> None:
        self._owner = owner
        self.key = key
        self._method = method
        self._args: QueryOptions = args
        self._expires_at = 0.0
        self._for_joined = False
        self._upstream: Future[Reply] | None = None
        self.joined: dict[_JoinedRead, None] = {}

    def start(self, args: QueryOptions) -> Future[Reply]:
        """Send the blocking RPC request that a group of identical reads will share.

        Return the future of the reply for the group's first read. Each read that joins
        later gets a separate future from ``join``.
        """
        self._expires_at = self._owner.loop.time() + self._owner.timeouts.wait_s(
            args.max_query_time
        )
        upstream = self._upstream = self._owner.start(self._method, args)
        upstream.add_done_callback(self._on_reply)
        return upstream

    def join(self, args: QueryOptions) -> Future[Reply]:
        """Add a blocking read to the group and return a future of its reply.

        The read keeps its own wait time, which ``args`` specifies.
        """
        owner = self._owner
        loop = owner.loop
        wait = owner.timeouts.wait_s(args.max_query_time)
        wait += owner.random.random() * wait / JITTER_FRACTION
        future: Future[Reply] = loop.create_future()
        read = _JoinedRead(self, future, loop.time() + wait)
        self.joined[read] = None
        read.slot = owner.deadlines.add(loop, read, wait)
        future.add_done_callback(read.on_done)
        return future

    def read_now(self) -> Future[Reply]:
        """Fetch the current result of this group's query without blocking.

        Return the future of the reply.
        """
        now = msgspec.structs.replace(self._args, min_query_index=0, max_query_time=0)
        return self._owner.call(self._method, now)

    def leave(self, read: _JoinedRead) -> None:
        """Remove ``read`` from this group of blocking reads that share one RPC request.

        When the last read leaves, the shared request is cancelled. The exception is the
        group's first request, which belongs to the read that created the group and
        keeps running.
        """
        self._owner.deadlines.remove(read, read.slot)
        self.joined.pop(read, None)
        upstream = self._upstream
        if not self.joined and self._for_joined and upstream is not None:
            self._upstream = None
            self._owner.remove_group(self)
            upstream.cancel()

    def _on_reply(self, done: Future[Reply]) -> None:
        if done is not self._upstream:
            return  # The request was abandoned.
        owner = self._owner
        self._upstream = None
        if not self.joined:
            owner.remove_group(self)
            return
        if done.cancelled() or self._only_timed_out(done):
            # The first reader cancelled or had a shorter wait time.
            self._resend_for_joined()
            return
        owner.remove_group(self)
        share_with_all = done.exception() is not None or self._args.allow_stale
        late: list[Future[Reply]] = []
        for read in list(self.joined):
            if share_with_all or read.joined_before_send:
                copy_outcome((read.future,), done)
            else:
                late.append(read.future)
        if late:
            # A write may have been acknowledged while this reply was in transit and
            # before the last reader joined, so read again.
            self.read_now().add_done_callback(partial(copy_outcome, late))

    def _only_timed_out(self, done: Future[Reply]) -> bool:
        if done.exception() is not None or self._owner.loop.time() < self._expires_at:
            return False
        return done.result().index <= self._args.min_query_index

    def _resend_for_joined(self) -> None:
        left = max(read.deadline for read in self.joined) - self._owner.loop.time()
        # Each reader has its own timer, so a slightly longer wait is harmless.
        wait = max(int(left * SECOND), SECOND // 10)
        self._for_joined = True
        for read in self.joined:
            read.joined_before_send = True
        self.start(msgspec.structs.replace(self._args, max_query_time=wait))


class ReadCoalescer:
    """Combines identical concurrent RPC reads into shared requests to a server."""

    def __init__(
        self,
        start: Start,
        random: Random,
        hold_s: float = RPC_HOLD_TIMEOUT_S,
        times: RpcTimeouts | None = None,
    ) -> None:
        self.timeouts = times or RpcTimeouts()
        self.start = start
        self.hold_s = hold_s
        self.random = random
        self.deadlines = TimerWheel()
        self._in_flight: dict[Any, Future[Reply]] = {}
        """The latest request for each non-blocking query that is in flight."""
        self._waiting: dict[Future[Reply], _Waiting] = {}
        self._groups: dict[Any, _Group] = {}

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The running event loop."""
        return asyncio.get_running_loop()

    def __len__(self) -> int:
        return len(self._in_flight) + len(self._groups)

    def call(self, method: str, args: Any) -> Future[Reply]:
        """Send a read and return a future of its reply.

        Identical concurrent reads share their requests.
        """
        if args.min_query_index:
            return self._wait(method, args)
        key: Any = (method, args)
        try:
            earlier = self._in_flight.get(key)
        except TypeError:
            earlier = self._in_flight.get(key := _key(method, args))
        if earlier is None:
            return self._send(key, method, args)
        reader: Future[Reply] = self.loop.create_future()
        waiting = self._waiting.get(earlier)
        if waiting is None:
            waiting = self._waiting[earlier] = []
            when_done(earlier, partial(self._send_next, key, method, args))
        waiting.append((self.loop.time(), reader))
        return reader

    def _send(self, key: Any, method: str, args: Any) -> Future[Reply]:
        request = self._in_flight[key] = self.start(method, args)
        # The future that the callback receives is the default value for ``pop``.
        when_done(request, partial(self._in_flight.pop, key))
        return request

    def _send_next(
        self, key: Any, method: str, args: Any, earlier: Future[Reply]
    ) -> None:
        """Send one request for all reads that waited for the request ``earlier``."""
        waiting = [entry for entry in self._waiting.pop(earlier) if not entry[1].done()]
        if not waiting:
            return
        if not earlier.cancelled() and isinstance(earlier.exception(), NoLeaderError):
            for arrived_at, read in waiting:
                self.loop.call_at(arrived_at + self.hold_s, fail, read, NoLeaderError())
        request = self._send(key, method, args)
        when_done(request, partial(copy_outcome, [read for _, read in waiting]))

    def remove_group(self, group: _Group) -> None:
        """Unregister a group of identical blocking reads, so no new read joins it."""
        if self._groups.get(group.key) is group:
            del self._groups[group.key]

    def close_group(self, method: str, args: QueryOptions) -> None:
        """Let no further read join the request of this blocking query."""
        self._groups.pop(_group_key(method, args), None)

    def _wait(self, method: str, args: QueryOptions) -> Future[Reply]:
        if args.require_consistent:
            # Leadership must be confirmed after a consistent read arrives, so it cannot
            # join an earlier request.
            return self.start(method, args)
        key = _group_key(method, args)
        group = self._groups.get(key)
        if group is not None:
            return group.join(args)
        group = self._groups[key] = _Group(self, key, method, args)
        return group.start(args)


def _group_key(method: str, args: QueryOptions) -> Any:
    return _key(method, msgspec.structs.replace(args, max_query_time=0))


def _key(method: str, args: Any) -> Any:
    key = (method, args)
    try:
        hash(key)
    except TypeError:  # The arguments contain lists or maps.
        return method, msgspec.msgpack.encode(args)
    return key
