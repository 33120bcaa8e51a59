"""Scheduling of health checks that run at an interval.

A check waits for a random initial delay and then runs its probe, such as an HTTP
request, once per interval. Between probes, a check needs one event loop timer and no
task, so thousands of idle checks are cheap.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from random import Random
from typing import Protocol

from pyconsul.agent.checks.status import CheckState, Notify, Thresholds
from pyconsul.lib.tasks import Timer
from pyconsul_support.limits import Limit

CONCURRENT_PROBES = Limit(512, "check_probes")
"""Concurrent network checks. Additional checks wait."""
CONCURRENT_COMMANDS = Limit(64, "check_commands")
"""Concurrent check commands. Additional checks wait."""

log = logging.getLogger("agent")


class Runner(Protocol):
    """The interface of an object that runs one health check."""

    def start(self) -> None:
        """Start running the check; requires a running event loop."""
        ...

    def stop(self) -> None:
        """Stop the check; no results are reported afterwards."""
        ...


class CommandTimeoutError(Exception):
    """A check's command timed out.

    The check becomes critical immediately, regardless of ``failures_before_critical``.
    """


class Probe(ABC):
    """The base class for a health check's repeated test, such as an HTTP request."""

    timeout: float
    """The probe's timeout in seconds."""
    is_command = False
    """Whether the probe runs a subprocess."""

    @abstractmethod
    async def run(self) -> tuple[str, str]:
        """Run the probe once and return the check status and output.

        Raises ``OSError`` or ``ValueError`` with the failure message, or
        ``CommandTimeoutError``.
        """

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", f"Timed out after {self.timeout:g}s"


class ProbeLimiter:
    """Limits the number of concurrent network probes and check commands."""

    def __init__(
        self, limit: int = CONCURRENT_PROBES, commands: int = CONCURRENT_COMMANDS
    ) -> None:
        self.limit = limit
        self.command_limit = commands
        self.slots = asyncio.Semaphore(limit)
        self.commands = asyncio.Semaphore(commands)
        self.running = 0
        self.running_commands = 0


class TimedRunner:
    """Runs a check's probe every ``interval`` seconds and reports the results.

    A status change is reported only after the check's success or failure threshold is
    reached.
    """

    def __init__(
        self,
        check_id: str,
        probe: Probe,
        interval: float,
        thresholds: Thresholds,
        notify: Notify,
        gate: ProbeLimiter,
        random: Random,
    ) -> None:
        self._check_id = check_id
        self._name = f"check {check_id}"
        self._probe = probe
        self._interval = interval
        self._thresholds = thresholds
        self._notify = notify
        self._gate = gate
        self._random = random
        self._timer = Timer()
        self._task: asyncio.Task[None] | None = None
        self._stopped = False
        self._due = 0.0
        self._interrupted: asyncio.Task[None] | None = None
        self._reported = ""
        self.is_running_early = False
        """Whether the running probe is the one that ``run_early`` started."""

    def start(self) -> None:
        """Schedule the first probe after a random fraction of the interval."""
        self._schedule(self._random.random() * self._interval)

    def _schedule(self, delay_s: float) -> None:
        self._due = asyncio.get_running_loop().time() + delay_s
        self._timer.start(delay_s, self._on_due)

    @property
    def is_probing(self) -> bool:
        """Whether a probe runs, or an interrupted one has not ended yet."""
        return any(task and not task.done() for task in (self._task, self._interrupted))

    def pause(self) -> None:
        """Start no probe until ``resume``, which also repeats an interrupted one."""
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
            self._interrupted, self._task = self._task, None
            self.is_running_early = False

    def resume(self) -> None:
        """Undo ``pause``."""
        if self._task is None and not self._stopped:
            self._schedule(self._due_s())

    def _due_s(self) -> float:
        return max(self._due - asyncio.get_running_loop().time(), 0)

    def save(self, state: CheckState) -> None:
        """Add the schedule and the thresholds' counts to ``state``."""
        state.due_s, state.counts = self._due_s(), self._thresholds.counts

    def load(self, state: CheckState) -> None:
        """Continue where the check's runner in another process has stopped."""
        self._reported = state.status
        if state.counts is not None and state.due_s is not None:
            self._thresholds.counts = state.counts
            self._schedule(min(state.due_s, self._interval))

    def _on_due(self) -> None:
        if self._task is None:
            self._begin()

    def run_early(self) -> None:
        """Run the probe of a critical check now, without moving its regular runs."""
        if self._task is None and not self._stopped:
            self._begin()
            self.is_running_early = True

    def stop(self) -> None:
        """Cancel the timer and any running probe."""
        self._stopped = True
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def restart(self) -> asyncio.Task[None]:
        """Discard a running probe, and return a new one that starts now."""
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()
        self.is_running_early = False
        return self._begin()

    def _begin(self) -> asyncio.Task[None]:
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._once(), name=self._name)
        return self._task

    async def _once(self) -> None:
        gate = self._gate
        command = self._probe.is_command
        slots = gate.commands if command else gate.slots
        if slots.locked():
            if command:
                CONCURRENT_COMMANDS.reached()
            else:
                CONCURRENT_PROBES.reached()
        async with slots:
            gate.running += 1
            gate.running_commands += command
            try:
                status, output, at_once = await self.probe()
            finally:
                gate.running -= 1
                gate.running_commands -= command
        self._task = None
        if self._stopped:
            return
        was_early, self.is_running_early = self.is_running_early, False
        if was_early and status == "critical":
            # The target might be booting. Counting this failure would make the first
            # regular run wait for ``success_before_passing``.
            log.info("Check is still critical after startup: check=%s", self._check_id)
        else:
            self.report(status, output, at_once=at_once)
        # Reporting the result might have stopped this check.
        if not self._stopped and not self._timer.is_pending:
            self._schedule(0 if was_early else self._interval)

    async def probe(self) -> tuple[str, str, bool]:
        """Run the probe once, with its timeout.

        Return the status, the output, and whether to report them immediately instead of
        waiting for ``failures_before_critical``. If the probe raises an exception, the
        status is critical.
        """
        try:
            async with asyncio.timeout(self._probe.timeout):
                return (*await self._probe.run(), False)
        except TimeoutError:
            return (*self._probe.timeout_text(), False)
        except CommandTimeoutError as error:
            return "critical", str(error), True
        except (OSError, ValueError) as error:
            return "critical", str(error) or type(error).__name__, False
        except Exception as error:
            # A bug must not stop the check silently.
            log.error("check failed: check=%s", self._check_id, exc_info=error)
            return "critical", f"internal error: {type(error).__name__}", False

    def report(self, status: str, output: str, *, at_once: bool = False) -> None:
        """Report a probe result if its success or failure threshold is reached.

        With ``at_once``, the thresholds are ignored.
        """
        reported = self._thresholds.record(status)
        if at_once:
            reported = status
        if reported is None:
            return
        if reported == "critical" and self._reported != reported:
            log.warning("Check is now critical: check=%s", self._check_id)
        self._reported = reported
        self._notify(reported, output)
