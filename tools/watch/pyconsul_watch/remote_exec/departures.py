"""What a departure means for a node's result and for the run. It has no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

from .plan import Plan
from .presence import Presence
from .report import NodeResult, Report, State
from .survey import Survey


class Departures:
    """Excuses the nodes that are gone, and notices if a release kills its hosts."""

    def __init__(self, plan: Plan, report: Report) -> None:
        self._plan = plan
        self._report = report
        self._batches: list[list[NodeResult]] = []
        """The nodes of each batch that might have run the command."""

    def record(self, result: NodeResult, survey: Survey) -> None:
        """Bring a node's presence and excuse in line with the catalog."""
        before, node = result.excuse, result.node
        result.presence, result.excuse = survey.presence(node), None
        if node in survey.gone and self._plan.skips_departed:
            result.excuse = State.DEPARTED
        elif node in survey.gone and not result.might_have_run:
            result.excuse = State.LEFT
        if result.excuse and not before:
            self._report.note(f"==> {node}: {result.presence.value}")
        elif before and not result.excuse:
            self._report.note(f"==> {node}: returned to the cluster")
            if result.state is State.SILENT:
                result.state = State.SKIPPED

    def is_replaced(self, result: NodeResult, survey: Survey) -> bool:
        """Return whether a new host has taken the name of one that got the command."""
        is_settled = result.state is State.OK or self._plan.skips_departed
        is_other = survey.has_other_host(result.node, result.node_id)
        return result.might_have_run and is_settled and is_other

    def retire(self, result: NodeResult) -> None:
        """Record that a replaced host has departed, even if no survey showed that."""
        result.presence, result.excuse = Presence.LEFT, State.DEPARTED

    def add_batch(self, batch: Iterable[NodeResult]) -> None:
        """Remember a batch, unless none of its nodes got the command."""
        if started := [one for one in batch if one.might_have_run]:
            self._batches.append(started)

    def suspected_victims(self) -> list[str]:
        """Return the departed nodes of two batches in a row without a passing node."""
        for first, second in pairwise(self._batches):
            both = first + second
            departed = [one.node for one in both if one.excuse]
            is_lost = departed and not any(map(self._passes, both))
            if is_lost and not self._is_one_scale_in(first, second):
                return departed
        return []

    def _passes(self, result: NodeResult) -> bool:
        state = result.outcome if self._plan.skips_departed else result.state
        return state is State.OK

    def _is_one_scale_in(
        self, first: list[NodeResult], second: list[NodeResult]
    ) -> bool:
        """Return whether two batches went down together, and left the cluster.

        If the first had passed, their commands were more than ``-healthy-for`` apart.
        So are the deaths of hosts that a release kills after any fixed delay.
        """
        times: list[float] = []
        for one in first + second:
            if one.presence is not Presence.LEFT or one.down_since is None:
                return False
            times.append(one.down_since)
        is_together = max(times) - min(times) <= (self._plan.healthy_for or 0.0)
        return is_together and all(one.has_passed for one in first)
