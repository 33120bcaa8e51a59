"""Long work on the event loop, a few milliseconds a turn.

Such work is a generator: it yields wherever it may be interrupted, and returns its
result. All of it together gets ``TURN_S`` of each turn of the loop, however much there
is; heartbeats, leases and gossip go out between.
"""

from __future__ import annotations

import asyncio
import time
from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Generator
from typing import Any, Generic, TypeVar, cast
from weakref import WeakKeyDictionary

TURN_S = 0.003

T = TypeVar("T")
SlicedWork = Generator[object, None, T]


def run_sliced(work: SlicedWork[T]) -> T | Future[T]:
    """Return the result of work if this turn has time for it, else a future of it.

    Cancelling the future ends the work. Without a running loop nobody else waits.
    """
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return run_to_end(work)
    turns = _of_loop.get(loop)
    if turns is None:
        turns = _of_loop[loop] = _Turns()
    return turns.begin(loop, work)


async def await_sliced(work: SlicedWork[T]) -> T:
    """Return the result of work."""
    result = run_sliced(work)
    if isinstance(result, Future):
        return await cast("Future[T]", result)
    return result


class LazyValue(Generic[T]):
    """A value that takes long to make: it is made once, for all who wait for it."""

    def __init__(self, work: SlicedWork[T]) -> None:
        self.work = work
        self._made: T | Future[T] | None = None

    def make(self) -> T | Future[T]:
        """Return the value, or a future of it that nobody may cancel."""
        if self._made is None:
            self._made = run_sliced(self.work)
        return self._made


def run_to_end(work: SlicedWork[T]) -> T:
    """Return the result of work, all of which is done now."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value


class _Turns:
    """What waits for its next slice, and what is left of this turn's time."""

    __slots__ = ("_armed", "_left", "_waiting")

    def __init__(self) -> None:
        self._waiting: deque[tuple[SlicedWork[Any], Future[Any]]] = deque()
        self._left = TURN_S
        self._armed = False

    def begin(self, loop: AbstractEventLoop, work: SlicedWork[T]) -> T | Future[T]:
        self._arm(loop)
        if self._left > 0 and not self._waiting:
            try:
                self._advance(work)
            except StopIteration as end:
                return end.value
        future: Future[T] = loop.create_future()
        self._waiting.append((work, future))
        return future

    def _arm(self, loop: AbstractEventLoop) -> None:
        if not self._armed:
            self._armed = True
            loop.call_soon(self._turn, loop)

    def _turn(self, loop: AbstractEventLoop) -> None:
        self._armed = False
        self._left = TURN_S
        waiting = self._waiting
        while waiting and self._left > 0:
            work, future = waiting.popleft()
            if future.done():
                work.close()
                continue
            try:
                self._advance(work)
            except StopIteration as end:
                future.set_result(end.value)
            except Exception as error:
                future.set_exception(error)
            else:
                waiting.append((work, future))
        if waiting:
            self._arm(loop)

    def _advance(self, work: SlicedWork[Any]) -> None:
        """Use what is left of this turn; raises what ends the work."""
        now = began = time.perf_counter()
        until = began + self._left
        try:
            while now < until:
                next(work)
                now = time.perf_counter()
        finally:
            self._left -= time.perf_counter() - began


_of_loop = cast("WeakKeyDictionary[AbstractEventLoop, _Turns]", WeakKeyDictionary())
