"""One host's application of a change, a rollback or a refresh, and its health since.

A turn has a fixed ``Purpose``, and a ``Phase`` that follows ``TRANSITIONS``. Only its
own methods change it. ``Workload`` ends it, by accepting it or by rolling it back.
"""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import Final, Literal

from msgspec import Struct

from ..rules import Rules
from ..shared.ledger import Shared
from ..shared.records import RECHECK
from ..shared.releases import tag_of
from ..shared.stamps import Candidate, Mark, Marks

BAKE_FAILURES = 3
"""Consecutive failed probes that end a trial after the host has become healthy."""


class Purpose(Enum):
    """Why a turn began."""

    TRIAL = auto()  # Prove a change; the first healthy host releases it.
    CANARY = auto()  # Prove a change in a trial that has steps.
    UPDATE = auto()  # Apply a released change on a healthy host.
    ATTEMPT = auto()  # Try another version on an unhealthy host.
    FIRST_ATTEMPT = auto()  # The same in an outage, on a host that was never healthy.
    RECHECK = auto()  # Leave a failed change that the host runs early.
    ROLLBACK = auto()  # Leave a change that has done no harm on this host.
    FAILURE_ROLLBACK = auto()  # Leave a change that has made this host unhealthy.
    ATTEMPT_ROLLBACK = auto()  # Leave an attempt or a recheck.
    REFRESH = auto()  # Apply a credential, service membership or a reload.


_ATTEMPTS = Purpose.ATTEMPT, Purpose.FIRST_ATTEMPT, Purpose.RECHECK
_ROLLBACKS = Purpose.ROLLBACK, Purpose.FAILURE_ROLLBACK, Purpose.ATTEMPT_ROLLBACK


class Phase(Enum):
    """How far a turn is."""

    WAITING = auto()  # It is planned, and usually needs a slot.
    APPLYING = auto()  # The tool writes its output, and restarts or reloads its child.
    PROBING = auto()  # The host has yet to be healthy for its ``stable`` period.
    PASSED = auto()  # It has been, and only waits for the verdict or for a slot.
    REFRESHING = auto()  # The tool applies a refresh after the turn has passed.
    FAILED = auto()  # The tool or its child has reported an error.


class Refresh(Enum):
    """Why a host has a turn without a change, which decides what it waits for."""

    DATA = auto()  # A credential or service membership has changed.
    DRAIN = auto()  # The same, and the host leaves the rotation for it.
    RELOAD = auto()  # A reload restarts the child, which still works.
    REPAIR = auto()  # The host fails with a dead credential, so it needs no slot.


Event = Literal["begin", "applied", "stable", "error"]

# A refresh begins a turn again. It can overlap with the tool's earlier "applied".
TRANSITIONS: dict[tuple[Phase, Event], Phase] = {
    (Phase.WAITING, "begin"): Phase.APPLYING,
    (Phase.APPLYING, "begin"): Phase.APPLYING,
    (Phase.APPLYING, "applied"): Phase.PROBING,
    (Phase.APPLYING, "error"): Phase.FAILED,
    (Phase.PROBING, "begin"): Phase.APPLYING,
    (Phase.PROBING, "applied"): Phase.PROBING,
    (Phase.PROBING, "stable"): Phase.PASSED,
    (Phase.PROBING, "error"): Phase.FAILED,
    (Phase.PASSED, "begin"): Phase.REFRESHING,
    (Phase.PASSED, "applied"): Phase.PASSED,
    (Phase.PASSED, "stable"): Phase.PASSED,
    (Phase.PASSED, "error"): Phase.FAILED,
    (Phase.REFRESHING, "begin"): Phase.REFRESHING,
    (Phase.REFRESHING, "applied"): Phase.PASSED,
    (Phase.REFRESHING, "error"): Phase.FAILED,
}


def tag_of_change(changed: Marks) -> str:
    """Identify a change briefly."""
    tags = sorted(tag_of(*each) for each in changed.items())
    return tag_of("", Mark("".join(tags)))


