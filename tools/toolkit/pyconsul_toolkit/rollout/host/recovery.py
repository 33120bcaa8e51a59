"""Choose another version for a host whose own does not work, or that has none.

In an outage, slots protect nothing, so one host tries each version immediately.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_client.backoff import backoff_delay

from ..decision import Decision, decide, still_written
from ..shared.ledger import Shared, differ
from ..shared.stamps import Candidate
from .backlog import REPLACEMENTS
from .census import Census
from .condition import CONFIRM_S
from .recheck import Recheck, failed_among
from .turn import Purpose, Turn, tag_of_change
from .workload import Workload

DOWN_CRASHES = 2
"""Crashes in a row after which a version does not work."""
PATIENCE_S = 10.0
"""How long a running host fails first. In an outage of a shared dependency, the canary
fails within that time, so that its earlier health attracts no other host."""
HEAD_START_S = 3.0
"""How long an unhealthy host leaves the slots to a healthy canary."""
START_S = 5.0
"""How long a child that has just started fails before an outage makes its host act."""
EXTRA_SLOTS = 2
"""Attempts beyond the limit in an outage, because hosts try different versions."""
RECHECK_RIVALS = 30
"""Bounds the wait of a recheck for its census, because few hosts might need one."""


class Attempt[T](Struct, frozen=True):
    """A version to try, and what the host must wait for."""

    turn: Turn[T]
    needs_slot: bool = True
    is_urgent: bool = False
    """Whether the host takes a slot even if none is free."""


class _Failing[T](Struct, frozen=True):
    now: float
    shared: Shared
    turn: Turn[T]
    census: Census | None
    is_outage: bool
    is_alone: bool


class _Tried(Struct, frozen=True):
    """The number of a host's attempts at one version, and the start of the last."""

    count: int = 0
    begun_at: float = -math.inf


