"""Advance a trial through its steps. Its first member does that, on its own clock."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ..rules import Rules
from ..shared.ledger import Shared, Trial
from ..shared.records import HostRecord

BASELINE_S = 5.0
"""How long a result of the fleet-wide probe can be the baseline of a new trial."""
CENSUS_S = 1.0
"""Seconds between two reads of the hosts' records while a step cannot end."""


class Steps:
    """Decides when the current step has baked."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._baking: object = None
        self._baked_at = math.inf
        self._probed_at = -math.inf
        self._is_probe_passing: bool | None = True
        self.baseline_until, self.was_failing = -math.inf, False
        """The probe's last result outside a trial, which can excuse a later failure."""
        self.due_at = math.inf
        """When ``advanced`` must be called next."""
        self.needs_records = False
        """Whether ``advanced`` can end the step only with the hosts' records."""

    def stop(self) -> None:
        """Report that the host leads no trial, or that the bake time starts again."""
        self._baking, self.due_at, self.needs_records = None, math.inf, False

    def probed(self, started_at: float, is_passing: bool | None) -> None:
        """Report the fleet-wide probe's result; ``None`` if it was not evaluated."""
        self._probed_at, self._is_probe_passing = started_at, is_passing

    def advanced(
        self,
        now: float,
        shared: Shared,
        records: Mapping[str, HostRecord] | None,
        *,
        is_healthy: bool,
    ) -> Shared:
        """Return ``shared`` with the next step, the release, or what it awaits."""
        trial, rules = shared.trial, self._rules
        assert trial is not None
        if not self._has_baked(now, trial, is_paused=shared.state.paused):
            return shared
        if rules.needs_promotion and trial.step == 0 and not trial.is_promoted:
            return shared.with_trial(awaits="promotion")
        has_probe = rules.has_probe and not trial.skips_probe
        if has_probe and not self._is_probe_passing:
            return shared.with_trial(awaits="probe")
        is_measured = not has_probe or self._probed_at >= self._baked_at
        if not (is_measured and is_healthy) or now < self.due_at:
            return shared
        self.needs_records = records is None
        if records is None:
            return shared
        if not _is_complete(trial, records):
            self.due_at = now + CENSUS_S
            return shared
        if (step := trial.step + 1) >= trial.steps:
            return shared.passed()
        limit = max(rules.step(step).hosts(trial.hosts), trial.limit)
        return shared.with_trial(step=step, limit=limit, awaits="")

    def _has_baked(self, now: float, trial: Trial, *, is_paused: bool) -> bool:
        """Run the bake time, which a pause or a new member starts again."""
        if is_paused or not all(each.has_passed for each in trial.members.values()):
            self.stop()
            return False
        if (baking := (trial.id, trial.step, [*trial.members])) != self._baking:
            self._baking = baking
            self._baked_at = self.due_at = now + self._rules.step(trial.step).bake_s
        self.needs_records = False
        return now >= self._baked_at


def _is_complete(trial: Trial, records: Mapping[str, HostRecord]) -> bool:
    """Return whether a step's members are healthy, and no other host will join it."""
    own = [records.get(member.session) for member in trial.members.values()]
    # A step is not full if the other hosts read other keys.
    is_filling = len(own) < trial.limit and any(
        _can_join(record, trial) for record in records.values()
    )
    return not is_filling and all(record and not record.health for record in own)


def _can_join(record: HostRecord, trial: Trial) -> bool:
    """Return whether a host waits for the change, or is still to read it."""
    if record.status != "current":
        return record.status == "waiting" and record.waits_for != "trial"
    return any(
        (own := record.sources.get(name))
        and own.stamp != mark.stamp
        and own.index < mark.index
        for name, mark in trial.changed.items()
    )
