"""Checks the finished nodes again, because a release might fail only under traffic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from pyconsul_client.caller import Read

from .checks import MISSING, problem_of
from .job import with_reconnect
from .report import NodeResult, Report, State
from .selection import Selection, Survey

_BLOCK_S = 1.0
_PAUSE_S = 0.25
"""Seconds between reads, each of which can return the whole service."""


class FinishedNodes:
    """Changes a node from ``ok`` to ``unhealthy``. Its methods raise ClientError."""

    def __init__(self, selection: Selection, report: Report) -> None:
        self._selection = selection
        self._report = report
        self._index = 0

    async def check(self, wait_s: float = 0.0) -> Survey:
        """Judge the nodes after a change or ``wait_s``, and return what was read."""
        how = Read(consistent=True)
        if wait_s:
            how = Read(consistent=True, index=self._index, wait=wait_s)
        found = await with_reconnect(partial(self._selection.survey, how))
        self._index = found.index
        for result in self._report.results.values():
            if result.state is State.OK and (why := self._problem(result, found.value)):
                result.state = State.UNHEALTHY
                result.reason = f"it passed at first, but then {why}"
                self._report.note(f"==> {result.node}: {result.reason}")
        return found.value

    async def observe(
        self, seconds: float, must_stop: Callable[[], bool] = bool
    ) -> Survey:
        """Check continuously for ``seconds``, and return the last survey."""
        now = asyncio.get_running_loop().time
        end = now() + seconds
        while (left := end - now()) > 0 and not must_stop():
            self._report.progress(left)
            if left > 2 * _PAUSE_S:
                await self.check(min(left - _PAUSE_S, _BLOCK_S))
            await asyncio.sleep(min(end - now(), _PAUSE_S))
        return await self.check()

    def _problem(self, result: NodeResult, survey: Survey) -> str:
        target = survey.targets.get(result.node)
        checks = target.checks if target else survey.absent.get(result.node)
        if not checks:
            return ""  # The node has left the cluster.
        # Someone is working on a node or instance that is in maintenance mode.
        held = {check.service_id for check in checks if check.is_maintenance}
        instances = {check.service_id for check in checks} - {""}
        if "" in held or (held and held >= instances):
            return ""
        expected = self._selection.targets[result.node].instances
        if target is None or target.instances < expected:
            return MISSING
        others = (check for check in checks if check.service_id not in held)
        return problem_of(others, result.baseline)