class Turn[T](Struct, eq=False):
    """What a host is applying. Its four flags can change in any phase."""

    purpose: Final[Purpose]
    candidate: Final[Candidate[T]]
    session: str = ""
    """The session that holds the turn's slot, or ``""`` if it has none."""
    changed: dict[str, Mark] = {}
    """The stamps that fail if the change does."""
    trial: int = 0
    """The ID of the trial, or 0 if the stamps are released."""
    rechecks: Final[str] = ""
    """The tag of the failed change that a recheck leaves."""
    phase: Phase = Phase.WAITING
    has_effect: bool = False
    is_forced: bool = False
    """Whether an operator has released the change, so that probes only pace it."""
    is_early: bool = False
    """Whether an attempt's change is not released; see ``recovery.py``."""
    is_over: bool = False
    """Whether the change is no longer wanted, and the host awaits a slot."""
    deadline: float = math.inf
    healthy_since: float | None = None
    failed_probes: int = 0
    """The probes that have failed in a row."""
    passed_probes: int = 0
    """The probes that have passed in a row."""
    boot_s: float = 0.0
    """For how long the probes failed before the first one passed."""
    failing_since: float = math.inf
    failing_s: float = 0.0
    """For how long the probes have failed without a break."""
    obstacle: str = ""
    """Why the tool has not applied the candidate, if it knows."""

    @property
    def kind(self) -> Literal["change", "rollback", "refresh"]:
        """The group of the purpose. Only a change can be rolled back."""
        if self.purpose is Purpose.REFRESH:
            return "refresh"
        return "rollback" if self.purpose in _ROLLBACKS else "change"

    @property
    def was_unhealthy(self) -> bool:
        """Whether the host's earlier version did not work either."""
        return self.purpose in _ATTEMPTS or self.purpose is Purpose.ATTEMPT_ROLLBACK

    @property
    def is_applied(self) -> bool:
        """Whether the candidate is in effect, so that probes count."""
        return self.phase in (Phase.PROBING, Phase.PASSED)

    @property
    def has_passed(self) -> bool:
        """Whether the host has been healthy for its ``stable`` period."""
        return self.phase in (Phase.PASSED, Phase.REFRESHING)

    @property
    def attempt(self) -> str:
        """What the turn's slot tells the other hosts; see ``Slot.attempt``."""
        if self.purpose is Purpose.FIRST_ATTEMPT:
            # The host might have a new build, about which other attempts say nothing.
            return f"{tag_of_change(self.changed)} first"
        if self.purpose is Purpose.ATTEMPT:
            return tag_of_change(self.changed)
        return RECHECK if self.purpose is Purpose.RECHECK else ""

    @property
    def is_failing(self) -> bool:
        """Whether the last probe has failed, and the host has never been stable."""
        return self.phase is Phase.PROBING and self.failed_probes > 0

    @property
    def can_fail(self) -> bool:
        """Whether a failure of this host is evidence against the change."""
        return not (self.was_unhealthy or self.is_forced or self.is_over)

    @property
    def ignores_probes(self) -> bool:
        """Whether the turn repairs an unhealthy host, and passes in any case."""
        return self.was_unhealthy and (self.is_forced or self.kind == "rollback")

    @property
    def health(self) -> str:
        """What the host publishes; see ``HostRecord.health``."""
        if self.has_passed and self.healthy_since is None:
            return "failing" if self.failed_probes else "unknown"
        if self.has_passed:
            return ""
        if self.purpose is Purpose.FAILURE_ROLLBACK:
            return "pending" if self.passed_probes else "failing"
        return "failing" if self.was_unhealthy and not self.rechecks else "pending"

    @property
    def timeout_at(self) -> float:
        """When the turn fails unless the host becomes healthy."""
        is_waiting = self.healthy_since is None and self.phase is not Phase.PASSED
        return self.deadline if is_waiting else math.inf

    def rollback(self, *, is_failure: bool) -> Purpose:
        """Return the purpose of the turn that undoes this one."""
        if self.was_unhealthy:
            return Purpose.ATTEMPT_ROLLBACK
        return Purpose.FAILURE_ROLLBACK if is_failure else Purpose.ROLLBACK

    # The events of the phase

    def begin(self, now: float, rules: Rules, *, has_effect: bool = False) -> None:
        """Start the turn, or start it again together with a refresh."""
        was_healthy = self.has_passed or self.healthy_since is not None
        if was_healthy or self.phase is Phase.WAITING:
            self.deadline = now + rules.timeout_s
        self.phase, self.healthy_since = TRANSITIONS[self.phase, "begin"], None
        self.has_effect |= has_effect

    def applied(self, *, has_effect: bool) -> None:
        """Report that the candidate is in effect."""
        self.phase = TRANSITIONS[self.phase, "applied"]
        self.has_effect |= has_effect

    def failed(self) -> None:
        """Report an error of the tool or its child."""
        self.phase = TRANSITIONS[self.phase, "error"]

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
            self.healthy_since, self.passed_probes = None, 0
            self.failed_probes += 1
            self.failing_since = min(self.failing_since, now)
            self.failing_s = now - self.failing_since
            is_late = self.has_passed and self.deadline < now
            return is_late and self.failed_probes >= BAKE_FAILURES
        else:
            self.failed_probes, self.passed_probes = 0, self.passed_probes + 1
            self.boot_s = self.boot_s or self.failing_s
            self.failing_since, self.failing_s = math.inf, 0.0
            if self.healthy_since is None:
                self.healthy_since = now
            if now - self.healthy_since >= rules.stable_s:
                self.phase, self.deadline = TRANSITIONS[self.phase, "stable"], -math.inf
        return False

    # What the tool, other hosts and operators decide

    def hold(self, session: str) -> None:
        """Record the session of the turn's slot; ``""`` gives the slot up."""
        self.session = session

    def obstruct(self, reason: str) -> None:
        """Record why the tool cannot apply the candidate yet, or ``""``."""
        self.obstacle = reason

    def follow(self, shared: Shared) -> None:
        """Leave the trial if it has passed."""
        if self.trial == shared.ledger.passed:
            self.trial = 0

    def release(self, shared: Shared) -> None:
        """Note whether an operator, and not a trial, has released the change."""
        self.is_forced = shared.is_forced(self.changed)

    def continue_early(self) -> None:
        """Continue an attempt whose change is not released."""
        marks, self.is_early = self.candidate.marks, True
        # A secret without a version can get its number during the attempt.
        self.changed |= {name: m for name, m in marks.items() if name in self.changed}

    def call_off(self) -> None:
        """Keep the change only until the host has a slot for its next turn."""
        self.is_over = True
