"""One host's application of a change, a rollback or a refresh, and its health since."""

from __future__ import annotations

import math
from typing import Generic, Literal, TypeVar

from msgspec import Struct

from pyconsul_toolkit.rollout.shared.records import RECHECK
from pyconsul_toolkit.rollout.shared.releases import tag_of
from pyconsul_toolkit.rollout.shared.stamps import Candidate, Mark, Marks

from ..rules import Rules

T = TypeVar("T")

BAKE_FAILURES = 3
"""Consecutive failed probes that end a trial after the host has become healthy."""


def tag_of_change(changed: Marks) -> str:
    """Identify a change briefly."""
    tags = sorted(tag_of(*each) for each in changed.items())
    return tag_of("", Mark("".join(tags)))


class Turn(Struct, Generic[T], eq=False):
    """What a host is applying."""

    kind: Literal["change", "rollback", "refresh"]
    candidate: Candidate[T]
    session: str = ""
    """The session that holds the turn's slot, or ``""`` if it has none."""
    changed: dict[str, Mark] = {}
    """The stamps that fail if the change does."""
    trial: int = 0
    """The ID of the trial, or 0 if the stamps are released."""
    is_canary: bool = False
    deadline: float = math.inf
    is_applied: bool = False
    has_effect: bool = False
    healthy_since: float | None = None
    failed_probes: int = 0
    has_passed: bool = False
    """Whether the host has been healthy for its ``stable`` period."""
    is_over: bool = False
    """Whether the trial has ended without a release, and the host awaits a slot."""
    was_unhealthy: bool = False
    """Whether the host was already failing before the change."""
    is_forced: bool = False
    """Whether an operator has released the change, so that probes only pace it."""
    is_early: bool = False
    """Whether the host tries the change before its turn; see ``recovery.py``."""
    rechecks: str = ""
    """The tag of the failed change that the host leaves; see ``recheck.py``."""
    is_first: bool = False
    """Whether the host has never been healthy. It might have a new build, about which
    the same attempt on an older host says nothing."""
    follows_failure: bool = False
    """Whether the turn is the rollback of a host that was not healthy."""
    boot_s: float = 0.0
    """For how long the probes failed before the first one passed."""
    failing_since: float = math.inf
    failing_s: float = 0.0
    """For how long the probes have failed without a break."""
    was_healthy: bool = False
    """Whether the last probe with a result has passed."""
    obstacle: str = ""
    """Why the tool has not applied the candidate, if it knows."""

    @property
    def tag(self) -> str:
        """Identifies the change briefly."""
        return tag_of_change(self.changed)

    @property
    def attempt(self) -> str:
        """What the turn's slot tells the other hosts; see ``Slot.attempt``."""
        if self.rechecks:
            return RECHECK
        is_attempt = self.was_unhealthy and self.kind == "change"
        return self.tag + " first" * self.is_first if is_attempt else ""

    @property
    def is_failing(self) -> bool:
        """Whether the last probe has failed, and the host has never been stable."""
        return self.is_applied and self.failed_probes > 0 and not self.has_passed

    @property
    def can_fail(self) -> bool:
        """Whether a failure of this host is evidence against the change."""
        return not (self.was_unhealthy or self.is_forced or self.is_over)

    @property
    def ignores_probes(self) -> bool:
        """Whether the turn repairs an unhealthy host, and passes in any case."""
        return self.was_unhealthy and (self.is_forced or self.kind == "rollback")

    @property
    def timeout_at(self) -> float:
        """When the turn fails unless the host becomes healthy."""
        is_waiting = self.healthy_since is None and not (
            self.has_passed and self.is_applied
        )
        return self.deadline if is_waiting else math.inf

    def begin(self, now: float, rules: Rules) -> None:
        """Start the turn, or start it again together with a refresh."""
        was_healthy = self.has_passed or self.healthy_since is not None
        if was_healthy or self.deadline == math.inf:
            self.deadline = now + rules.timeout_s
        self.is_applied, self.healthy_since = False, None

    def probed(self, now: float, is_healthy: bool | None, rules: Rules) -> bool:
        """Record the host's health; return whether it has failed while baking."""
        if self.ignores_probes:
            is_healthy = True  # Waiting for the timeout would only delay the repair.
        if is_healthy is None:
            # An unreachable agent is no reason to restart a running child.
            self.healthy_since = None
            if not self.is_forced:
                self.deadline = max(self.deadline, now + rules.timeout_s)
        elif not is_healthy:
            self.healthy_since, self.was_healthy = None, False
            self.failed_probes += 1
            self.failing_since = min(self.failing_since, now)
            self.failing_s = now - self.failing_since
            is_late = self.has_passed and self.deadline < now
            return is_late and self.failed_probes >= BAKE_FAILURES
        else:
            self.failed_probes, self.was_healthy = 0, True
            self.boot_s = self.boot_s or self.failing_s
            self.failing_since, self.failing_s = math.inf, 0.0
            if self.healthy_since is None:
                self.healthy_since = now
            if now - self.healthy_since >= rules.stable_s:
                self.has_passed, self.deadline = True, -math.inf
        return False
