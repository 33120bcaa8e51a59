"""Choose another version for a host whose own does not work, or that has none."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar

from pyconsul_client.backoff import backoff_delay
from pyconsul_client.rollout.ledger import Shared, differ
from pyconsul_client.rollout.stamps import Candidate

from ..decision import Decision, decide, still_written
from .turn import Turn
from .workload import Workload

T = TypeVar("T")

DOWN_CRASHES = 2
"""Crashes in a row after which a version does not work."""
PATIENCE_S = 10.0
"""How long a running host fails first. In an outage of a shared dependency, the canary
fails within that time, so that its earlier health attracts no other host."""
HEAD_START_S = 3.0
"""How long an unhealthy host leaves the slots to a healthy canary."""


class Recovery(Generic[T]):
    """One host's attempts to run a version early. They pass or fail no change."""

    def __init__(self, own: Workload[T]) -> None:
        self._own = own
        self._attempts: dict[int, tuple[int, float]] = {}
        """The number of attempts at each version, and when the next is due."""
        self._healthy_index = 0
        """The index of the shared keys when the host was last healthy."""

    def choose(self, now: float, shared: Shared) -> tuple[Turn[T], bool] | None:
        """Return what to try now, and whether that needs a slot."""
        own, condition, start = self._own, self._own.condition, self._own.start
        if own.turn or (start and (own.accepted or not own.rules.starts_early)):
            return None
        is_down = condition.crashes >= DOWN_CRASHES
        is_broken = is_down or bool(
            condition.is_unhealthy and now >= condition.failing_since + PATIENCE_S
        )
        if start is not None:
            failures = shared.ledger.failures
            for each, decision in self._others(shared):
                # Existing files are a version that works, although it goes out of date.
                is_worse = start.has_output and (
                    decision.failure
                    or still_written(shared, failures, each, decision.unproven, {})
                )
                if (is_broken or (start.is_due and not is_worse)) and any(
                    map(shared.ledger.knows, decision.unproven)
                ):
                    return self._turn(shared, each, decision), False
            return None
        if not condition.health:
            self._attempts, self._healthy_index = {}, shared.index
        if not is_broken or shared.state.paused or not own.is_settled:
            return None
        turns = [self._turn(shared, *each) for each in self._others(shared)]
        keys = {turn: self._key(shared, turn) for turn in turns}
        self._attempts = {k: self._attempts.get(k, (0, now)) for k in keys.values()}
        for turn in sorted(turns, key=lambda turn: self._attempts[keys[turn]][0]):
            needs_slot = not (is_down or self._works_elsewhere(shared, turn))
            if now >= self._attempts[keys[turn]][1] + HEAD_START_S * needs_slot:
                return turn, needs_slot
        return None

    def begun(self, now: float, shared: Shared, turn: Turn[T]) -> None:
        """Delay the next attempt at a version, which can itself last for a timeout."""
        key, timeout_s = self._key(shared, turn), self._own.rules.timeout_s
        count = self._attempts.get(key, (0, now))[0] + 1
        delay = backoff_delay(count, 2 * timeout_s, 5 * timeout_s)
        self._attempts[key] = count, now + delay

    def has_untried(self, shared: Shared) -> bool:
        """Return whether the host has another version that might work."""
        turns = (self._turn(shared, *each) for each in self._others(shared))
        keys = (self._key(shared, turn) for turn in turns)
        return not all(self._attempts.get(key, (0, 0.0))[0] for key in keys)

    def _others(self, shared: Shared) -> Iterator[tuple[Candidate[T], Decision]]:
        """Yield the versions that the host could run instead, in preferred order."""
        own, accepted, start = self._own, self._own.accepted, self._own.start
        inputs = start.accepted if start else accepted and accepted.inputs
        cached = start.fallback if start else None
        versions = cached, own.wanted, own.backlog.newest, own.rotated(), own.regular
        for each in dict.fromkeys(filter(None, versions)):
            decision = decide(shared, each, inputs)
            if decision.action == "keep" or (accepted and each.data == accepted.data):
                continue
            is_aborted = decision.failure and decision.failure.is_aborted
            if not (is_aborted or each.is_incomplete or own.problem_of(each)):
                yield each, decision

    def _turn(self, shared: Shared, each: Candidate[T], decision: Decision) -> Turn[T]:
        turn = self._own.change_to(shared, each, was_unhealthy=True)
        turn.has_effect = True
        if not decision.may_run or each is self._own.regular:
            turn.changed, turn.is_early, turn.is_forced = decision.unproven, True, False
        return turn

    def _key(self, shared: Shared, turn: Turn[T]) -> int:
        digests = (each.digest for each in turn.candidate.inputs.values())
        return hash((self._works_elsewhere(shared, turn), *digests))

    def _works_elsewhere(self, shared: Shared, turn: Turn[T]) -> bool:
        trial, (tag, index) = shared.ledger.trial, shared.ledger.repair
        if not turn.is_early:
            return not turn.is_forced  # It has passed its trial.
        return (tag == turn.tag and index >= self._healthy_index) or (
            trial is not None
            and not trial.is_over
            and any(m.has_passed for m in trial.members.values())
            and not differ(trial.context | trial.changed, turn.candidate.marks)
            and not trial.changed.keys().isdisjoint(turn.changed)
        )
