"""Orders the nodes that wait for the command, as hosts come and go. It has no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto

from .departures import Departures
from .guard import Guard
from .plan import Plan
from .presence import Presence
from .report import NodeResult, Report, State
from .selection import Selection
from .survey import Survey


class _Rank(IntEnum):
    """The order of the nodes."""

    OUT_OF_SERVICE = auto()
    SERVING = auto()
    NEW = auto()
    """It might still be starting."""
    UNAVAILABLE = auto()
    """No command returns it to service, so it must not block the others."""


class NodeQueue:
    """Keeps the report's results in line with the selection."""

    def __init__(
        self, plan: Plan, selection: Selection, report: Report, departures: Departures
    ) -> None:
        self._departures = departures
        self._plan = plan
        self._selection = selection
        self._report = report
        self._own_node = ""
        self._listed: set[str] = set()
        """The nodes that were selected at the start."""
        self._admitted: set[str] = set()
        """The nodes that get the command if they are in the cluster."""
        self._additions = 0

    def begin(self, own_node: str) -> None:
        """Queue the selected nodes. ``own_node`` has the agent that the run calls."""
        self._own_node = own_node
        self._listed = set(self._selection.targets)
        self._admitted = set(self._listed)
        for number, nodes in enumerate(self._plan.batches(self._listed, own_node), 1):
            self._report.results |= {node: NodeResult(node, number) for node in nodes}

    @property
    def batch_size(self) -> int:
        """The size of a batch. A percentage shrinks with the fleet, but never grows."""
        results = self._report.results.values()
        live = sum(one.presence is Presence.PRESENT for one in results)
        # The dead nodes need no batch of their own if all nodes run at once.
        count = len(results) if self._plan.batch == "100%" else live
        return self._plan.batch_size(min(count, len(self._listed)))

    def update(self, survey: Survey) -> None:
        """Add the nodes that have registered, and mark those that have departed."""
        selection, departures = self._selection, self._departures
        for node in sorted(selection.targets):
            result = self._report.results.get(node) or self._add(node)
            if departures.is_replaced(result, survey):
                departures.retire(result)
                result = self._add(node)
            if not result.might_have_run:
                rules = selection.earlier_drains.get(node, ())
                result.earlier_overrides = [r for r in rules if r != result.override]
                result.node_id = survey.node_id(node)
            departures.record(result, survey)

    def waiting(self, survey: Survey) -> list[str]:
        """Return the nodes that are still to get the command, in their order."""
        results, serving = self._report.results, Guard(survey).pools.serving()

        def order(node: str) -> tuple[bool, _Rank, str]:
            # The command can stop the agent that the run calls.
            return node == self._own_node, self._rank(node, survey, serving), node

        nodes = (n for n in self._admitted if results[n].outcome is State.SKIPPED)
        return sorted(nodes, key=order)

    def number(self, nodes: Sequence[str], first: int) -> None:
        """Assign the nodes to consecutive batches."""
        size = self.batch_size
        for at, node in enumerate(nodes):
            self._report.results[node].batch = first + at // size

    def _add(self, node: str) -> NodeResult:
        result = self._report.results[node] = NodeResult(node, 0)
        # An autoscaler that replaces every drained host would keep the run going.
        if self._additions < len(self._listed):
            self._additions += 1
            self._admitted.add(node)
            self._report.note(f"==> {node}: registered during the run")
        else:
            self._admitted.discard(node)
            result.reason = "too many nodes registered during the run; repeat it"
        return result

    def _rank(self, node: str, survey: Survey, serving: set[str]) -> _Rank:
        selection, is_new = self._selection, node not in self._listed
        if node in serving or self._plan.allows_outage or not survey.instances:
            return _Rank.NEW if is_new else _Rank.SERVING
        if (
            (node not in survey.targets and node not in selection.stranded)
            or node in selection.stranded_in_maintenance
            or any(one.outlasts_run or one.is_stopping for one in survey.checks(node))
        ):
            return _Rank.UNAVAILABLE
        return _Rank.NEW if is_new else _Rank.OUT_OF_SERVICE
