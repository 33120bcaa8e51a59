"""Ends the drain of a passing node after its command, if nothing else serves."""

from __future__ import annotations

from .drains import Drains
from .guard import Guard
from .report import NodeResult, Report, State
from .selection import Selection
from .survey import Survey


class EarlyResume:
    """Keeps the drains of a run from prolonging an outage."""

    def __init__(self, selection: Selection, drains: Drains, report: Report) -> None:
        self._selection = selection
        self._drains = drains
        self._report = report
        self._resumed: set[str] = set()

    def candidates(self) -> list[NodeResult]:
        """Return the nodes whose command has ended, unless none of them is drained."""
        ended = [one for one in self._report.results.values() if one.code is not None]
        return ended if any(one.override for one in ended) else []

    async def check(self, ended: list[NodeResult], survey: Survey) -> None:
        """Resume the candidates that a later survey needs; raises ClientError."""
        succeeded = [one for one in ended if not one.code]
        # A node whose command failed is the last resort.
        needed = self._needed(succeeded, survey) or self._needed(
            [one for one in ended if one.code], survey
        )
        for one in needed:
            self._resumed.add(one.node)
            await self._drains.resume(one)
            self._report.note(
                f"==> {one.node}: resumed early, because no other instance passes"
            )

    def _needed(self, group: list[NodeResult], survey: Survey) -> list[NodeResult]:
        passing = {
            one.node: one
            for one in group
            if one.override
            and not one.baseline.is_in_maintenance
            and not self._selection.problem(one, survey)
        }
        if not passing:
            return []
        # The first node to be resumed must not carry the traffic of the whole batch.
        unproven = self._resumed & {n.node for n in group if n.state is not State.OK}
        pools, needed = Guard(survey).pools, set[str]()
        for instance in survey.instances:
            if one := passing.get(instance.node):
                # A node with an earlier warning cannot improve on another warning.
                hosts = pools.serving if one.baseline.warnings else pools.passing
                tags = instance.tags & (survey.added_tags | {""})
                if any(hosts(tag) <= unproven for tag in tags):
                    needed.add(one.node)
        return [passing[node] for node in sorted(needed)]
