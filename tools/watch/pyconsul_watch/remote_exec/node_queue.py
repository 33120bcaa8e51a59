"""Orders the nodes that wait for the command, as hosts come and go. It has no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum, auto

from .guard import Guard
from .plan import Plan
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

    def __init__(self, plan: Plan, selection: Selection, report: Report) -> None:
        self._plan = plan
        self._selection = selection
        self._report = report
        self._own_node = ""
        self._listed: set[str] = set()
        """The nodes that were selected at the start."""
        self._admitted: set[str] = set()
        """The nodes that get the command if they are in the cluster."""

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
        present = sum(one.state is not State.LEFT for one in results)
        return self._plan.batch_size(min(present, len(self._listed)))

    def update(self, survey: Survey) -> None:
        """Add the nodes that have registered, and mark those that have left."""
        selection, report = self._selection, self._report
        for node in sorted(selection.targets):
            result = report.results.get(node) or self._add(node)
            if result.might_have_run:
                continue
            rules = selection.earlier_drains.get(node, ())
            result.earlier_overrides = [one for one in rules if one != result.override]
            if node in survey.left and result.state is not State.LEFT:
                result.state = State.LEFT
                report.note(f"==> {node}: left the cluster")
            elif node not in survey.left and result.state is State.LEFT:
                result.state = State.SKIPPED
                report.note(f"==> {node}: returned to the cluster")

    def waiting(self, survey: Survey) -> list[str]:
        """Return the nodes that are still to get the command, in their order."""
        results, serving = self._report.results, Guard(survey).pools.serving()

        def order(node: str) -> tuple[bool, _Rank, str]:
            # The command can stop the agent that the run calls.
            return node == self._own_node, self._rank(node, survey, serving), node

        nodes = (n for n in self._admitted if results[n].state is State.SKIPPED)
        return sorted(nodes, key=order)

    def number(self, nodes: Sequence[str], first: int) -> None:
        """Assign the nodes to consecutive batches."""
        size = self.batch_size
        for at, node in enumerate(nodes):
            self._report.results[node].batch = first + at // size

    def _add(self, node: str) -> NodeResult:
        result = self._report.results[node] = NodeResult(node, 0)
        # An autoscaler that replaces every drained host would keep the run going.
        if len(self._admitted) < 2 * len(self._listed):
            self._admitted.add(node)
            self._report.note(f"==> {node}: registered during the run")
        else:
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
