"""Keep the members of a trial in line with what has happened to their hosts."""

from __future__ import annotations

from collections.abc import Set
from typing import TypeVar

from msgspec.structs import replace

from pyconsul_client.rollout.ledger import Shared

from .turn import Turn

T = TypeVar("T")

_STOPPED_TWICE = "the host stopped twice during its trial"
_NOT_RETURNED = "the host stopped during its trial, and did not return"


def blamed(shared: Shared, key: str, reason: str) -> Shared:
    """Return the record in which a member has failed the trial, if it can."""
    assert shared.ledger.trial is not None
    member = shared.ledger.trial.members[key]
    if member.was_unhealthy:
        return shared.excused(key)
    return shared.trial_failed(member.host, reason)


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
        if member.is_retry or member.was_unhealthy:
            # Its claim was confirmed too late, or it has rolled back without a verdict.
            shared = blamed(shared, key, _STOPPED_TWICE)
        return shared.abandoned(key)  # ``with_results`` notes a finished rollback.
    if trial.is_over:
        return shared
    if turn.kind == "rollback":
        member = replace(member, has_passed=False)
        return shared.with_member(key, member).excused(key)
    if turn.has_passed and not trial.steps:
        return shared.passed()
    if session not in ("", member.session):
        member = replace(member, session=session, is_interrupted=False)
    member = replace(member, has_passed=turn.has_passed)
    return shared if member == trial.members[key] else shared.with_member(key, member)


def with_stopped(shared: Shared, key: str) -> Shared:
    """Return the record after the tool of the member ``key`` has stopped."""
    trial = shared.ledger.trial
    assert trial is not None
    if (member := trial.members[key]).is_retry:
        shared = blamed(shared, key, _STOPPED_TWICE)
    if trial.is_over or member.is_retry:
        return shared.abandoned(key)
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
            shared = blamed(shared, key, _STOPPED_TWICE).abandoned(key)
        elif key in overdue:
            shared = blamed(shared, key, _NOT_RETURNED).abandoned(key)
    return shared
