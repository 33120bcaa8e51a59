"""Write one host's results into the shared record."""

from __future__ import annotations

import math
from typing import TypeVar

from msgspec.structs import replace

from pyconsul_toolkit.rollout.shared.ledger import Shared
from pyconsul_toolkit.rollout.shared.records import Slot

from .members import BOOT_S, with_progress, with_stopped
from .recheck import failed_among
from .turn import tag_of_change
from .workload import Workload

T = TypeVar("T")

STOPS = 2
"""Hosts that must be stopped while unhealthy before a released change fails."""


def with_results(
    shared: Shared, own: Workload[T], session: str, holding: set[str]
) -> Shared:
    """Return the record with the host's results, and without its unused slots.

    ``holding`` are the sessions with which the host might hold a slot.
    """
    turn, finished = own.turn, own.finished
    if own.failure is not None:
        number, failure = own.failure
        trial, changed = shared.ledger.trial, failure.changed
        is_ended = trial is None or trial.id != number or trial.is_over
        is_known = is_ended and shared.failure_of(changed, changed, failure.version)
        if not (is_known or shared.is_forced(changed)):
            shared = shared.failed(failure)
        if turn and turn.kind == "rollback" and session:
            # An unhealthy host does not wait for a slot, but the others wait for it.
            turn.hold(turn.session or session)
            if turn.session == session and session not in shared.state.holders:
                slot = Slot(shared.index, 0, own.rules.reserved_s)
                shared = shared.with_state(shared.state.with_slot(session, slot))
                holding.add(session)
    trial = shared.ledger.trial
    if trial is not None and own.key in trial.members:
        has_finished = finished is not None
        shared = with_progress(
            shared, own.key, session, turn, has_finished=has_finished
        )
    elif own.needed:
        shared = shared.with_ledger(repair=(own.needed, shared.index))
    elif finished and finished.is_early and finished.session in shared.state.slots:
        if not (finished.rechecks or failed_among(shared, finished.changed)):
            tag = tag_of_change(finished.changed)
            shared = shared.with_ledger(repair=(tag, shared.index))
    elif finished is not None and finished.session in shared.state.slots:
        shared = shared.with_state(replace(shared.state, done=shared.state.done + 1))
    is_healthy = turn and turn.has_passed and turn.deadline == -math.inf
    # A lone canary keeps its slot, which holds older hosts back.
    if turn and is_healthy and turn.trial and trial and trial.limit > 1:
        turn.hold("")
    slot = shared.state.slots.get(turn.session) if turn else None
    if turn and slot:
        # After a refresh, the slot belongs to the trial again.
        number = shared.state.number if is_healthy and turn.trial else 0
        kept = replace(slot, attempt=turn.attempt, number=slot.number or number)
        if kept != slot:
            shared = shared.with_state(shared.state.with_slot(turn.session, kept))
    unused = {session, *holding} - {turn.session if turn else ""}
    return shared.with_state(shared.state.without(unused))


def after_stop(
    shared: Shared, own: Workload[T], session: str, holding: set[str]
) -> Shared:
    """Return the record as the host leaves it when the tool stops."""
    shared, turn = with_results(shared, own, session, holding), own.turn
    trial = shared.ledger.trial
    if trial is not None and own.key in trial.members:
        shared = with_stopped(shared, own.key, turn)
        if shared.ledger.trial and own.key in shared.ledger.trial.members:
            return shared  # Its slot stays reserved, as if the tool had been killed.
    elif turn and turn.kind == "change" and turn.failing_s >= BOOT_S and turn.can_fail:
        # A supervisor that restarts unhealthy hosts would hide every failure.
        shared = shared.with_ledger(stops=shared.ledger.stops + 1)
        if shared.ledger.stops >= STOPS:
            reason = f"{STOPS} hosts were stopped while they were unhealthy"
            shared = shared.failed(own.failure_of(turn, reason))
    return shared.with_state(shared.state.without(holding))
