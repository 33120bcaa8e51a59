"""Acquire a lock, run a child while it is held, and release it afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
from typing import TYPE_CHECKING

import anyio

from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.locks import LockRules
from pyconsul_client.process import Outcome, start_failure
from pyconsul_support.platform import signals
from pyconsul_support.platform.foreground import lend_terminal
from pyconsul_support.runtime.daemon import background
from pyconsul_support.runtime.exits import FAILED, ToolError
from pyconsul_toolkit.child_watchdog import keep_watchdog
from pyconsul_toolkit.supervised_child import ChildProcess
from pyconsul_toolkit.supervisor import Supervisor
from pyconsul_toolkit.supervisor_rules import ChildRules

from .lock_start import GRACE_S, LOST, STOP_SIGNALS, TTL_S, Start, spawn
from .messages import fail, fail_with_advice, print_stderr
from .remote_exec.hangup import surviving_hangup

if TYPE_CHECKING:
    from pyconsul_client import Lock

    from .lock import Settings

QUIET_WAIT_S = 10.0
"""Seconds after which the command says that it is waiting for the lock."""


async def run(settings: Settings, start: Start | None = None) -> int:
    """Acquire the lock, run the child command under it, and return the exit status.

    ``start`` has the session, the child and the signals from before the event loop.
    """
    start = start or Start(settings)
    rules = LockRules(ttl=TTL_S, retries=settings.retries)
    if not settings.verbose:
        # The final error names its cause, and cron would mail every passing one.
        logging.getLogger("pyconsul_client.locks").addHandler(logging.NullHandler())
    async with Client(options=settings.options) as client:
        prefix, limit = settings.prefix, settings.limit
        if limit == 1:
            what = f"lock at path: {settings.key}"
            lock = client.lock(settings.key, name=settings.name, rules=rules)
        else:
            what = f"semaphore (limit {limit}) at prefix: {prefix}"
            lock = client.semaphore(prefix, limit, name=settings.name, rules=rules)
        holder, loop = LockHolder(settings, lock, start), asyncio.get_running_loop()
        with contextlib.ExitStack() as handlers:
            for number in STOP_SIGNALS:
                signals.add_handler(loop, number, holder.on_stop_signal, number)
                handlers.callback(signals.remove_handler, loop, number)
            handlers.enter_context(surviving_hangup(holder.on_hangup))
            for number in tuple(start.signals):
                signal.raise_signal(number)
            holder.say(f"Setting up {what}")
            return await holder.run()


def _warn(text: str) -> None:
    fail(text[:1].upper() + text[1:])


class LockHolder:
    """Holds a lock for as long as a child process runs."""

    def __init__(
        self, settings: Settings, lock: Lock, start: Start | None = None
    ) -> None:
        self._settings = settings
        self._start = start = start or Start(settings)
        if start.session:
            # Without a child, another attempt decides whether the lock is held.
            fence = start.fence if start.process else 0
            lock.adopt(start.session, start.sent_at, fence)
        self._lock = lock
        self._acquiring = anyio.CancelScope()
        self._releasing = anyio.CancelScope()
        self._child: Supervisor | None = None
        self._process: ChildProcess | None = None
        self._stopped = False
        self._lost = ""
        self._is_stop_requested = False
        """Whether a stop signal came before any loss of the lock."""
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
        self._is_stop_requested |= not self._lost
        self._acquiring.cancel()
        self._releasing.deadline = min(
            self._releasing.deadline, asyncio.get_running_loop().time() + GRACE_S
        )
        # The first SIGTERM comes from the stop itself.
        is_extra = number != signal.SIGTERM or self._over.is_set()
        if self._child and self._process and is_extra:
            self._process.include_descendants()
            self._child.send(number)
        self._over.set()

    def on_hangup(self) -> None:
        """Stop as for SIGTERM, but only once, because a shell repeats the hangup."""
        self._start.signals.append(signals.SIGHUP)
        if not self._stopped:
            self.on_stop_signal(signal.SIGTERM)

    async def run(self) -> int:
        """Acquire the lock, run the child and clean up; return the exit status."""
        status = None if self._start.process else await self._acquire()
        return await self._hold() if status is None else status

    async def _acquire(self) -> int | None:
        """Return the exit status if the lock was not acquired."""
        self.say("Attempting lock acquisition")
        acquired = False
        try:
            with self._acquiring:
                async with background(self._report_wait()):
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
            cause = None if self._stopped else self._lock.cause
            if self._settings.skips and not (self._stopped or cause):
                self.say("Lock is held, nothing to do")
                return 0
            status = fail("Shutdown triggered or timeout during lock acquisition")
            return fail(f"Lock acquisition failed: {cause}") if cause else status
        return None

    async def _report_wait(self) -> None:
        # With -skip-if-held, a holder is expected, and cron would mail the message.
        if not self._settings.skips:
            await asyncio.sleep(QUIET_WAIT_S)
            why = self._lock.cause or "it is held, or its lock-delay has not ended"
            print_stderr(f"Waiting for the lock at {self._settings.prefix}: {why}")

    async def _hold(self) -> int:
        outcome = Outcome(None)
        async with anyio.create_task_group() as group:
            group.start_soon(self._watch)
            outcome = await self._run_child()
            group.cancel_scope.cancel()
        if not outcome.ok:
            verb = "running" if outcome.started else "starting"
            fail(f"Error {verb} handler: {outcome}")
        failure = self._settings.failure_status(is_stopped=self._is_stop_requested)
        is_lost = bool(self._lost) and not self._start.is_releasing
        status = failure if is_lost or not outcome.ok else 0
        was_held = True
        try:
            with anyio.move_on_after(
                GRACE_S if self._stopped else None
            ) as self._releasing:
                was_held = await self._lock.release()
            if self._releasing.cancelled_caught:
                raise ClientError("shutdown triggered before the agent responded")
        except ClientError as error:
            await self._close()
            fail(f"Lock release failed: failed to release lock: {error}")
            return status or 1
        if outcome.ok and not (was_held or self._lost or self._start.is_releasing):
            fail(LOST)
            status = failure
        await self._close()
        try:
            removed = await self._lock.remove()
        except ClientError as error:
            fail(f"Lock cleanup failed: {error}")
            return status or 1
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
        if not (self._lock.held or self._start.process):
            return Outcome(None, reason="the lock was lost before it could start")
        self.say("Starting handler")
        errors: list[str] = []
        rules = ChildRules(signal.SIGTERM, GRACE_S, cleans_up_failure=True)
        child = self._child = Supervisor(
            self._spawn, rules, lambda _: None, errors.append
        )
        child.on_kill = lambda: self._report_kill(child.pid)
        child.on_slow_stop, child.group_setting = _warn, "-signal-target=group"
        child.on_running = lambda is_running: None if is_running else self._exited()
        child.start()
        if errors:
            return Outcome(None, reason=errors[0])
        child.done.add_done_callback(lambda _: self._over.set())
        try:
            async with background(self._guard(child.pid), lend_terminal(child.pid)):
                await self._over.wait()
                await self._terminate(child)
        finally:
            await child.aclose()
        return Outcome(child.last_status)

    def _spawn(self) -> ChildProcess:
        settings = self._settings
        try:
            self._process = self._start.process or spawn(settings)
        except (OSError, ValueError) as error:
            raise ToolError(FAILED, start_failure(settings.argv[0], error)) from error
        # After a loss, the next holder could start during any additional time.
        self._process.can_delay_kill = lambda: self._lock.held and not self._lost
        return self._process

    def _exited(self) -> None:
        """Kill the remaining processes if they no longer have the lock."""
        if self._process and not self._lock.held:
            self._process.kill()

    async def _guard(self, pid: int) -> None:
        """Keep a watchdog running. Without one, the child could outlive the lock."""
        lock, running = self._lock, self._start.watchdog
        await keep_watchdog(
            pid, GRACE_S, fail, lambda: lock.left, running, whole_tree=True
        )
        if self._lock.held:
            self._lost = "its watchdog does not stay running"
            self._over.set()

    def _report_lost(self) -> None:
        text = "Lock lost, killing child"
        if self._settings.verbose:
            print(text, flush=True)
        else:
            fail(f"{text}: {self._lost}")

    def _report_kill(self, pid: int) -> None:
        self.say(f"Child did not exit after grace period of {GRACE_S:g}s")
        self.say(f"Killing child pid {pid}")

    async def _terminate(self, child: Supervisor) -> None:
        if not (self._lost or self._lock.held):
            self._lost = "the session was not renewed in time"
        # The watchdog can end the child before this process notices the loss.
        if child.done.done() and not self._lost:
            self.say("Child terminated, releasing lock")
            return
        if self._lost:
            self._report_lost()
        else:
            self.say("Shutdown triggered, killing child")
        self.say(f"Terminating child pid {child.pid}")
        assert self._process is not None
        self._process.include_descendants()
        await child.stop(0)
