"""Runs the calls of any thread on one background event loop per client and process.

Session renewals and views need that thread anyway, and all calls share one transport.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from operator import attrgetter
from typing import Any, Protocol

from pyconsul_support.platform.forking import at_fork, never_finalize

from ..arguments import seconds
from ..caller import call_timeout
from ..client import Client
from ..options import Options
from ..transport import REQUEST_TIMEOUT
from .loop_thread import Call, LoopThread, Work
from .patches import unpatched
from .threads import Job, thread_id
from .uwsgi_forks import call_in_workers

CLOSE_S = 5.0
"""Seconds for which ``close`` waits for the calls and locks of other threads."""
BATCH = 256
"""The number of items that an iterator takes from the event loop at a time."""
REFRESH_S = 1.0
"""Seconds for which a forked child waits for a view's current data."""
SETTLE_S = 0.05
"""Seconds without an event after which new background work counts as started."""


class Restartable(Protocol):
    """Background work that ends with the client, and continues in a forked child."""

    def forked(self, deadline: float) -> None:
        """Start the work in this process, unless it can wait for its first use."""
        ...

    def close(self) -> None:
        """Stop the work."""
        ...


class _Process:
    """The part of a portal that a forked child must not use."""

    def __init__(self) -> None:
        # gevent does not patch this lock. A signal handler can also call the client.
        self.lock = _thread.RLock()
        self.thread: LoopThread | None = None
        self.finalizer: weakref.finalize[[], Portal] | None = None


class Portal:
    """Starts the event loop thread on first use, and again in a forked child."""

    def __init__(self, options: Options, timeout: float = REQUEST_TIMEOUT) -> None:
        self.views: set[Restartable] = set()
        self._create_client = lambda: Client(options=options, timeout=timeout)
        self._processes = {os.getpid(): _Process()}
        _portals[id(self)] = self

    def process(self) -> _Process:
        """Return this process's state. The PID reveals a fork that ran no hooks."""
        if process := self._processes.get(pid := os.getpid()):
            return process
        if (process := self._processes.setdefault(pid, new := _Process())) is new:
            for parent in self._processes.keys() - {pid}:
                if thread := self._processes.pop(parent).thread:
                    never_finalize((thread, asyncio.all_tasks(thread.loop)))
            deadline = time.monotonic() + REFRESH_S
            for view in list(self.views):
                view.forked(deadline)
        return process

    def add(self, view: Restartable) -> None:
        """Close a view with the client, and notify it of forks."""
        self.views.add(view)
        call_in_workers(_in_child)

    def submit[T](
        self, create_work: Callable[[LoopThread], Work[T]]
    ) -> tuple[LoopThread, Call[T]]:
        """Start work, and return the thread that has its result."""
        process = self.process()
        with process.lock:
            if (thread := process.thread) is None:
                thread = LoopThread(self._create_client)
                # A client that is never closed must not leak its thread.
                process.finalizer = weakref.finalize(self, thread.retire)
                process.finalizer.atexit = False
                process.thread = thread
            return thread, thread.submit(create_work(thread))

    def run[T](self, work: Work[T]) -> T:
        """Return the result of ``work``; cancel it if the caller is interrupted."""
        thread, call = self.submit(lambda _: work)
        return thread.result(call)

    def close(self) -> None:
        """Stop the views, and then the thread."""
        for view in list(self.views):
            view.close()
        process = self.process()
        with process.lock:
            thread, process.thread = process.thread, None
            if process.finalizer is not None:
                process.finalizer.detach()
        if thread is not None:
            thread.retire(CLOSE_S)


