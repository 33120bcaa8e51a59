"""Write one host's results into the shared record."""

from __future__ import annotations

import math

from msgspec.structs import replace

from ..shared.ledger import Failure, Shared
from ..shared.records import Slot
from .members import BOOT_S, with_progress, with_stopped
from .recheck import failed_among
from .turn import Turn, tag_of_change
from .workload import Workload

STOPS = 2
"""Hosts that must be stopped while unhealthy before a released change fails."""


def with_results[T](
    shared: Shared, own: Workload[T], session: str, holding: set[str]
) -> Shared:
    """Return the record with the host's results, and without its unused slots.

    ``holding`` are the sessions with which the host might hold a slot.
    """
    turn = own.turn
    if own.failure is not None:
        shared = _with_failure(shared, *own.failure)
        if turn and turn.kind == "rollback" and session:
            # An unhealthy host does not wait for a slot, but the others wait for it.
            turn.hold(turn.session or session)
            if turn.session == session and session not in shared.state.holders:
                slot = Slot(shared.index, 0, own.rules.reserved_s)
                shared = shared.with_state(shared.state.with_slot(session, slot))
                holding.add(session)
    trial, shared = shared.trial, _with_outcome(shared, own, session)
    if turn is None:
        return shared.without_slots(session, *holding)
    shared = _with_slot(shared, turn, is_alone=trial is None or trial.limit <= 1)
    return shared.without_slots(*{session, *holding} - {turn.session})


def _with_failure(shared: Shared, trial_id: int, failure: Failure) -> Shared:
    trial, changed = shared.trial, failure.changed
    is_ended = trial is None or trial.id != trial_id or trial.is_over
    is_known = is_ended and shared.failure_of(changed, changed, failure.version)
    return shared if is_known or shared.is_forced(changed) else shared.failed(failure)


def _with_outcome[T](shared: Shared, own: Workload[T], session: str) -> Shared:
    """Return the record with a member's progress, or with a turn that has ended."""
    done = own.finished
    if shared.trial and own.key in shared.trial.members:
        return with_progress(
            shared, own.key, session, own.turn, has_finished=bool(done)
        )
    if own.needed:
        return shared.with_ledger(repair=(own.needed, shared.index))
    if done is None or done.session not in shared.state.slots:
        return shared
    if not done.is_early:
        return shared.with_state(replace(shared.state, done=shared.state.done + 1))
    if done.rechecks or failed_among(shared, done.changed):
        return shared
    return shared.with_ledger(repair=(tag_of_change(done.changed), shared.index))


def _with_slot[T](shared: Shared, turn: Turn[T], *, is_alone: bool) -> Shared:
    """Give up the slot of a healthy member, or else keep its description current."""
    is_healthy_member = turn.trial and turn.has_passed and turn.deadline == -math.inf
    # A lone canary keeps its slot, which holds older hosts back.
    if is_healthy_member and not is_alone:
        turn.hold("")
    if (slot := shared.state.slots.get(turn.session)) is None:
        return shared
    # After a refresh, the slot belongs to the trial again.
    number = shared.state.number if is_healthy_member else 0
    kept = replace(slot, attempt=turn.attempt, number=slot.number or number)
    if kept == slot:
        return shared
    return shared.with_state(shared.state.with_slot(turn.session, kept))


def after_stop[T](
    shared: Shared, own: Workload[T], session: str, holding: set[str]
) -> Shared:
    """Return the record as the host leaves it when the tool stops."""
    shared, turn = with_results(shared, own, session, holding), own.turn
    if shared.trial and own.key in shared.trial.members:
        shared = with_stopped(shared, own.key, turn)
        if shared.trial and own.key in shared.trial.members:
            return shared  # Its slot stays reserved, as if the tool had been killed.
    elif turn and turn.kind == "change" and turn.failing_s >= BOOT_S and turn.can_fail:
        # A supervisor that restarts unhealthy hosts would hide every failure.
        shared = shared.with_ledger(stops=shared.ledger.stops + 1)
        if shared.ledger.stops >= STOPS:
            reason = f"{STOPS} hosts were stopped while they were unhealthy"
            shared = shared.failed(own.failure_of(turn, reason))
    return shared.without_slots(*holding)
