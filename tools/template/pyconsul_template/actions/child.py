"""The supervised child of exec mode.

It starts once everything is rendered and is told of each later change by its
reload signal, or by a restart. Signals that are not ours go on to it. What is
done to it is the client library's ``Supervised``; this drives it with asyncio.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
from collections.abc import Callable, Mapping

from pyconsul_client.process import Child as Running
from pyconsul_client.process import StartError
from pyconsul_client.tool.supervised_child import Program, Supervised
from pyconsul_client.tool.supervisor_rules import Action, ChildRules
from pyconsul_template.actions.processes import run_command
from pyconsul_template.errors import CommandError
from pyconsul_template.settings.plans import RELOAD, RESTART, ChildPlan, Command, Filter

log = logging.getLogger("pyconsul_template")

START_FAILED = 14
TIMED_OUT = 14


class Child(Supervised):
    """One child; ``done`` gets our exit status when it is over."""

    def __init__(self, plan: ChildPlan, consul: Mapping[str, str]) -> None:
        """``consul`` is the environment that tells the child of the agent."""
        self.plan = plan
        self.done: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        rules = ChildRules(
            plan.kill_signal,
            plan.kill_timeout_s,
            plan.splay_s,
            plan.reload_signal,
            plan.restart,
            runs_command=plan.reload_command is not None,
        )
        argv = list(plan.command.argv)
        program = Program(argv, shell=argv[:2] == ["/bin/sh", "-c"])
        super().__init__(program, rules, log.info)
        self._consul = consul
        self._configured = child_environment(plan, os.environ, consul)
        self._environment = self._configured
        self._variables: dict[str, str] = {}
        self._events: asyncio.Queue[Callable[[], list[Action]]] = asyncio.Queue()
        self._running: Running | None = None
        self.ended_by = 0
        """The signal that ended it last, 0 when it ended by itself."""
        self._task: asyncio.Task[None] | None = None
        self._waiters: set[asyncio.Task[None]] = set()
        self._reloads = asyncio.Event()
        self._reloader: asyncio.Task[None] | None = None
        self._is_reloading = False
        self._moved = asyncio.Event()
        """Set by whatever was done to the child."""

    @property
    def is_started(self) -> bool:
        """Whether ``start`` was called."""
        return self._task is not None

    @property
    def restarts(self) -> int:
        """How often the child was started again."""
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

    def take(self, variables: Mapping[str, str], action: str) -> str:
        """Take the variables its next start has beside the configured ones.

        Returns what is to be done to it when ``action`` was due: for others than
        it runs with, a start, as a running process's cannot be changed.
        """
        if variables == self._variables:
            return action
        self._variables = dict(variables)
        self._environment = {**self._configured, **variables}
        rules = self.core.rules
        is_told = rules.reload_signal or rules.runs_command
        return RESTART if is_told or action == RESTART else RELOAD

    def changed(self, *, force: bool = False) -> None:
        """Tell the child of a change, after the splay; ``force`` restarts at once."""
        now = asyncio.get_running_loop().time
        self._events.put_nowait(
            lambda: self.core.changed(now(), random.random(), force=force)
        )

    async def settled(self) -> None:
        """Return when the child runs and nothing is being done to it, or it is over.

        A change it was told of has reached it by then.
        """
        while not self.done.done() and not self._is_settled():
            self._moved.clear()
            await self._moved.wait()

    def _is_settled(self) -> bool:
        return (
            self.pid > 0
            and self._events.empty()
            and self.core.running
            and self.core.deadline is None
            and not self._reloads.is_set()
            and not self._is_reloading
        )

    def send(self, number: int) -> None:
        """Pass a signal on."""
        self._events.put_nowait(lambda: self.core.passed(number))

    async def stop(self, status: int) -> int:
        """End the child, however long it is allowed to take; return our status."""
        if self._task is None:
            return status
        now = asyncio.get_running_loop().time
        self._events.put_nowait(lambda: self.core.quit(now(), status))
        return await asyncio.shield(self.done)

    async def aclose(self) -> None:
        """Leave no child behind."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self._reloader is not None:
            self._reloader.cancel()
            await asyncio.gather(self._reloader, return_exceptions=True)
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
                self._moved.set()
        except StartError as error:
            log.error("child %s: %s", self.plan.command, error)
            if not self.done.done():
                self.done.set_result(START_FAILED)
        finally:
            self._moved.set()

    def _tell(self) -> None:
        self._reloads.set()

    def _leave(self, status: int) -> None:
        if not self.done.done():
            self.done.set_result(status)

    async def _reload(self, command: Command) -> None:
        """Run the command for each change; those during a run make one more."""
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
                self._moved.set()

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
        status = await child.finish(within=self.plan.timeout_s or None)
        if status is None:
            log.error("the child ran for %gs, stopping it", self.plan.timeout_s)
            late = asyncio.get_running_loop().time()
            self._events.put_nowait(lambda: self.core.quit(late, TIMED_OUT))
            status = await child.wait()
        await child.close()
        status = self._meaning(status)
        self._running = None
        self._ended, self.pid = child.pid, 0
        self.ended_by = max(-status, 0)
        log.info("the child ended with %d", status)
        now = asyncio.get_running_loop().time()
        self._events.put_nowait(lambda: self.core.exited(status, now))


def child_environment(
    plan: ChildPlan, ours: Mapping[str, str], consul: Mapping[str, str]
) -> dict[str, str]:
    """Return the child's variables: deny beats allow, custom beats both."""
    chosen = Filter(plan.pristine, plan.custom, plan.allowed, plan.denied)
    return chosen({**ours, **consul})
