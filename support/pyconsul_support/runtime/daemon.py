"""The lifecycle of a tool that runs on asyncio: signals, reloads and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Generator,
    Mapping,
)
from typing import TYPE_CHECKING, Any

from pyconsul_support.errors import ClientError
from pyconsul_support.platform import signals

from .lifecycle import Lifecycle
from .notify import Notifier

if TYPE_CHECKING:
    from .status import StatusPage


STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
RELOAD_DATA_S = 10.0
"""Seconds for which readiness after a reload waits for data."""
RELOAD_MAX_S = 60.0
"""The limit for the whole reload, which is below systemd's default timeout of 90 s."""
RELOAD_POLL_S = 0.1


@contextlib.asynccontextmanager
async def background[T](
    *work: Coroutine[Any, Any, T],
) -> AsyncGenerator[list[asyncio.Task[T]]]:
    """Run tasks during the ``async with`` block; then cancel them and wait for them.

    Unlike in a ``TaskGroup``, a failed task does not interrupt the block.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        yield tasks
    finally:
        await cancel(*tasks)


async def cancel(*tasks: asyncio.Task[Any] | None) -> None:
    """Cancel the tasks that are not ``None``, and wait until they have ended."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


async def clear_cancellation() -> None:
    """Catch the cancellation that a failed ``TaskGroup`` repeats, so cleanup runs."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


class Daemon(Lifecycle):
    """A lifecycle that also handles signals. Create it in the running event loop."""

    def __init__(self, pid_file: str = "", systemd: Notifier | None = None) -> None:
        # Daemons report their own lock errors, and a bare line would break a JSON log.
        logging.getLogger("pyconsul_client.locks").addHandler(logging.NullHandler())
        super().__init__(pid_file, systemd)
        self._loop = asyncio.get_running_loop()
        self.stopped: asyncio.Future[int] = self._loop.create_future()
        """Resolves to the number of the signal that stops the tool."""
        self.stop_repeated = asyncio.Event()
        """Set by the second stop signal."""
        self._has_stop_signal = False
        self.reload_requested = asyncio.Event()
        self._signals: set[int] = set()
        self._interruptible: asyncio.Task[Any] | None = None
        self.has_reloaded = False
        """Whether a reload has begun since the tool was first ready."""
        self._readiness: asyncio.Task[None] | None = None

    def handle_signals(
        self,
        stops: Collection[int] = STOP_SIGNALS,
        reload: int = 0,
        others: Mapping[int, Callable[[int], object]] | None = None,
    ) -> None:
        """Replace the stop signals and the reload signal; 0 means no signal.

        ``others`` maps additional signals to handlers, which get the signal's number.
        Without ``stops``, those handlers must stop the tool.
        """
        stops = (*stops, *signals.ALWAYS_STOP) if stops or not others else ()
        for number, handler in (others or {}).items():
            with contextlib.suppress(OSError, ValueError, RuntimeError):
                signals.add_handler(self._loop, number, handler, number)
        for number in filter(None, stops):
            signals.add_handler(self._loop, number, self.stop, number)
        if reload:
            signals.add_handler(self._loop, reload, self.reload_requested.set)
        previous, self._signals = self._signals, {*stops, reload} - {0}
        for number in previous - self._signals:
            signals.remove_handler(self._loop, number)

    def count_stop_signal(self) -> None:
        """Record a stop signal, also one that the tool only forwards to its child."""
        if self._has_stop_signal:
            self.stop_repeated.set()
        self._has_stop_signal = True

    def stop(self, number: int) -> None:
        """Stop the tool because of the signal ``number``."""
        self.count_stop_signal()
        if not self.stopped.done():
            self.stopped.set_result(number)
        elif self._interruptible is not None:
            self._interruptible.cancel()

    @contextlib.contextmanager
    def reloading(self) -> Generator[None]:
        """Consume the reload request, around the code that accepts or rejects it.

        Readiness follows immediately, unless that code calls ``delay_readiness``.
        """
        self.reload_requested.clear()
        self.has_reloaded |= self.systemd.is_ready
        if not self.has_reloaded:
            yield
            return
        if self._readiness is not None:
            self._readiness.cancel()
            self._readiness = None
        self.systemd.reloading()
        yield
        self._end_reload()

    def _end_reload(self) -> None:
        if self._readiness is None:
            self.systemd.ready()

    def delay_readiness(
        self,
        is_blocked: Callable[[], bool],
        is_working: Callable[[], bool] = lambda: False,
    ) -> None:
        """Let the tool report readiness when it has applied an accepted reload.

        systemd delivers no other reload before that, not even the one that corrects a
        typo. The wait therefore also ends if the tool is blocked, or at a time limit.
        """

        async def limit_wait() -> None:
            started_at = worked_at = self._loop.time()
            while not self.systemd.is_ready:
                await asyncio.sleep(RELOAD_POLL_S)
                now = self._loop.time()
                worked_at = now if is_working() else worked_at
                deadline = min(started_at + RELOAD_MAX_S, worked_at + RELOAD_DATA_S)
                if now >= deadline or is_blocked():
                    self.systemd.ready()

        if self.has_reloaded and self.systemd.active:
            self._readiness = self._loop.create_task(limit_wait())

    async def run[T](
        self, work: Coroutine[Any, Any, T], *, interruptible: bool = False
    ) -> T | None:
        """Return the result of ``work``, or ``None`` if a signal cancels it first.

        If ``interruptible`` is true, a second stop signal also cancels its cleanup.
        """
        async with (
            background(work) as (task,),
            background(self.reload_requested.wait()) as (reload,),
        ):
            self._interruptible = task if interruptible else None
            await asyncio.wait(
                (task, reload, self.stopped), return_when=asyncio.FIRST_COMPLETED
            )
            return task.result() if task.done() else None


async def until_stopped(
    work: Callable[[], Awaitable[object]], status_addr: str, page: StatusPage
) -> None:
    """Run ``work`` and serve ``page`` until the work ends or a stop signal arrives.

    Unlike ``Daemon.run``, this cancels through AnyIO, so that shielded cleanup, such as
    the release of a lock, can finish. Raises ToolError if it cannot listen.
    """
    import anyio

    from .status_http import serving

    failure: ClientError | None = None
    with Daemon() as daemon:
        daemon.handle_signals()
        async with serving(status_addr, page), anyio.create_task_group() as tasks:
            daemon.stopped.add_done_callback(lambda _: tasks.cancel_scope.cancel())
            daemon.systemd.ready()
            try:
                await work()
            except ClientError as error:
                failure = error  # The task group would wrap it.
        daemon.systemd.stopping()
    if failure is not None:
        raise failure
