"""The HTTP/1.1 connections that short requests share.

Each kind of request has its own ``Slots``, so one kind never waits behind another. All
operations take constant time, however many requests are waiting.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from time import monotonic

import anyio

from pyconsul_support.timeouts import IdleTimeout

from ..errors import ConnectionRefusedByLimitError, TransportError
from .asyncio_connection import KeepAliveConnection, is_asyncio
from .responses import Response

IDLE_S = 30.0
"""Seconds after which an idle connection is not reused, as a firewall can drop it."""
IDLE_MAX = 32

_Waiter = asyncio.Future[None] | anyio.Event


class IdleConnections:
    """Open connections without a request. The most recently used is reused first."""

    def __init__(self, create: Callable[[], KeepAliveConnection]) -> None:
        self._create = create
        self._idle: deque[tuple[float, KeepAliveConnection]] = deque()

    def __len__(self) -> int:
        return len(self._idle)

    async def take(self, *, leave: int = 0) -> KeepAliveConnection:
        """Return an idle connection if more than ``leave`` exist, or else a new one."""
        idle, now = self._idle, monotonic()
        while idle and idle[0][0] <= now:
            await idle.popleft()[1].aclose()
        return idle.pop()[1] if len(idle) > leave else self._create()

    async def put(self, connection: KeepAliveConnection) -> None:
        """Keep a connection for reuse, or close it if enough are idle."""
        if connection.is_open and len(self._idle) < IDLE_MAX:
            self._idle.append((monotonic() + IDLE_S, connection))
        else:
            await connection.aclose()

    async def aclose(self) -> None:
        """Close all idle connections."""
        while self._idle:
            await self._idle.pop()[1].aclose()


class Slots:
    """Limits the concurrent requests of one kind, and queues the others in order."""

    def __init__(self, size: int) -> None:
        self._free = size
        self._queue: OrderedDict[_Waiter, None] = OrderedDict()
        self._size = size
        self._withheld = 0
        self.requests = 0
        """The number of requests that are running or waiting."""

    @property
    def has_backlog(self) -> bool:
        """Whether requests are waiting for a slot."""
        return bool(self._queue)

    async def run(
        self, send: Callable[[float], Awaitable[Response]], within: float
    ) -> Response:
        """Call ``send`` with the rest of the timeout ``within``, once a slot is free.

        If the agent rejects a new connection, the request waits for another request's
        connection, and its slot stays unused until the queue is empty.
        """
        self.requests += 1
        try:
            while True:
                if self._free:
                    self._free -= 1
                else:
                    within = await self._wait(within)
                is_withheld = False
                try:
                    return await send(within)
                except ConnectionRefusedByLimitError:
                    is_withheld = self._withheld + 1 < self._size
                    if not is_withheld or self.requests == 1:
                        raise
                finally:
                    if is_withheld:
                        self._withheld += 1
                    else:
                        self._release()
        finally:
            self.requests -= 1
            while self._withheld and not self.requests:
                self._withheld -= 1
                self._release()

    def _release(self) -> None:
        """Give a slot to the first waiter, which owns it once it has left the queue."""
        if self._queue:
            _wake(self._queue.popitem(last=False)[0])
        else:
            self._free += 1

    async def _wait(self, within: float) -> float:
        deadline = monotonic() + within
        # anyio's semaphore and timeout would add a third to the cost of a request.
        waiter: _Waiter = asyncio.Future() if is_asyncio() else anyio.Event()
        self._queue[waiter] = None
        try:
            if isinstance(waiter, asyncio.Future):
                timer = waiter.get_loop().call_later(within, _wake, waiter)
                try:
                    await waiter
                finally:
                    timer.cancel()
            else:
                with anyio.move_on_after(within):
                    await waiter.wait()
            left = deadline - monotonic()
            if waiter in self._queue or left <= 0:
                raise TransportError(f"no connection became free within {within:g} s")
        except BaseException:
            if waiter in self._queue:
                del self._queue[waiter]
            else:
                self._release()
            raise
        return within if isinstance(within, IdleTimeout) else left


def _wake(waiter: _Waiter) -> None:
    if not isinstance(waiter, asyncio.Future):
        waiter.set()
    elif not waiter.done():
        waiter.set_result(None)
