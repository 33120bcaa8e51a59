"""Interprets a node's health checks, and tells maintenance from failures."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from pyconsul_client.override_names import DRAIN_CHECK_PREFIX
from pyconsul_client.records import HealthCheck
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.ownership import DRAINING

RULE_PREFIX = "exec:"
"""The start of the name of each override that a run writes."""
MISSING = "a registration is missing from the catalog"


class Check(HealthCheck, frozen=True, kw_only=True):
    """A health check with the timings that its agent reports."""

    interval: str = ""
    timeout: str = ""

    @property
    def is_maintenance(self) -> bool:
        """Whether the check stands for maintenance mode or for a drain."""
        name = self.check_id
        return name == "_node_maintenance" or name.startswith(DRAIN_CHECK_PREFIX)

    @property
    def is_exec_drain(self) -> bool:
        """Whether the check exists only because of the drains of ``exec``."""
        rules = self.overrides
        return bool(rules) and all(rule.startswith(RULE_PREFIX) for rule in rules)

    @property
    def is_dead_agent(self) -> bool:
        """Whether gossip has declared the node's agent failed."""
        return self.check_id == "serfHealth" and self.status != "passing"

    @property
    def outlasts_run(self) -> bool:
        """Whether the check keeps its node out of service after any command."""
        return self.is_dead_agent or (self.is_maintenance and not self.is_exec_drain)

    @property
    def is_stopping(self) -> bool:
        """Whether a tool with a ``register`` block is about to stop the instance."""
        return self.status == "critical" and self.output == DRAINING


@dataclass(frozen=True)
class Baseline:
    """What was true of a node before its command, and therefore is no failure."""

    is_in_maintenance: bool = False
    """Whether anything other than ``exec`` had taken the node out of service."""
    warnings: frozenset[str] = frozenset()
    """The IDs of the node checks that had the status ``warning``."""
    drains: frozenset[str] = frozenset()
    """The names of the overrides of earlier runs."""
    sidecars: int = 0
    """The number of sidecars that passed, and therefore must pass again."""

    @classmethod
    def of(cls, checks: Collection[Check], *, has_service: bool) -> Baseline:
        """Record a node's checks. Without a service, a node check judges the run."""
        warnings = (c for c in checks if not c.service_id and c.status == "warning")
        return cls(
            any(c.is_maintenance and not c.is_exec_drain for c in checks),
            frozenset(c.check_id for c in warnings if has_service),
            frozenset(rule for check in checks for rule in check.overrides),
        )

    def excuses(self, check: Check) -> bool:
        """Return whether a check that does not pass was already like this."""
        if check.is_maintenance:
            # The checks are not compared, because one kind of maintenance can hide
            # another, and servers of different versions derive different checks.
            return self.is_in_maintenance
        return check.status == "warning" and check.check_id in self.warnings


def problem_of(
    checks: Iterable[Check],
    baseline: Baseline | None = None,
    drains: Iterable[str] = (),
) -> str:
    """Return why a node is not healthy apart from the named ``drains``, or ``""``."""
    baseline = baseline or Baseline()
    ignored = {rule.lower() for rule in (*drains, *baseline.drains)}
    problems: set[str] = set()
    for check in checks:
        if check.status == "passing" or baseline.excuses(check):
            continue
        if rules := check.overrides:
            others = (rule for rule in rules if rule.lower() not in ignored)
            problems.update(f"the override {rule} drains it" for rule in others)
        else:
            problems.add(f"the check {check.check_id} is {check.status}")
    return printable(", ".join(sorted(problems)))
