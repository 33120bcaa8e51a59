"""The state of a run's nodes and of their service at one moment. It has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from .checks import MISSING, Baseline, Check, problem_of
from .presence import Presence


@dataclass
class Target:
    """A selected node's instances of ``-service-name``, and the checks that count."""

    instances: int = 0
    checks: list[Check] = field(default_factory=list[Check])
    sidecars: list[list[Check]] = field(default_factory=list[list[Check]])
    """The checks of each sidecar of those instances."""
    destination: str = ""
    """The service behind the instances, if they are sidecars themselves."""
    node_id: str = ""
    """The node's ID, which is known only with ``-service-name``."""

    def passing_sidecars(self, baseline: Baseline) -> int:
        """Count the sidecars that pass, apart from the node's earlier maintenance."""
        return sum(not problem_of(checks, baseline) for checks in self.sidecars)

    def sidecar_problem(self, baseline: Baseline, drains: Collection[str] = ()) -> str:
        """Return why fewer sidecars pass than the baseline requires, or ``""``."""
        problems = [problem_of(checks, baseline, drains) for checks in self.sidecars]
        if problems.count("") >= baseline.sidecars:
            return ""
        return ", ".join(filter(None, problems)) or MISSING


@dataclass(frozen=True)
class Instance:
    """An instance of ``-service-name``."""

    node: str
    tags: frozenset[str]
    """Its tags in lower case, and ``""``."""
    checks: list[Check]
    is_selected: bool
    sidecars: Sequence[list[Check]] = ()


@dataclass
class Survey:
    """The present state of the selected nodes, and of the rest of their service."""

    targets: dict[str, Target]
    instances: list[Instance] = field(default_factory=list[Instance])
    absent: dict[str, list[Check]] = field(default_factory=dict[str, list[Check]])
    """The node checks of each selected or drained node that lacks its instances."""
    selected_tags: frozenset[str] = frozenset()
    """The tags that a selected instance has had during the run."""
    added_tags: frozenset[str] = frozenset()
    """The tags that overrides add."""
    departed: dict[str, Presence] = field(default_factory=dict[str, Presence])
    """The selected nodes that have left the cluster or failed."""
    gone: set[str] = field(default_factory=set[str])
    """Those that have left and, with ``-skip-departed``, those that have failed."""

    def presence(self, node: str) -> Presence:
        """Return whether a selected node is in the cluster."""
        return self.departed.get(node, Presence.PRESENT)

    def node_id(self, node: str) -> str:
        """Return a node's ID, or ``""`` if that is unknown."""
        return self.targets[node].node_id if node in self.targets else ""

    def has_other_host(self, node: str, node_id: str) -> bool:
        """Return whether a node is known to have an ID other than ``node_id``."""
        return len({node_id, self.node_id(node)} - {""}) > 1

    def checks(self, node: str) -> list[Check]:
        """Return the checks that count for a node."""
        target = self.targets.get(node)
        return target.checks if target else self.absent.get(node, [])