class Group:
    """Forwards calls to the attribute ``path`` of the client, such as ``"kv."``."""

    def __init__(self, portal: Portal, path: str) -> None:
        self._portal = portal
        self._path = path

    def _call(
        self, name: str, timeout: float | None, /, *args: object, **named: object
    ) -> Any:
        method = attrgetter(self._path + name)
        return self._run(lambda client: method(client)(*args, **named), timeout)

    def _run[T](self, work: Work[T], timeout: float | None) -> T:
        if timeout is None:
            return self._portal.run(work)

        def limited(client: Client) -> Awaitable[T]:
            call_timeout.set(seconds("timeout", timeout))
            return work(client)

        return self._portal.run(limited)

    def _iterate(
        self, name: str, timeout: float | None, /, *args: object, **named: object
    ) -> Iterator[Any]:
        source: tuple[Client, AsyncGenerator[Any]] | None = None

        async def take(client: Client) -> list[Any]:
            nonlocal source
            if source is None:
                source = client, attrgetter(self._path + name)(client)(*args, **named)
            if source[0] is not client:
                raise RuntimeError(
                    "the client was closed or forked during an iteration"
                )
            items: list[Any] = []
            async for item in source[1]:
                items.append(item)
                if len(items) == BATCH:
                    break
            return items

        while items := self._run(take, timeout):
            yield from items


class Entered[T]:
    """An asynchronous context manager that stays entered until ``leave`` is called."""

    def __init__(
        self,
        portal: Portal,
        manager: Callable[[Client], AbstractAsyncContextManager[T]],
        on_enter: Callable[[T, Future[None]], object] | None = None,
    ) -> None:
        """Enter it. ``on_enter`` gets its value and a future that ``leave`` sets."""
        self.value: T
        self._holding: asyncio.Task[None]
        self._left = Future[None]()
        self._left.set_running_or_notify_cancel()  # It cannot be cancelled now.
        self._is_open = unpatched(_thread, "allocate_lock")()
        entered = asyncio.Event()

        async def hold(client: Client) -> None:
            async with manager(client) as self.value:
                if on_enter is not None:
                    on_enter(self.value, self._left)
                entered.set()
                await asyncio.wrap_future(self._left)

        async def enter(thread: LoopThread) -> None:
            self._holding = thread.spawn(hold)
            self._holding.add_done_callback(lambda _: entered.set())
            # The thread must outlast a manager that fails before ``leave`` is called.
            thread.spawn(lambda _: asyncio.wrap_future(self._left))
            try:
                await entered.wait()
            except asyncio.CancelledError:
                self._holding.cancel()
                raise
            if self._holding.done():
                self._holding.result()

        self.thread, call = portal.submit(lambda thread: lambda _: enter(thread))
        try:
            self.thread.result(call)
            self.thread.settle(SETTLE_S)
        except BaseException:
            self.thread.soon(self._release)
            raise

    @property
    def is_inherited(self) -> bool:
        """Whether a parent process entered the context manager."""
        return self.thread.pid != os.getpid()

    def leave(self) -> None:
        """Exit the context manager, unless it belongs to a parent process."""
        if not self.is_inherited and self._is_open.acquire(blocking=False):
            try:
                self.thread.result(self.thread.submit(self._leave))
            except BaseException:
                self.thread.soon(self._release)  # The call might not have started.
                raise

    async def _leave(self, _: Client) -> None:
        self._release()
        await asyncio.shield(self._holding)

    def _release(self) -> None:
        # Under gevent, two native threads must not share a future.
        if not self._left.done():
            self._left.set_result(None)


_portals = weakref.WeakValueDictionary[int, Portal]()
_resumers: dict[int, list[Job]] = {}
"""The paused event loops, by the thread that is forking."""


def _live_portals() -> list[Portal]:
    # ``valuerefs`` returns a copy, so other threads can create clients.
    return [portal for ref in _portals.valuerefs() if (portal := ref()) is not None]


def _before_fork() -> None:
    processes = [portal.process() for portal in _live_portals()]
    resumers = _resumers[thread_id()] = []
    for process in processes:
        with process.lock:
            if process.thread is not None:
                resumers.append(process.thread.pause())


def _in_parent() -> None:
    for resume in _resumers.pop(thread_id(), ()):
        resume()


def _in_child() -> None:
    for portal in _live_portals():
        portal.process()


at_fork(_before_fork, _in_parent, _in_child)
