"""Runs the calls of any thread on one background event loop per client and process.

Session renewals and views need that thread anyway, and all calls share one transport.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from functools import cached_property
from operator import attrgetter
from typing import Any, Generic, Protocol, TypeVar

from pyconsul_support.platform.forking import at_fork, never_finalize, unshared_loop

from ..client import Client
from ..options import Options

T = TypeVar("T")

CLOSE_S = 5.0
"""Seconds for which ``close`` waits for the calls and locks of other threads."""
BATCH = 256
"""The number of items that an iterator takes from the event loop at a time."""
PAUSE_S = 2.0
"""Seconds for which a fork waits for the event loop to pause."""


class Restartable(Protocol):
    """Background work that ends with the client, and continues in a forked child."""

    def restart(self) -> None:
        """Start the work in this process."""
        ...

    def close(self) -> None:
        """Stop the work."""
        ...


class _LoopThread(threading.Thread):
    def __init__(self, options: Options) -> None:
        super().__init__(name="pyconsul-client", daemon=True)
        self.loop = unshared_loop()
        self._options = options
        self._pid = os.getpid()
        self._retired = asyncio.Event()
        self._calls: set[Any] = set()

    @cached_property
    def _client(self) -> Client:
        return Client(options=self._options)

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._retired.wait()
        await asyncio.sleep(0)  # The calls that were submitted last start now.
        if self._calls:
            await asyncio.wait(self._calls)
        await self._client.aclose()

    async def call(self, work: Callable[[Client], Awaitable[T]]) -> T:
        task = asyncio.current_task()
        self._calls.add(task)
        try:
            return await work(self._client)
        finally:
            self._calls.discard(task)

    def retire(self) -> None:
        """Let the thread exit once its calls have finished."""
        if self._pid == os.getpid():
            self.loop.call_soon_threadsafe(self._retired.set)

    def pause(self, resumed: threading.Event) -> None:
        paused = threading.Event()

        def block() -> None:
            paused.set()
            resumed.wait()

        self.loop.call_soon_threadsafe(block)
        paused.wait(PAUSE_S)


class Portal:
    """Starts the event loop thread on first use, and again in a forked child."""

    def __init__(self, options: Options) -> None:
        self.views: set[Restartable] = set()
        self._options = options
        self._lock = threading.RLock()  # A signal handler can also call the client.
        self._thread: _LoopThread | None = None
        self._retire: Callable[[], object] = lambda: None
        _portals[id(self)] = self

    def submit(self, work: Callable[[Client], Awaitable[T]]) -> Future[T]:
        """Start ``work`` with the asynchronous client, and return its future."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("SyncClient cannot be called from its own thread")
        with self._lock:
            if self._thread is None:
                thread = _LoopThread(self._options)
                thread.start()
                # A client that is never closed must not leak its thread.
                finalizer = weakref.finalize(self, thread.retire)
                finalizer.atexit = False
                self._thread, self._retire = thread, finalizer
            call, loop = self._thread.call(work), self._thread.loop
            # Connections must not keep the context variables of a web request alive.
            return Context().run(asyncio.run_coroutine_threadsafe, call, loop)

    def run(self, work: Callable[[Client], Awaitable[T]]) -> T:
        """Return the result of ``work``; cancel it if the caller is interrupted."""
        future = self.submit(work)
        try:
            return future.result()
        finally:
            future.cancel()

    def close(self) -> None:
        """Stop the views, and then the thread."""
        for view in list(self.views):
            view.close()
        with self._lock:
            thread, self._thread = self._thread, None
            self._retire()
        if thread is not None:
            thread.join(CLOSE_S)

    def pause(self, resumed: threading.Event) -> None:
        """Pause the thread, so that a fork copies no lock that the thread holds."""
        with self._lock:
            if self._thread is not None:
                self._thread.pause(resumed)

    def forked(self) -> None:
        """Abandon the parent's event loop and connections, and restart the views."""
        if self._thread is not None:
            never_finalize((self._thread, asyncio.all_tasks(self._thread.loop)))
        self._lock, self._thread = threading.RLock(), None
        for view in list(self.views):
            view.restart()


class Group:
    """Forwards calls to the attribute ``path`` of the client, such as ``"kv."``."""

    def __init__(self, portal: Portal, path: str) -> None:
        self._portal = portal
        self._path = path

    def _call(self, name: str, /, *args: object, **named: object) -> Any:
        method = attrgetter(self._path + name)
        return self._portal.run(lambda client: method(client)(*args, **named))

    def _iterate(self, name: str, /, *args: object, **named: object) -> Iterator[Any]:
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

        while items := self._portal.run(take):
            yield from items


class Entered(Generic[T]):
    """An asynchronous context manager that stays entered until ``leave`` is called."""

    def __init__(
        self,
        portal: Portal,
        manager: Callable[[Client], AbstractAsyncContextManager[T]],
        on_enter: Callable[[T, Future[None]], object] | None = None,
    ) -> None:
        """Enter it. ``on_enter`` gets its value and a future that ``leave`` sets."""
        entered: Future[Any] = Future()
        self._pid = os.getpid()
        self._left = Future[None]()
        self._left.set_running_or_notify_cancel()  # It cannot be cancelled now.

        async def hold(client: Client) -> None:
            async with manager(client) as value:
                if on_enter is not None:
                    on_enter(value, self._left)
                entered.set_result(value)
                await asyncio.wrap_future(self._left)

        self._exited = portal.submit(hold)
        try:
            wait((entered, self._exited), return_when=FIRST_COMPLETED)
            if not entered.done():
                self._exited.result()
            self.value: T = entered.result()
        except BaseException:
            self._exited.cancel()
            self._left.set_result(None)
            raise

    @property
    def is_inherited(self) -> bool:
        """Whether a parent process entered the context manager."""
        return self._pid != os.getpid()

    def leave(self) -> None:
        """Exit the context manager, unless it belongs to a parent process."""
        if not (self.is_inherited or self._left.done()):
            self._left.set_result(None)
            self._exited.result()


_portals = weakref.WeakValueDictionary[int, Portal]()
_fork = threading.local()


def _live_portals() -> list[Portal]:
    # ``valuerefs`` returns a copy, so other threads can create clients.
    return [portal for ref in _portals.valuerefs() if (portal := ref()) is not None]


def _before_fork() -> None:
    _fork.resumed = threading.Event()
    for portal in _live_portals():
        portal.pause(_fork.resumed)


def _in_child() -> None:
    for portal in _live_portals():
        portal.forked()


at_fork(_before_fork, lambda: _fork.resumed.set(), _in_child)
