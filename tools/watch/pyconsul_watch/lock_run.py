"""Acquire a lock, run a child while it is held, and release it afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from typing import TYPE_CHECKING

import anyio

from pyconsul_client import Client, ClientError, LockRules
from pyconsul_client.locks import now
from pyconsul_client.process import Child, Outcome, StartError
from pyconsul_support.platform import signals, watchdog
from pyconsul_support.platform.service import is_windows_service

from .messages import fail, fail_with_advice

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Generator

    from pyconsul_client import Lock

    from .lock import Settings

GRACE_S = 5.0
"""Seconds the child has between SIGTERM and SIGKILL."""
TICK_S = 1.0
CHILD_FAILED = 2
GUARD = watchdog.__file__


async def run(settings: Settings) -> int:
    """Acquire the lock, run the child command under it, and return the exit status."""
    rules = LockRules(retries=settings.retries)
    with _stop_signals() as received:
        async with (
            Client(options=settings.options) as client,
            anyio.create_task_group() as group,
        ):
            key = f"{settings.prefix}/.lock".removeprefix("/")
            if settings.limit == 1:
                what = f"lock at path: {key}"
                lock = client.lock(key, name=settings.name, rules=rules)
            else:
                at = f"at prefix: {settings.prefix}"
                what = f"semaphore (limit {settings.limit}) {at}"
                lock = client.semaphore(
                    settings.prefix, settings.limit, name=settings.name, rules=rules
                )
            holder = LockHolder(settings, lock)
            holder.say(f"Setting up {what}")

            async def listen() -> None:
                while True:
                    holder.on_stop_signal(await received.get())

            group.start_soon(listen)
            status = await holder.run()
            group.cancel_scope.cancel()
            return status
    raise AssertionError(
        "unreachable: the task group is never cancelled before it returns"
    )


@contextlib.contextmanager
def _stop_signals() -> Generator[asyncio.Queue[int]]:
    loop, received = asyncio.get_running_loop(), asyncio.Queue[int]()
    numbers = (signal.SIGINT, signal.SIGTERM)
    for number in numbers:
        signals.add_handler(loop, number, received.put_nowait, number)
    try:
        yield received
    finally:
        for number in numbers:
            signals.remove_handler(loop, number)


class LockHolder:
    """Holds a lock for as long as a child process runs."""

    def __init__(self, settings: Settings, lock: Lock) -> None:
        self._settings = settings
        self._lock = lock
        self._acquiring = anyio.CancelScope()
        self._child: Child | None = None
        self._stopped = False
        self._lost = ""
        self._over = anyio.Event()
        """Set when the child has exited or must be stopped."""

    def say(self, text: str) -> None:
        """Print a progress message if ``-verbose`` is set."""
        if self._settings.verbose:
            print(text, flush=True)

    def on_stop_signal(self, number: int) -> None:
        """Handle a stop signal, such as SIGTERM, that ``pyconsul lock`` has received.

        If the child process has started, the signal is forwarded to it. If the command
        is still waiting for the lock, it stops waiting.
        """
        self._stopped = True
        self._acquiring.cancel()
        if self._child is not None:
            self._child.send_signal(number)
        self._over.set()

    async def run(self) -> int:
        """Acquire the lock, run the child and clean up; return the exit status."""
        self.say("Attempting lock acquisition")
        acquired = False
        try:
            with self._acquiring:
                acquired = await self._lock.acquire(self._settings.timeout)
        except ClientError as error:
            stage = "" if self._lock.session else "failed to create session: "
            await self._close()
            needs = (
                "session:write on the agent's node"
                if stage
                else "key:write on the prefix"
            )
            return fail_with_advice(
                f"Lock acquisition failed: {stage}{error}", error, needs
            )
        if not acquired or self._stopped:
            await self._close()
            if self._settings.skips and not self._stopped:
                self.say("Lock is held, nothing to do")
                return 0
            return fail("Shutdown triggered or timeout during lock acquisition")
        outcome = Outcome(None)
        async with anyio.create_task_group() as group:
            group.start_soon(self._watch)
            outcome = await self._run_child()
            group.cancel_scope.cancel()
        if not outcome.ok:
            verb = "running" if outcome.started else "starting"
            fail(f"Error {verb} handler: {outcome}")
        status = CHILD_FAILED if self._settings.child_code and not outcome.ok else 0
        if is_windows_service() and (self._lost or not outcome.ok):
            status = CHILD_FAILED  # A requested stop still counts as a success.
        try:
            await self._lock.release()
        except ClientError as error:
            await self._close()
            return fail(f"Lock release failed: failed to release lock: {error}")
        await self._close()
        try:
            removed = await self._lock.remove()
        except ClientError as error:
            return fail(f"Lock cleanup failed: {error}")
        self.say("Cleanup succeeded" if removed else "Cleanup aborted, lock in use")
        return status

    async def _watch(self) -> None:
        self._lost = await self._lock.watch()
        self._over.set()

    async def _close(self) -> None:
        with anyio.move_on_after(GRACE_S, shield=True):
            # If this fails, the session expires on its own.
            with contextlib.suppress(ClientError):
                await self._lock.release()
                await self._lock.close()

    async def _run_child(self) -> Outcome:
        if not self._lock.held:
            return Outcome(None, reason="the lock was lost before it could start")
        self.say("Starting handler")
        settings = self._settings
        sys.stdout.flush()
        try:
            child = await Child.start(
                settings.argv,
                env={"CONSUL_LOCK_HELD": "true"},
                inherit_stdin=settings.stdin,
            )
        except StartError as error:
            return Outcome(None, reason=str(error))
        async with guarded(child, self._lock), anyio.create_task_group() as group:
            self._child = child

            async def wait() -> None:
                await child.wait()
                self._over.set()

            group.start_soon(wait)
            await self._over.wait()
            if child.running:
                if self._lost:
                    self._report_lost()
                else:
                    self.say("Shutdown triggered, killing child")
                await self._terminate(child)
            else:
                self.say("Child terminated, releasing lock")
            group.cancel_scope.cancel()
        # Kill the child's leftover processes, which must not run without the lock.
        return Outcome(await child.stop(grace=0.0))

    def _report_lost(self) -> None:
        text = "Lock lost, killing child"
        if self._settings.verbose:
            print(text, flush=True)
        else:
            fail(f"{text}: {self._lost}")

    async def _terminate(self, child: Child) -> None:
        self.say(f"Terminating child pid {child.pid}")
        child.send_signal(signal.SIGTERM)
        # A stopped child must be continued to handle SIGTERM.
        child.send_signal(signals.SIGCONT)
        with anyio.move_on_after(GRACE_S) as grace:
            await child.wait()
        if grace.cancelled_caught:
            self.say(f"Child did not exit after grace period of {GRACE_S:g}s")
            self.say(f"Killing child pid {child.pid}")
            child.send_signal(signals.SIGKILL)
            await child.wait()


@contextlib.asynccontextmanager
async def guarded(child: Child, lock: Lock) -> AsyncGenerator[None]:
    """An async context manager that runs a watchdog process during the block.

    The watchdog kills ``child`` if this process, which holds ``lock``, dies or stalls.
    """
    argv, flags = watchdog.command(child.pid, GRACE_S)
    guard = await anyio.open_process(
        argv,
        creationflags=flags,
        stdin=subprocess.PIPE,
        stdout=None,
        stderr=None,
        start_new_session=True,
    )
    pipe = guard.stdin
    assert pipe is not None
    broken = (anyio.BrokenResourceError, anyio.ClosedResourceError)

    async def report() -> None:
        with contextlib.suppress(*broken):
            while lock.held:
                await pipe.send(f"{now() + lock.left:.3f}\n".encode())
                await anyio.sleep(TICK_S)

    async with anyio.create_task_group() as group:
        group.start_soon(report)
        yield
        group.cancel_scope.cancel()
    with contextlib.suppress(*broken):
        # The previous line might have been truncated.
        await pipe.send(b"\ndone\n")
    await pipe.aclose()
    with anyio.move_on_after(GRACE_S):
        await guard.wait()
        return
    # The watchdog might be suspended; it has nothing left to guard, so kill it.
    guard.kill()
    await guard.wait()
