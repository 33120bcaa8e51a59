"""The supervised child process of exec mode.

The child starts once all templates are rendered. After each later change it gets its
reload signal or is restarted. Signals that the tool does not handle are forwarded to
it. This module drives the client library's ``Supervised`` with asyncio.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Callable, Mapping

from pyconsul_client.process import Child as Running
from pyconsul_client.process import StartError
from pyconsul_support.platform.shell import command_of
from pyconsul_template.actions.processes import run_command
from pyconsul_template.errors import CommandError
from pyconsul_template.settings.plans import (
    RELOAD,
    RESTART,
    ChildPlan,
    Command,
)
from pyconsul_toolkit.daemon import cancel
from pyconsul_toolkit.exits import FAILED
from pyconsul_toolkit.supervised_child import Program, Supervised
from pyconsul_toolkit.supervisor_rules import Action, ChildRules

log = logging.getLogger("pyconsul_template")


class Child(Supervised):
    """The child process that the template tool supervises in exec mode.

    When supervision ends, the future ``done`` holds the status with which the tool must
    exit.
    """

    def __init__(self, plan: ChildPlan, consul: Mapping[str, str]) -> None:
        """Prepare the child without starting it.

        ``consul`` holds the environment variables that point the child to the agent.
        """
        self.plan = plan
        self.done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        rules = ChildRules(
            plan.command.kill_signal,
            plan.command.kill_timeout_s,
            plan.command.splay_s,
            plan.reload_signal,
            plan.restart,
            runs_command=plan.reload_command is not None,
        )
        argv = list(plan.command.argv)
        program = Program(argv, shell=command_of(argv) is not None)
        super().__init__(program, rules, log.info)
        self._consul = consul
        self._configured = plan.command.environment({**os.environ, **consul})
        self._environment = self._configured
        self._variables: dict[str, str] = {}
        self._events: asyncio.Queue[Callable[[], list[Action]]] = asyncio.Queue()
        self._running: Running | None = None
        self.exit_signal = 0
        """The signal that last terminated the child, or 0 if it exited normally."""
        self.has_failed = False
        """Whether the child last exited with an error status or by a signal."""
        self._task: asyncio.Task[None] | None = None
        self._waiters: set[asyncio.Task[None]] = set()
        self._reloads = asyncio.Event()
        self._reloader: asyncio.Task[None] | None = None
        self._is_reloading = False
        self._progress = asyncio.Event()
        """Wakes ``wait_settled`` after the supervisor has handled an event."""

    @property
    def is_started(self) -> bool:
        """Whether ``start`` was called."""
        return self._task is not None

    @property
    def restarts(self) -> int:
        """The number of times the child was restarted."""
        return self.core.restarts

    def start(self) -> None:
        """Start the child."""
        if self._task is None:
            self._task = asyncio.create_task(self._drive())
            if self.plan.reload_command is not None:
                self._reloader = asyncio.create_task(
                    self._reload(self.plan.reload_command)
                )
            now = asyncio.get_running_loop().time()
            self._events.put_nowait(lambda: self.core.start(now))

    def set_variables(self, variables: Mapping[str, str], action: str) -> str:
        """Set extra environment variables for the child's next start.

        ``action`` is what the caller planned to do to the child: ``none``, ``reload``
        or ``restart``. It is returned as given if the variables are unchanged.
        Otherwise the result is an action that restarts the child, because the
        environment of a running process cannot be changed.
        """
        if variables == self._variables:
            return action
        self._variables = dict(variables)
        self._environment = {**self._configured, **variables}
        rules = self.core.rules
        can_reload = rules.reload_signal or rules.runs_command
        return RESTART if can_reload or action == RESTART else RELOAD

    def changed(self, *, force: bool = False) -> None:
        """Schedule a reload of the child process, because a rendered file has changed.

        The reload happens after a random delay, which the ``splay`` setting limits. If
        the argument ``force`` is true, the child is restarted immediately instead of
        being reloaded.
        """
        now = asyncio.get_running_loop().time
        self._events.put_nowait(
            lambda: self.core.changed(now(), random.random(), force=force)
        )

    async def wait_settled(self) -> None:
        """Wait until the child has been notified of all earlier changes, or has exited.

        The child counts as notified when it is running and no reload or restart is
        pending.
        """
        while not self.done.done() and not self.is_settled:
            self._progress.clear()
            await self._progress.wait()

    @property
    def is_settled(self) -> bool:
        """Whether the child is running, and no reload or restart is pending."""
        return (
            self.pid > 0
            and self._events.empty()
            and self.core.is_settled
            and not self._reloads.is_set()
            and not self._is_reloading
        )

    def send(self, number: int) -> None:
        """Forward a signal to the child."""
        now = asyncio.get_running_loop().time
        self._events.put_nowait(lambda: self.core.forward_signal(number, now()))

    def drained(self) -> None:
        """Continue to stop the child, because its drain period is over."""
        now = asyncio.get_running_loop().time
        self._events.put_nowait(lambda: self.core.drained(now()))

    def end_trial(self) -> None:
        """Treat an exit of the child as usual again."""
        self._do(self.core.end_trial(asyncio.get_running_loop().time()))
        self._events.put_nowait(list)  # The deadline might have changed.

    async def stop(self, status: int) -> int:
        """Stop the child within its kill timeout and return the tool's exit status."""
        if self._task is None:
            return status
        now = asyncio.get_running_loop().time
        self._events.put_nowait(lambda: self.core.quit(now(), status))
        return await asyncio.shield(self.done)

    async def aclose(self) -> None:
        """Cancel supervision and kill the child if it is still running."""
        await cancel(self._task)
        await cancel(self._reloader)
        if self._running is not None:
            await self._running.stop(grace=0.0)

    async def _drive(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while not self.done.done():
                deadline = self.core.deadline
                delay = None if deadline is None else max(deadline - loop.time(), 0)
                actions: list[Action] = []
                try:
                    async with asyncio.timeout(delay):
                        event = await self._events.get()
                except TimeoutError:
                    pass
                else:
                    actions = event()
                self._do(actions)
                self._do(self.core.tick(loop.time()))
                self._progress.set()
        except StartError as error:
            log.error("child %s: %s", self.plan.command, error)
            self._leave(FAILED)
        finally:
            self._progress.set()

    def _tell(self) -> None:
        self._reloads.set()

    def _leave(self, status: int) -> None:
        if not self.done.done():
            self.done.set_result(status)

    async def _reload(self, command: Command) -> None:
        """Run the child's reload command each time that a reload is requested.

        All requests that arrive while the command is running are combined into one
        additional run.
        """
        while True:
            await self._reloads.wait()
            self._is_reloading = True
            self._reloads.clear()
            environment = {**self._consul, "CHILD_PID": str(self.pid)}
            try:
                await run_command(command, environment)
            except CommandError as error:
                log.error("reload command %s", error)
            else:
                log.info("ran %s", command)
            finally:
                self._is_reloading = False
                self._progress.set()

    def _spawn(self) -> int:
        child = self._running = Running(
            self._argv(),
            env=self._environment,
            pristine=True,
            group=self._group,
            stdin=None,
        )
        log.info("started the child %s, process %d", self.plan.command, child.pid)
        waiter = asyncio.create_task(self._wait(child))
        self._waiters.add(waiter)
        waiter.add_done_callback(self._waiters.discard)
        return child.pid

    async def _wait(self, child: Running) -> None:
        status = await child.finish(within=self.plan.command.timeout_s or None)
        if status is None:
            log.error(
                "the child exceeded its timeout of %gs; stopping it",
                self.plan.command.timeout_s,
            )
            late = asyncio.get_running_loop().time()
            self._events.put_nowait(lambda: self.core.quit(late, FAILED))
            status = await child.wait()
        await child.close()
        status = self._meaning(status)
        self._running = None
        self._ended, self.pid = child.pid, 0
        self.on_running(False)
        self.exit_signal, self.has_failed = max(-status, 0), status != 0
        log.info("the child exited with status %d", status)
        now = asyncio.get_running_loop().time()
        self._events.put_nowait(lambda: self.core.exited(status, now))
