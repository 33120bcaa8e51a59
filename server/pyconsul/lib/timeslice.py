"""Cooperative time slicing for long computations on the event loop.

A computation is a generator that yields wherever it can be interrupted and returns its
result. All computations share a budget of ``SLICE_S`` per loop iteration, so
heartbeats, leases and gossip are not delayed.
"""

from __future__ import annotations

import asyncio
import time
from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Callable, Generator, Iterable
from typing import Any, cast
from weakref import WeakKeyDictionary

from pyconsul.lib.futures import fail, succeed

SLICE_S = 0.003
_ITEMS_PER_STEP = 256

type SlicedWork[T] = Generator[object, None, T]


def run_sliced[T](work: SlicedWork[T]) -> T | Future[T]:
    """Run the generator ``work`` in time slices on the event loop.

    Returns the result directly if the work finishes within the current time slice, and
    otherwise returns a future of the result. Cancelling the future stops the work.
    Without a running event loop, the work runs to completion immediately.
    """
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return run_to_end(work)
    scheduler = _schedulers.get(loop)
    if scheduler is None:
        scheduler = _schedulers[loop] = _Scheduler()
    return scheduler.begin(loop, work)


def run_eagerly[T](work: SlicedWork[T]) -> T | Future[T]:
    """Run ``work`` like ``run_sliced``, but always take its first step immediately.

    Work of one step therefore never waits behind long computations.
    """
    try:
        next(work)
    except StopIteration as end:
        return end.value
    return run_sliced(work)


def value_or_lazy[T](work: SlicedWork[T]) -> T | LazyValue[T]:
    """Return the result if ``work`` ends in its first step, or else defer the rest."""
    try:
        next(work)
    except StopIteration as end:
        return end.value
    return LazyValue(work)


async def await_sliced[T](work: SlicedWork[T]) -> T:
    """Run ``work`` in time slices and return its result."""
    result = run_sliced(work)
    if isinstance(result, Future):
        return await cast("Future[T]", result)
    return result


class LazyValue[T]:
    """A value that is expensive to compute and is computed only on first use.

    The computation runs once, in time slices, and all callers share the result.
    """

    def __init__(self, work: SlicedWork[T]) -> None:
        self.work: SlicedWork[T] = work
        self._result: T | Future[T] | None = None

    def make(self) -> T | Future[T]:
        """Return the computed value, or a future of it if it is not ready yet.

        All callers share that future, so they must not cancel it.
        """
        if self._result is None:
            try:
                self._result = run_sliced(self.work)
            except Exception as error:
                self.work = _raise(error)  # Other callers get the same error.
                raise
        return self._result


def resolved[T](value: T | LazyValue[T]) -> SlicedWork[T]:
    """Return work that gives ``value``, and takes over the work of a lazy one."""
    if isinstance(value, LazyValue):
        return (yield from cast("LazyValue[T]", value).work)
    return value


def _raise(error: Exception) -> SlicedWork[Any]:
    yield
    raise error


class LazyFilter[T](LazyValue[list[T]]):
    """A list that is filtered on first use, in small steps that do not block the event
    loop.

    The constructor's ``batch`` argument is the number of items to test in each step.
    """

    def __init__(
        self,
        items: list[T] | LazyValue[list[T]],
        predicate: Callable[[T], bool],
        batch: int,
    ) -> None:
        super().__init__(self._filter(items, predicate, batch))
        self.removed_any = False
        """Whether the filter removed at least one item from the list.

        This is meaningful only after the filtered list has been computed.
        """

    def _filter(
        self,
        items: list[T] | LazyValue[list[T]],
        predicate: Callable[[T], bool],
        batch: int,
    ) -> SlicedWork[list[T]]:
        items = yield from resolved(items)
        kept: list[T] = []
        for at in range(0, len(items), batch):
            kept += filter(predicate, items[at : at + batch])
            yield
        self.removed_any = len(kept) < len(items)
        return kept


def for_each[T](items: Iterable[T], action: Callable[[T], object]) -> SlicedWork[None]:
    """Call a cheap ``action`` for each item; a few hundred items take only one step."""
    for count, item in enumerate(items, 1):
        action(item)
        if not count % _ITEMS_PER_STEP:
            yield


def mapped[T, R](work: SlicedWork[T], function: Callable[[T], R]) -> SlicedWork[R]:
    """Return work that applies ``function`` to the result of ``work``."""
    return function((yield from work))


def after_each_step[T](
    work: SlicedWork[T], callback: Callable[[], None]
) -> SlicedWork[T]:
    """Wrap the generator ``work`` so that ``callback`` runs each time it yields.

    The callback also runs when ``work`` returns or raises an exception.
    """
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value
        finally:
            callback()
        yield


def run_to_end[T](work: SlicedWork[T]) -> T:
    """Run ``work`` to completion without time slicing and return its result."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value


class _Scheduler:
    """Runs the time-sliced computations of one event loop.

    It holds the queue of unfinished computations and the time budget that is left in
    the current loop iteration.
    """

    __slots__ = ("_armed", "_budget_s", "_waiting")

    def __init__(self) -> None:
        self._waiting: deque[tuple[SlicedWork[Any], Future[Any]]] = deque()
        self._budget_s = SLICE_S
        self._armed = False

    def begin[T](self, loop: AbstractEventLoop, work: SlicedWork[T]) -> T | Future[T]:
        self._arm(loop)
        if self._budget_s > 0 and not self._waiting:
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
            loop.call_soon(self._run_slice, loop)

    def _run_slice(self, loop: AbstractEventLoop) -> None:
        self._armed = False
        self._budget_s = SLICE_S
        waiting = self._waiting
        while waiting and self._budget_s > 0:
            work, future = waiting.popleft()
            if future.done():
                work.close()
                continue
            try:
                self._advance(work)
            except StopIteration as end:
                succeed(future, end.value)  # A step can cancel its own future.
            except Exception as error:
                fail(future, error)
            else:
                waiting.append((work, future))
        if waiting:
            self._arm(loop)

    def _advance(self, work: SlicedWork[Any]) -> None:
        """Run ``work`` until this loop iteration's time budget is spent.

        Raises ``StopIteration`` with the result if the work finishes.
        """
        now = began = time.perf_counter()
        until = began + self._budget_s
        try:
            while now < until:
                next(work)
                now = time.perf_counter()
        finally:
            self._budget_s -= time.perf_counter() - began


_schedulers = cast(
    "WeakKeyDictionary[AbstractEventLoop, _Scheduler]", WeakKeyDictionary()
)
