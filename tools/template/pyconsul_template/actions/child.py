"""The supervised child process of exec mode.

The child starts once all templates are rendered. After each later change it gets its
reload signal or is restarted. Signals that the tool does not handle are forwarded to
it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Mapping

from pyconsul_client.process import start_failure
from pyconsul_support.platform import processes
from pyconsul_support.platform.shell import command_of
from pyconsul_support.runtime.exits import FAILED, ToolError
from pyconsul_template.actions.commands import retry_delay
from pyconsul_template.actions.processes import run_command
from pyconsul_template.errors import CommandError
from pyconsul_template.settings.plans import RELOAD, RESTART, ChildPlan
from pyconsul_toolkit.agent_link import wait_for
from pyconsul_toolkit.child_watchdog import keep_watchdog
from pyconsul_toolkit.environ import with_variables
from pyconsul_toolkit.supervised_child import ChildProcess, Program
from pyconsul_toolkit.supervisor import Supervisor
from pyconsul_toolkit.supervisor_rules import ChildRules

log = logging.getLogger("pyconsul_template")


def _rules_of(plan: ChildPlan) -> ChildRules:
    return ChildRules(
        plan.command.kill_signal,
        plan.command.kill_timeout_s,
        plan.command.splay_s,
        plan.reload_signal,
        plan.restart,
        runs_command=plan.reload_command is not None,
    )


class Child(Supervisor):
    """The child process that the template tool supervises in exec mode."""

    def __init__(self, plan: ChildPlan, environment: Mapping[str, str]) -> None:
        """Prepare the child without starting it.

        ``environment`` holds the variables to which the child's filter applies.
        """
        self.plan = self.next_plan = plan
        """The settings of the running process, and those of the next one."""
        super().__init__(self._open, _rules_of(plan), log.info, log.error)
        self.on_slow_stop = log.warning
        self._environment = environment
        self._variables: dict[str, str] = {}
        self._must_reload = asyncio.Event()

    @property
    def exit_signal(self) -> int:
        """The signal that last terminated the child, or 0 if it exited normally."""
        return max(-self.last_status, 0)

    @property
    def has_failed(self) -> bool:
        """Whether the child last exited with an error status or by a signal."""
        return self.last_status != 0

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
        can_reload = not self.core.rules.restarts_on_change
        return RESTART if can_reload or action == RESTART else RELOAD

    def replace(self, plan: ChildPlan, environment: Mapping[str, str]) -> None:
        """Give the child's next process other settings."""
        self.next_plan, self._environment = plan, environment

    def _open(self) -> ChildProcess:
        self.plan, drains = self.next_plan, self.core.rules.drains
        self.core.rules = _rules_of(self.plan)._replace(drains=drains)
        command = self.plan.command
        is_shell = command_of(command.argv) is not None
        program = Program(
            [*command.argv], is_shell, self.plan.signal_target, self.plan.has_arguments
        )
        # In a terminal's foreground, the child must stay in our process group.
        group = not processes.is_in_foreground()
        argv = program.argv_for(group=group)
        env = with_variables(command.environment(self._environment), self._variables)
        try:
            process = processes.popen(argv, env=env, group=group)
        except (OSError, ValueError) as error:
            text = f"child {command}: {start_failure(argv[0], error)}"
            raise ToolError(FAILED, text) from error
        log.info("started the child %s, process %d", command, process.pid)
        if command.timeout_s < math.inf:
            self._begin("timeout", self._time_out)
        if group and processes.LEAVES_ORPHANS:
            self._begin("watchdog", lambda: self._run_watchdog(process.pid))
        return ChildProcess(process, program, has_group=group)

    async def _run_watchdog(self, pid: int) -> None:
        """Have the child stopped if the tool is killed.

        An orphaned HAProxy would share its ports with the next one, and keep serving
        its old configuration.
        """
        await keep_watchdog(pid, self.core.rules.kill_timeout, log.warning)
        log.warning(
            "the child has no watchdog, and keeps running if the tool is killed"
        )

    async def _time_out(self) -> None:
        await asyncio.sleep(timeout_s := self.plan.command.timeout_s)
        log.error("the child exceeded its timeout of %gs; stopping it", timeout_s)
        self.quit(FAILED)

    def _run_reload_command(self) -> None:
        self.reload_error = ""
        self._must_reload.set()
        self._begin("reload", self._reload)

    async def _reload(self) -> None:
        """Run the reload command until a run after the last change has succeeded."""
        command, failures = self.plan.reload_command, 0
        while command is not None and (failures or self._must_reload.is_set()):
            self._must_reload.clear()
            if self.on_reload is not None and self.pid:
                await self.on_reload(command.text, self.pid)
            try:
                pid = {"CHILD_PID": str(self.pid)}
                await run_command(command, {**self._environment, **pid})
            except CommandError as error:
                failures += 1
                if not self._must_reload.is_set():
                    self.reload_error = "the child's reload command failed"
                delay = retry_delay(failures)
                log.error("reload command %s; retrying in %gs", error, delay)
                await wait_for(self._must_reload, delay)
            else:
                failures, self.reload_error = 0, ""
                log.info("ran %s", command)
