"""Keep the members of a trial in line with what has happened to their hosts."""

from __future__ import annotations

from collections.abc import Set
from typing import TypeVar

from msgspec.structs import replace

from pyconsul_client.rollout.ledger import Shared

from .turn import Turn

T = TypeVar("T")

REPLACEMENTS = 5
"""How often a trial replaces a member. The change might be what ends them."""
BOOT_S = 10.0
"""A stop after a shorter time of failed probes is no evidence against a change."""
_STOPPED_TWICE = "the host stopped twice during its trial"
_NOT_RETURNED = "the host stopped during its trial, and did not return"


def departed(shared: Shared, key: str, reason: str) -> Shared:
    """Return the record without a member; ``reason`` is for an unproven one."""
    trial = shared.ledger.trial
    assert trial is not None
    member = trial.members[key]
    if is_lost := member.has_passed or member.is_unmeasured:
        shared = shared.with_trial(lost=trial.lost + 1)
        reason = f"{trial.lost + 1} hosts have stopped during its trial"
    is_replaced = is_lost and trial.lost < REPLACEMENTS + trial.limit - 1
    if not (is_replaced or member.was_unhealthy):
        shared = shared.trial_failed(member.host, reason)
    return shared.abandoned(key)


def with_progress(
    shared: Shared, key: str, session: str, turn: Turn[T] | None, *, has_finished: bool
) -> Shared:
    """Return the record with what the member ``key`` reports about itself.

    ``has_finished`` means that its turn has ended by itself, without a rollback.
    """
    trial = shared.ledger.trial
    assert trial is not None
    member = trial.members[key]
    if turn is None or (turn.kind != "rollback" and turn.trial != trial.id):
        if has_finished and not trial.is_over:
            # A host on which the change has no effect proves nothing.
            count = trial.unaffected + 1
            shared = shared.with_trial(unaffected=count).with_member(key, None)
            is_harmless = count >= trial.hosts and len(trial.members) == 1
            return shared.passed() if is_harmless else shared
        if member.is_retry:  # Its claim was confirmed too late.
            return departed(shared, key, _STOPPED_TWICE)
        return shared.abandoned(key)  # ``with_results`` notes a finished rollback.
    if trial.is_over or turn.kind == "rollback":
        return shared
    if turn.has_passed and not trial.steps:
        return shared.passed()
    if session not in ("", member.session):
        member = replace(member, session=session, is_interrupted=False)
    member = replace(member, has_passed=turn.has_passed)
    return shared if member == trial.members[key] else shared.with_member(key, member)


def with_stopped(shared: Shared, key: str, turn: Turn[T] | None) -> Shared:
    """Return the record after the tool of the member ``key`` has stopped."""
    trial = shared.ledger.trial
    assert trial is not None
    member = trial.members[key]
    member = replace(
        member,
        has_passed=member.has_passed or bool(turn and turn.was_healthy),
        is_unmeasured=not (member.is_retry or (turn and turn.failing_s >= BOOT_S)),
    )
    if member.has_passed and len(trial.members) > 1:
        return shared.abandoned(key)  # A deploy can stop any number of them.
    if trial.is_over or member.is_retry or member.has_passed:
        return departed(shared.with_member(key, member), key, _STOPPED_TWICE)
    return shared.with_member(key, replace(member, is_interrupted=True))


def without_dead(
    shared: Shared, live: Set[str] | None, overdue: Set[object], restarted: Set[str]
) -> Shared:
    """Return the record with the interruptions that another host can see.

    ``overdue`` are the members that have been interrupted for too long, and
    ``restarted`` are those whose host is the caller.
    """
    if (trial := shared.ledger.trial) is None:
        return shared
    for key, member in trial.members.items():
        if not member.is_interrupted:
            if live is not None and member.session not in live:
                shared = shared.with_member(key, replace(member, is_interrupted=True))
        elif key in restarted and (member.is_retry or trial.is_over):
            shared = departed(shared, key, _STOPPED_TWICE)
        elif key in overdue:
            shared = departed(shared, key, _NOT_RETURNED)
    return shared
