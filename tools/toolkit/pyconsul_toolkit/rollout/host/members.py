"""Keep the members of a trial in line with what has happened to their hosts."""

from __future__ import annotations

from msgspec.structs import replace

from ..shared.ledger import Shared
from .turn import Turn

REPLACEMENTS = 5
"""How often a trial replaces a lone member. The change might be what ends them."""
BOOT_S = 10.0
"""A stop after a shorter time of failed probes is no evidence against a change."""


def departed(shared: Shared, key: str, *, has_returned: bool = False) -> Shared:
    """Return the record without a member that has stopped, so that it is replaced.

    A loss that the change has probably caused uses up half of the trial's budget.
    """
    trial = shared.trial
    assert trial is not None
    member, budget = trial.members[key], REPLACEMENTS + trial.limit
    has_worked = trial.step or any(each.has_passed for each in trial.members.values())
    is_retired = member.is_unmeasured and not has_returned
    stops = shared.ledger.stops + (1 if has_worked or is_retired else (budget + 1) // 2)
    shared = shared.with_ledger(stops=stops)
    if stops >= budget:
        reason = "hosts have repeatedly stopped during its trial"
        shared = shared.trial_failed(member.host, reason)
    return shared.with_member(key, None)


def with_progress[T](
    shared: Shared, key: str, session: str, turn: Turn[T] | None, *, has_finished: bool
) -> Shared:
    """Return the record with what the member ``key`` reports about itself.

    ``has_finished`` means that its turn has ended by itself, without a rollback.
    """
    trial = shared.trial
    assert trial is not None
    member = trial.members[key]
    if turn is None or (turn.kind != "rollback" and turn.trial != trial.id):
        if has_finished and not trial.is_over:
            # A host on which the change has no effect proves nothing.
            count = trial.unaffected + 1
            shared = shared.with_trial(unaffected=count).with_member(key, None)
            is_harmless = count >= trial.hosts and len(trial.members) == 1
            return shared.passed() if is_harmless else shared
        return shared.with_member(key, None)
    if trial.is_over or turn.kind == "rollback":
        return shared
    if turn.has_passed and not trial.steps:
        return shared.passed()
    if session not in ("", member.session):
        member = replace(member, session=session, is_interrupted=False)
    member = replace(member, has_passed=turn.has_passed)
    return shared if member == trial.members[key] else shared.with_member(key, member)


def with_stopped[T](shared: Shared, key: str, turn: Turn[T] | None) -> Shared:
    """Return the record after the tool of the member ``key`` has stopped."""
    trial = shared.trial
    assert trial is not None
    member = trial.members[key]
    if not (member.has_passed or trial.is_over or turn is None or turn.passed_probes):
        is_unmeasured = turn.failing_s < BOOT_S
        return shared.with_member(key, replace(member, is_unmeasured=is_unmeasured))
    if len(trial.members) > 1:  # A deploy can stop any number of them.
        return shared.with_member(key, None)
    return departed(shared.with_member(key, replace(member, has_passed=True)), key)