class Recovery[T]:
    """One host's attempts to run a version early. They pass or fail no change."""

    def __init__(self, own: Workload[T]) -> None:
        self._own = own
        self._recheck = Recheck(own)
        self._tried: dict[int, _Tried] = {}
        self._offered_at: dict[int, float] = {}
        """Since when the host could have tried each version."""
        self._healthy_index = 0
        """The index of the shared keys when the host was last healthy."""
        self._turn_seen: Turn[T] | None = None
        self._newest = own.backlog.newest
        """The newest data at the start of the present turn."""
        self._replacements = 0
        """The turns in a row that other data has ended before their timeout."""

    def choose(
        self, now: float, shared: Shared, census: Census | None
    ) -> Attempt[T] | None:
        """Return what to try now. A failing turn can also end without a successor."""
        own = self._own
        self._follow(now, shared)
        if own.start is not None:
            can_start = own.rules.starts_early and not (own.turn or own.accepted)
            return self._first(now, shared) if can_start else None
        if shared.state.paused:
            return None
        if own.turn is not None:
            return self._instead(now, shared, own.turn, census)
        if census and self._recheck.is_due(shared):
            turn = self._recheck.choose(shared, census)
            return Attempt(turn) if turn else None
        if not own.is_settled:
            return None
        urgent = self._urgent(now, shared, census) if self._is_failing(now) else None
        return urgent or self._due(now, shared)

    def census_rivals(self, now: float, shared: Shared, hosts: int) -> int | None:
        """Return how many hosts might take a census; ``None`` if this one need not."""
        own, turn = self._own, self._own.turn
        if own.start or shared.state.paused:
            return None
        if turn is not None:
            is_stuck = turn.kind == "rollback" or turn.rechecks
            if turn.is_failing and (is_stuck or self._is_outdated(turn)):
                return len(shared.state.holders)
            return hosts if turn.is_failing and _is_unseen(turn) else None
        if self._recheck.is_due(shared):
            is_taken = len(shared.state.holders) >= own.rules.slots(hosts)
            return hosts if is_taken else min(hosts, RECHECK_RIVALS)
        return hosts if self._is_failing(now) and any(self._others(shared)) else None

    def begun(
        self, now: float, shared: Shared, turn: Turn[T], census: Census | None
    ) -> None:
        """Delay the next attempt at a version, which can itself last for a timeout."""
        key = self._key(shared, turn)
        self._tried[key] = _Tried(self._tried.get(key, _Tried()).count + 1, now)
        if turn.rechecks:
            self._recheck.begun(turn, census)

    def has_untried(self, shared: Shared) -> bool:
        """Return whether the host has another version that might work."""
        turns = (self._turn(shared, *each) for each in self._others(shared))
        return any(self._key(shared, turn) not in self._tried for turn in turns)

    def _follow(self, now: float, shared: Shared) -> None:
        own, turn = self._own, self._own.turn
        self._recheck.follow(shared)
        if turn is not self._turn_seen:
            self._turn_seen, self._newest = turn, own.backlog.newest
        is_proven = turn and turn.has_passed and not turn.ignores_probes
        if is_proven or not (turn or own.condition.health):
            self._tried, self._offered_at, self._replacements = {}, {}, 0
            self._healthy_index = self._healthy_index if turn else shared.index
        if (failed := own.rolled_back) is not None:
            own.rolled_back = None
            if now >= failed.deadline:
                self._replacements = 0
            if not failed.was_unhealthy:
                # The released version gets a whole timeout before the next attempt.
                tried = _Tried(1, now - own.rules.timeout_s)
                self._tried[_key_of(failed, works=False)] = tried

    def _is_broken(self, now: float) -> bool:
        condition = self._own.condition
        is_late = condition.is_unhealthy and now >= condition.failing_since + PATIENCE_S
        return condition.crashes >= DOWN_CRASHES or bool(is_late)

    def _is_failing(self, now: float) -> bool:
        """Return whether the host is unhealthy, or still fails long after its start."""
        condition, start_s = self._own.condition, START_S + self._own.rules.check_s
        is_slow = condition.is_failing and now >= condition.failing_since + start_s
        return bool(condition.is_unhealthy or is_slow)

    def _first(self, now: float, shared: Shared) -> Attempt[T] | None:
        """Return the version with which a host starts if it has no released one."""
        start, failures = self._own.start, shared.ledger.failures
        assert start is not None
        for each, decision in self._others(shared):
            # Existing files are a version that works, although it goes out of date.
            is_worse = start.has_output and (
                decision.failure
                or still_written(shared, failures, each, decision.unproven, {})
            )
            is_due = self._is_broken(now) or (start.is_due and not is_worse)
            if is_due and any(map(shared.ledger.knows, decision.unproven)):
                return Attempt(self._turn(shared, each, decision), needs_slot=False)
        return None

    def _due(self, now: float, shared: Shared) -> Attempt[T] | None:
        """Return the best version whose backoff has passed, if the host is broken."""
        if not self._is_broken(now):
            return None
        is_down = self._own.condition.crashes >= DOWN_CRASHES
        for turn, key in self._ranked(now, shared):
            needs_slot = not (is_down or self._works_elsewhere(shared, turn))
            due_at = max(self._due_at(key, 5), self._offered_at[key])
            if now >= due_at + (HEAD_START_S if needs_slot else 0):
                return Attempt(turn, needs_slot)
        return None

    def _urgent(
        self, now: float, shared: Shared, census: Census | None
    ) -> Attempt[T] | None:
        """Return a version that no host is trying, if there is an outage."""
        own, slots = self._own, shared.state.slots.values()
        if census is None or census.healthy:
            return None
        taken = [slot.attempt for slot in slots if slot.attempt]
        if len(taken) >= own.rules.slots(census.others + 1) + EXTRA_SLOTS:
            return None
        # A child that has just started might only be slow, so one host waits for it.
        if not (own.turn or own.condition.is_unhealthy) and len(taken) >= census.others:
            return None
        # The version before an early one has already failed on this host.
        ranked = self._ranked(now, shared)
        ranked = [each for each in ranked if each[0].candidate is not own.regular]
        # Without a rollout, the host would run the newest version.
        ranked.sort(key=lambda each: each[0].candidate is not own.backlog.newest)
        for turn, key in ranked:
            if not own.condition.was_healthy:
                turn = replace(turn, purpose=Purpose.FIRST_ATTEMPT)
            is_taken = turn.attempt in taken or _is_on_trial(shared, turn, passed=False)
            if not is_taken and now >= self._due_at(key, 2):
                return Attempt(turn, is_urgent=True)
        return None

    def _instead(
        self, now: float, shared: Shared, turn: Turn[T], census: Census | None
    ) -> Attempt[T] | None:
        """End a failing turn that only delays a repair, or return its successor."""
        if not turn.is_failing or self._own.failure:
            return None
        is_outage = census is not None and not census.healthy
        is_alone = census is not None and not census.others
        failing = _Failing(now, shared, turn, census, is_outage, is_alone)
        rules = (
            self._end_recheck,
            self._end_rollback,
            self._avoid_duplicate,
            self._await_quiet,
            self._replace_turn,
        )
        result = next(filter(None, (rule(failing) for rule in rules)), None)
        return result if isinstance(result, Attempt) else None

    # The rules in docs/design/rollouts.md. A false result passes the turn to the next.

    def _end_recheck(self, failing: _Failing[T]) -> bool:
        own, turn = self._own, failing.turn
        is_overdue = turn.failing_s >= own.boot_s + CONFIRM_S
        if turn.rechecks and failing.is_outage and is_overdue:
            own.roll_back(failing.now, turn, "no host is healthy")
        return bool(turn.rechecks)

    def _end_rollback(self, failing: _Failing[T]) -> bool:
        """End a rollback in an outage, so that another version can have its slot."""
        if not (failing.turn.kind == "rollback" and failing.is_outage):
            return False
        if not failing.is_alone or self.has_untried(failing.shared):
            self._own.finish(failing.turn)
        return True

    def _avoid_duplicate(self, failing: _Failing[T]) -> Attempt[T] | None:
        if failing.is_alone or not _is_unseen(failing.turn):
            return None
        return self._urgent(failing.now, failing.shared, failing.census)

    def _await_quiet(self, _: _Failing[T]) -> bool:
        """Keep the turn, because a key that keeps changing would never let it start."""
        return self._replacements >= REPLACEMENTS or not self._own.is_settled

    def _replace_turn(self, failing: _Failing[T]) -> Attempt[T] | None:
        own, now, shared, turn = self._own, failing.now, failing.shared, failing.turn
        successor = self._repair(now, shared, turn)
        if failing.is_alone and self._is_outdated(turn):
            turn.call_off()  # The newer data gets the trial, if it needs one.
            self._replacements += 1
            return None
        is_lost = turn.was_unhealthy or (failing.is_outage and not failing.is_alone)
        if successor is None and turn.kind == "change" and is_lost:
            successor = self._newer(now, shared, turn)
        if successor is None or not (own.accepted or own.rules.starts_early):
            return None
        if own.accepted is None:
            own.roll_back(now, turn, "it was replaced")  # The host keeps running it.
        successor.hold(turn.session)
        self._replacements += 1
        return Attempt(successor, needs_slot=False)

    def _is_outdated(self, turn: Turn[T]) -> bool:
        """Return whether other data has arrived for a change of a healthy host."""
        own = self._own
        is_regular = turn.kind == "change" and not (turn.was_unhealthy or turn.is_over)
        return is_regular and bool(own.wanted.differences(turn.candidate.inputs))

    def _repair(self, now: float, shared: Shared, turn: Turn[T]) -> Turn[T] | None:
        """Return an untried version that has repaired another host."""
        if turn.is_early and self._is_repair(shared, turn):
            return None
        for each, key in self._ranked(now, shared):
            is_other = each.candidate.differences(turn.candidate.inputs)
            if is_other and key not in self._tried and self._is_repair(shared, each):
                return each
        return None

    def _newer(self, now: float, shared: Shared, turn: Turn[T]) -> Turn[T] | None:
        """Return the version with which a write has replaced that of ``turn``."""
        own, newest = self._own, self._own.backlog.newest
        if not newest.differences(self._newest.inputs):
            return None
        untried: list[Turn[T]] = []
        for each, key in self._ranked(now, shared):
            if not each.candidate.differences(turn.candidate.inputs):
                return None
            if key not in self._tried and each.candidate is not own.regular:
                untried.append(each)
        was_newest = turn.candidate is self._newest
        untried.sort(key=lambda each: (each.candidate is newest) != was_newest)
        return next(iter(untried), None)

    def _ranked(self, now: float, shared: Shared) -> list[tuple[Turn[T], int]]:
        """Return each possible attempt and its key, with the most promising first."""
        turns = [self._turn(shared, *each) for each in self._others(shared)]
        keys = {turn: self._key(shared, turn) for turn in turns}
        self._offered_at = {k: self._offered_at.get(k, now) for k in keys.values()}
        possible = {_key_of(t, works=works) for t in turns for works in (True, False)}
        self._tried = {k: each for k, each in self._tried.items() if k in possible}
        return sorted(
            keys.items(),
            key=lambda each: (
                self._tried.get(each[1], _Tried()).count,
                not self._works_elsewhere(shared, each[0]),
            ),
        )

    def _due_at(self, key: int, timeouts: int) -> float:
        """Return when a version can be tried again, after ``timeouts`` at the most."""
        timeout_s = self._own.rules.timeout_s
        if (tried := self._tried.get(key)) is None:
            return -math.inf
        delay = backoff_delay(tried.count, 2 * timeout_s, timeouts * timeout_s)
        return tried.begun_at + delay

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
        if decision.may_run and each is not self._own.regular:
            return self._own.change_to(shared, each, Purpose.ATTEMPT, has_effect=True)
        turn = Turn(Purpose.ATTEMPT, each, changed=decision.unproven, is_early=True)
        return replace(turn, has_effect=True)

    def _key(self, shared: Shared, turn: Turn[T]) -> int:
        return _key_of(turn, works=self._works_elsewhere(shared, turn))

    def _is_repair(self, shared: Shared, turn: Turn[T]) -> bool:
        """Return whether the change has made an unhealthy host healthy."""
        if failed_among(shared, turn.changed):
            return self._recheck.is_needed(shared, turn.changed)
        tag, index = shared.ledger.repair
        return tag == tag_of_change(turn.changed) and index >= self._healthy_index

    def _works_elsewhere(self, shared: Shared, turn: Turn[T]) -> bool:
        if not turn.is_early:
            return not turn.is_forced  # It has passed its trial.
        return self._is_repair(shared, turn) or _is_on_trial(shared, turn, passed=True)


def _is_on_trial[T](shared: Shared, turn: Turn[T], *, passed: bool) -> bool:
    """Return whether a canary that has or has not ``passed`` runs the same version."""
    trial = shared.trial
    return (
        trial is not None
        and not trial.is_over
        and any(member.has_passed == passed for member in trial.members.values())
        and not differ(trial.context | trial.changed, turn.candidate.marks)
        and not trial.changed.keys().isdisjoint(turn.changed)
    )


def _is_unseen[T](turn: Turn[T]) -> bool:
    """Return whether an attempt without a slot fails. All hosts might be making it."""
    return bool(turn.attempt) and not turn.session and turn.failing_s >= CONFIRM_S


def _key_of[T](turn: Turn[T], *, works: bool) -> int:
    """Identify a version. It counts as untried again once it works on another host."""
    return hash((works, *(each.digest for each in turn.candidate.inputs.values())))
