"""The background event loop of one ``SyncClient`` in one process."""

from __future__ import annotations

import _thread
import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import cached_property, partial
from typing import Any

from pyconsul_support.platform.forking import UnsharedLoop

from ..client import Client
from .exit_gate import are_threads_stopped, resume_threads, stopping_at_exit
from .patches import unpatched
from .threads import Job, Wakeup, start_thread, thread_id
from .uwsgi_forks import can_fork_unannounced

type Work[T] = Callable[[Client], Awaitable[T]]

PAUSE_S = 2.0
"""Seconds for which a fork waits for the event loop to pause."""


class Loop(UnsharedLoop):
    """An event loop without an executor, which would stop with the main thread."""

    jobs = 0
    """The number of running calls of ``run_job``."""

    async def run_job[T](
        self, job: Callable[[], T], start: Callable[[Job], object] = start_thread
    ) -> T:
        """Return the result of a blocking function. A cancellation abandons it."""
        future: asyncio.Future[T] = self.create_future()

        def run() -> None:
            try:
                finish = partial(future.set_result, job())
            except Exception as error:
                finish = partial(future.set_exception, error)
            with suppress(RuntimeError):  # The loop is closed.
                self.call_soon_threadsafe(lambda: future.done() or finish())

        try:
            start(run)
        except RuntimeError:  # Python starts no thread during its shutdown.
            return job()
        self.jobs += 1
        try:
            return await future
        finally:
            self.jobs -= 1

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Resolve a host name in a separate thread."""
        resolve = unpatched(socket, "getaddrinfo")
        return await self.run_job(partial(resolve, host, port, **options))


class Call[T]:
    """Work that another thread has passed to the event loop."""

    __slots__ = ("finished", "task")

    def __init__(self) -> None:
        self.finished = Wakeup()
        self.task: asyncio.Task[T]


class LoopThread:
    """Runs work with an asynchronous client, until it is retired and has no work."""

    def __init__(self, create_client: Callable[[], Client]) -> None:
        self.pid = os.getpid()
        self.loop: Loop
        self._create_client = create_client
        self._id: int | None = None
        self._retired = asyncio.Event()
        self._calls: set[asyncio.Task[Any]] = set()
        self._error: Exception | None = None
        self._on_exit: list[Job] = []
        self._turn = _thread.RLock()
        started = Wakeup(blocks_greenlets=True)
        try:
            start_thread(partial(self._run, started))
        except RuntimeError as error:
            # Python starts no thread during its shutdown.
            if "shutdown" not in str(error):
                raise
            self.loop = Loop()
            return
        started.wait()
        if self._error is not None:
            raise self._error

    @property
    def has_thread(self) -> bool:
        """Whether the loop runs in the background, and not only during calls."""
        return self._id is not None

    @cached_property
    def _client(self) -> Client:
        return self._create_client()

    def _run(self, started: Wakeup) -> None:
        try:
            # gevent ties the loop's sockets to the thread that creates them.
            self.loop, self._id = Loop(), thread_id()
        except Exception as error:
            self._error = error
            return
        finally:
            started.set()
        try:
            with stopping_at_exit(self.soon):
                self.loop.run_until_complete(self._serve())
        finally:
            self.loop.close()
            for notify in self._on_exit:
                notify()

    async def _serve(self) -> None:
        await self._retired.wait()
        while self._calls:
            await asyncio.wait(self._calls)
        await self._client.aclose()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        await self.loop.shutdown_asyncgens()

    def spawn[T](self, work: Work[T]) -> asyncio.Task[T]:
        """Start work that keeps the thread alive. Only the event loop can call this."""

        async def run() -> T:
            return await work(self._client)

        task = self.loop.create_task(run())
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task

    def submit[T](self, work: Work[T]) -> Call[T]:
        """Start work from another thread, which must then call ``result``."""
        if thread_id() == self._id:
            raise RuntimeError("SyncClient cannot be called from its own thread")
        resume_threads()
        call: Call[T] = Call()
        # Connections must not keep the context variables of a web request alive.
        self.loop.call_soon_threadsafe(self._start, call, work, context=Context())
        return call

    def _start[T](self, call: Call[T], work: Work[T]) -> None:
        call.task = self.spawn(work)
        call.task.add_done_callback(lambda _: call.finished.set())

    def result[T](self, call: Call[T]) -> T:
        """Wait for a call's result; cancel the call if the caller is interrupted."""
        try:
            if self.has_thread:
                call.finished.wait()
            else:
                with self._turn:
                    self.loop.run_until_complete(asyncio.sleep(0))
                    self.loop.run_until_complete(asyncio.wait([call.task]))
        except BaseException:
            self.soon(lambda: call.task.cancel())
            raise
        self.settle(0.001)
        return call.task.result()

    def soon(self, job: Job) -> None:
        """Call a function on the event loop, unless that has ended or is a parent's."""
        if self.pid == os.getpid():
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(job)

    def retire(self, wait_s: float = 0.0) -> None:
        """Let the thread exit once its work has finished."""
        if wait_s and self._calls:
            resume_threads()
        if are_threads_stopped():
            wait_s = 0.0
        if exited := Wakeup() if wait_s and self.has_thread else None:
            self._on_exit.append(exited.set)
        self.soon(self._retired.set)
        if exited:
            exited.wait(wait_s)

    def pause(self) -> Job:
        """Pause the loop, so that a fork copies none of its locks; return a resumer."""
        paused, resumed = Wakeup(blocks_greenlets=True), Wakeup(blocks_greenlets=True)
        if self.has_thread and not are_threads_stopped():
            self.soon(lambda: (paused.set(), resumed.wait()))
            paused.wait(PAUSE_S)
        return resumed.set

    def settle(self, idle_s: float) -> None:
        """If a fork can come without ``pause``, wait until the loop has been idle.

        A child hangs if another thread holds or awaits the GIL during such a fork.
        """
        if can_fork_unannounced() and self.has_thread:
            deadline = time.monotonic() + min(PAUSE_S, 50 * idle_s)
            while (self.loop.jobs or self.loop.idle_s < idle_s) and (
                time.monotonic() < deadline
            ):
                unpatched(time, "sleep")(idle_s / 2)
