"""Equal blocking reads: one asks, and a change is written once for all.

Requests of equal bytes that arrive while one of them waits for a change are not
even read. Each keeps its own time: when that is up, or when who asked has gone,
a request is asked for itself, for what is left of its ``wait``. No sockets here.

An answer is shared only with those who came before the state was read for it
(``Request.shares_s`` is 0 from then on), so none misses a write acknowledged
before it came.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, TimerHandle
from random import random
from typing import Any, Protocol

from pyconsul.http.routing import Request, Response
from pyconsul.lib.timeslice import SlicedWork, run_sliced

JITTER_FRACTION = 17
"""Up to ``wait``/17 is added to it, so that equal requests do not end in one wave.
Whom they ask then adds a little more; all of it stays below the promised 1/16."""

_BATCH = 16  # requests answered between two looks at the time


class Subscriber(Protocol):
    """A connection with a request that was not read yet."""

    subscribed_to: Any
    """The ``CoalescedBlockingRead`` or ``CoalescedRead`` it is on; whoever takes it off
    resets this."""

    def on_response(self, request: Request, answer: bytes | Response) -> None:
        """Take the answer; ``request`` is one of equal bytes."""
        ...

    def ask(self, data: bytes, left_s: float = 0.0) -> None:
        """Answer the request by itself, within ``left_s`` if that is not 0."""
        ...


class Waits(Protocol):
    """Where requests are found by their bytes."""

    def remove(self, flight: CoalescedBlockingRead) -> None:
        """Let nobody join any more."""
        ...


class CoalescedBlockingRead:
    """One blocking read under way, and who waits for the same."""

    __slots__ = (
        "_ends",
        "_loop",
        "_request",
        "_timer",
        "_wait_s",
        "_waits",
        "key",
        "subscribers",
    )

    def __init__(self, waits: Waits, key: bytes, loop: AbstractEventLoop) -> None:
        self._waits = waits
        self._loop = loop
        self._request: Request | None = None
        self._timer: TimerHandle | None = None
        self._ends = self._wait_s = 0.0
        self.key = key
        self.subscribers: dict[Subscriber, float] = {}
        """When their time is up; equal requests wait equally long, so in order."""

    @property
    def is_vacant(self) -> bool:
        """Whether nobody asks for the riders."""
        return self._request is None

    def take(self, request: Request) -> None:
        """Note who asks from now on."""
        self._request = request
        self._wait_s = self._wait_s or request.shares_s
        self._ends = self._loop.time() + (request.left_s or request.shares_s)

    def enroll(self, subscriber: Subscriber) -> bool:
        """Let a request wait along; false when it comes too late for the answer."""
        request = self._request
        if request is None or not request.shares_s:
            return False
        subscriber.subscribed_to = self
        self.subscribers[subscriber] = self._loop.time() + self._wait_s
        if self._timer is None:
            self._timer = self._loop.call_later(self._wait_s, self._on_timer)
        return True

    def leave(self, subscriber: Subscriber) -> float:
        """Forget a request; return the seconds that are left to it."""
        subscriber.subscribed_to = None
        due = self.subscribers.pop(subscriber, 0.0)
        return max(due - self._loop.time(), 0.001)

    def complete(self, request: Request, answer: bytes | Response) -> None:
        """Give an answer to all, or have another ask if only its time was up."""
        if self._loop.time() >= self._ends:
            self.lost()
            return
        self._close()
        if self.subscribers:
            run_sliced(self._tell(request, answer))

    def lost(self) -> None:
        """Whoever asked has gone: another asks for as long as it may wait."""
        self._request = None
        if self.subscribers:
            subscriber = next(iter(self.subscribers))
            subscriber.ask(self.key, self.leave(subscriber))
        if self.is_vacant:
            self.release()

    def release(self) -> None:
        """Have each ask for itself."""
        self._close()
        if self.subscribers:
            run_sliced(self._part())

    def _close(self) -> None:
        self._waits.remove(self)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tell(self, request: Request, answer: bytes | Response) -> SlicedWork[None]:
        for at, subscriber in enumerate([*self.subscribers]):
            if subscriber.subscribed_to is self:
                subscriber.subscribed_to = None
                subscriber.on_response(request, answer)
            if not at % _BATCH:
                yield
        self.subscribers.clear()

    def _part(self) -> SlicedWork[None]:
        subscribers = self.subscribers
        while subscribers:
            subscriber = next(iter(subscribers))
            subscriber.ask(self.key, self.leave(subscriber))
            yield

    def _on_timer(self) -> None:
        self._timer = None
        run_sliced(self._end_due())

    def _end_due(self) -> SlicedWork[None]:
        """Have those ask whose time is up; they get an answer soon."""
        now = self._loop.time()
        while self.subscribers:
            subscriber, due = next(iter(self.subscribers.items()))
            if due > now:
                if self._timer is None:
                    self._timer = self._loop.call_at(due, self._on_timer)
                return
            self.leave(subscriber)
            subscriber.ask(self.key, 0.001 + random() * self._wait_s / JITTER_FRACTION)
            yield
