"""Bound the time that one event loop iteration spends on client requests.

An iteration serves every readable socket. With thousands of busy clients it would take
seconds, and Raft heartbeats and gossip probes would be late. A request therefore starts
only while the iteration has time left, and otherwise waits here in arrival order. Raft
and gossip do not use this queue.
"""

from __future__ import annotations

import math
from asyncio import AbstractEventLoop, Future, get_running_loop
from collections import deque
from collections.abc import Callable
from time import perf_counter
from weakref import WeakKeyDictionary, proxy

from pyconsul.lib.futures import EagerFuture, succeed, then
from pyconsul_support.limits import Limit

SLICE_S = 0.005
"""Seconds for requests in each event loop iteration of an agent."""
DELAYED_MAX = Limit(65536, "delayed_requests")
"""Requests that wait because the agent is overloaded; additional RPC requests are
rejected with a rate limit error, and the client can retry on another server.
"""


class RequestQueue:
    """Delays client requests when an event loop iteration has used its time budget.

    The delayed requests run in later iterations, in arrival order.
    """

    __slots__ = (
        "_is_armed",
        "_loop",
        "_slice_s",
        "_until",
        "_waiting",
        "on_delayed",
    )

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._slice_s = math.inf
        self.on_delayed: Callable[[float], object] | None = None
        """Receives the time that each delayed request waited, in milliseconds."""
        self._loop: AbstractEventLoop = proxy(loop)  # It is this queue's weak key.
        self._until = 0.0
        self._is_armed = False  # The loop has not iterated since the slice began.
        self._waiting: deque[tuple[float, Callable[..., object], tuple[object, ...]]]
        self._waiting = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def limit(self, slice_s: float = SLICE_S) -> None:
        """Let each event loop iteration spend at most ``slice_s`` seconds on requests.

        Until this method is called, no request is delayed.
        """
        self._slice_s, self._until = slice_s, 0.0

    def has_time(self) -> bool:
        """Return whether this event loop iteration has time left to start a request.

        If not, the caller must queue the request with ``delay``. The check is cheap: it
        usually only reads the clock, and it schedules a callback once per time slice.
        """
        if perf_counter() < self._until:
            return True
        if self._is_armed:
            return False
        self._begin_slice()
        return True

    def delay(self, callback: Callable[..., object], *args: object) -> None:
        """Queue ``callback(*args)`` to run in a later event loop iteration.

        Call this method only after ``has_time`` has returned ``False``.
        """
        self._waiting.append((perf_counter(), callback, args))

    def run(self, callback: Callable[..., object], *args: object) -> None:
        """Call ``callback(*args)`` now, or later if the event loop is overloaded.

        The loop is overloaded if the current iteration has used its time budget for
        requests.
        """
        if self.has_time():
            callback(*args)
        else:
            self.delay(callback, *args)

    def call[T](self, function: Callable[[], T | Future[T]]) -> T | Future[T]:
        """Call ``function`` and return its result, unless the event loop is overloaded.

        If the current iteration has used its time budget for requests, queue the call
        and return a future of its result.
        """
        if self.has_time():
            return function()
        admitted: Future[None] = EagerFuture(loop=get_running_loop())
        self.delay(succeed, admitted, None)
        return then(admitted, lambda _: function())

    def _begin_slice(self) -> None:
        self._until = perf_counter() + self._slice_s
        self._is_armed = True
        self._loop.call_soon(self._on_iteration)

    def _on_iteration(self) -> None:
        self._is_armed = False
        waiting = self._waiting
        if not waiting:
            return
        self._begin_slice()
        until, self._until = self._until, 0.0  # New requests go to the back.
        now = perf_counter()
        while waiting:
            since, callback, args = waiting.popleft()
            if self.on_delayed is not None:
                self.on_delayed((now - since) * 1000)
            callback(*args)
            if (now := perf_counter()) >= until:
                return
        self._until = until


def request_queue(loop: AbstractEventLoop) -> RequestQueue:
    """Return the request queue of an event loop."""
    queue = _queues.get(loop)
    if queue is None:
        queue = _queues[loop] = RequestQueue(loop)
    return queue


_queues: WeakKeyDictionary[AbstractEventLoop, RequestQueue] = WeakKeyDictionary()
