"""What one host runs and wants to run, and its turns between the two."""

from __future__ import annotations

from typing import Generic, TypeVar

from msgspec import Struct

from pyconsul_client.rollout.ledger import Failure, Shared, text_of
from pyconsul_client.rollout.records import PROTOCOL, HostRecord, HostStatus, WaitsFor
from pyconsul_client.rollout.stamps import Candidate, Marks, Memory

from ..decision import Decision, changes, decide_about, is_same_change
from ..messages import Accept, Action, Apply, Remember, Start, Stop
from ..rules import Rules
from .admission import Admission, released_states
from .backlog import Backlog
from .baseline import Baseline
from .pacing import Pacing
from .readiness import Readiness
from .turn import Turn

T = TypeVar("T")

DOWN_CRASHES = 2
"""Crashes in a row after which a host counts as unable to run its fallback."""
INCONCLUSIVE = 2
"""How many unhealthy hosts try a change in vain before only a healthy one can."""


class _Rollback(Struct, Generic[T], frozen=True):
    """A change that this host has rolled back."""

    candidate: Candidate[T]
    reason: str
    has_failed: bool = True
    number: int | None = None
    """The rollout in which a released change has failed on this host alone."""


class Workload(Generic[T]):
    """One host's data. Its methods append the ``actions`` for the tool."""

    def __init__(
        self,
        name: str,
        key: str,
        rules: Rules,
        wanted: Candidate[T],
        pacing: Pacing,
        memory: Memory,
    ) -> None:
        self.name = name
        self.key = key
        """The process's key among the members of a trial."""
        self.rules = rules
        self.memory = memory
        self.actions: list[Action[T]] = []
        self.backlog = Backlog(wanted)
        self.baseline = Baseline(rules)
        self.readiness = Readiness(rules)
        self.crashes = 0
        """How often in a row the fallback has crashed, or 0 while it is running."""
        self.wanted = wanted
        """The data to apply next, which is usually the newest."""
        self.is_quiet: bool = True
        self.accepted: Candidate[T] | None = None
        self.turn: Turn[T] | None = None
        self.start: Admission[T] | None = None
        self.refresh_by: float | None = None
        self.has_stopped = False
        self.failure: tuple[int, Failure] | None = None
        """A failure that the host has yet to report, with the ID of its trial."""
        self.finished: Turn[T] | None = None
        """A successful change that the host has yet to report."""
        self._pacing = pacing
        self._rollback: _Rollback[T] | None = None
        self._number = 0
        self._is_released = False
        self._chosen: object = None
        self._decided: tuple[object, Decision] | None = None

    @property
    def has_work(self) -> bool:
        """Whether the host has anything to apply or to report."""
        has_data = (
            self.backlog.newest is not self.accepted or self.refresh_by is not None
        )
        is_busy = self.turn is not None or self.start is not None
        return has_data or is_busy or self.failure is not None

    @property
    def is_down(self) -> bool:
        """Whether the fallback has crashed repeatedly, and is not running now."""
        return self.crashes >= DOWN_CRASHES

    @property
    def has_started_early(self) -> bool:
        """Whether the host has no other data than a change that it has not proven."""
        return self.accepted is not None and self.accepted.is_early

    @property
    def is_baking(self) -> bool:
        """Whether the host is a healthy member of a trial, and has freed its slot."""
        turn = self.turn
        return (
            turn is not None and turn.has_passed and not (turn.session or turn.is_over)
        )

    def is_leading(self, shared: Shared) -> bool:
        """Return whether it is healthy, and the first member of a trial with steps."""
        turn, trial = self.turn, shared.ledger.trial
        if turn is None or trial is None or turn.trial != trial.id or trial.is_over:
            return False
        is_first = next(iter(trial.members), "") == self.key
        return is_first and turn.has_passed and trial.steps > 0

    @property
    def is_settled(self) -> bool:
        """Whether the wanted data does not wait for further changes."""
        return self.is_quiet or self.wanted is not self.backlog.newest

    def choose(self, shared: Shared) -> None:
        """Update ``wanted``."""
        backlog, accepted = self.backlog, self.accepted
        given = shared.ledger, shared.release, backlog.newest, accepted, self.start
        if accepted is None or self.start is not None:
            self.wanted = backlog.newest
        elif given != self._chosen:
            self.wanted = backlog.choose(shared, accepted, self.wanted)
        self._chosen = given

    def is_forced(self, shared: Shared) -> bool:
        """Return whether an operator has released the wanted data."""
        if not shared.has_release:
            return False
        before = self.accepted.marks if self.accepted else {}
        return shared.is_forced(changes(self.wanted.marks, before))

    def missed_release(self, shared: Shared) -> Marks:
        """Return what an operator released and a write replaced before it was read."""
        if not shared.has_release or self.accepted is None or self.turn or self.start:
            return {}
        if not (marks := released_states(shared, self.decide(shared))):
            return {}
        return marks if shared.is_forced(changes(marks, self.accepted.marks)) else {}

    def add_missed(self, candidate: Candidate[T]) -> None:
        """Offer the data of ``missed_release`` to the next ``choose``."""
        self.backlog.add_missed(candidate)
        self._chosen = None

    def needs_baseline(self, shared: Shared) -> bool:
        """Return whether the host runs its accepted data, and could begin a change."""
        if self.accepted in (None, self.wanted) or self.turn is not None:
            return False
        return self.decide(shared).action in ("try", "apply")

    def is_excused(self, shared: Shared) -> bool:
        """Return whether the host is unhealthy, and leaves the trial to others."""
        trial = shared.ledger.trial
        if trial is None or not self.baseline.is_failing:
            return False
        is_futile = len(trial.inconclusive) >= INCONCLUSIVE and not trial.step
        is_done = is_futile or self.name in trial.inconclusive
        return is_done and is_same_change(trial, self.decide(shared).unproven)

    def has_failed_alone(self, shared: Shared) -> bool:
        """Return whether the wanted data is released, but does not run on this host."""
        rollback = self._rollback
        return (
            rollback is not None
            and rollback.number == shared.state.number
            and not self.wanted.differences(rollback.candidate.inputs)
        )

    def decide(self, shared: Shared) -> Decision:
        """Decide about the newest data."""
        start, wanted = self.start, self.wanted
        inputs = start.accepted if start else self.accepted and self.accepted.inputs
        # Most events change none of these. The inputs are copied because they can.
        given = shared, wanted, start, dict(wanted.inputs), inputs and dict(inputs)
        if self._decided is None or self._decided[0] != given:
            decision = decide_about(shared, wanted, inputs, is_start=start is not None)
            self._decided = given, decision
        return self._decided[1]

    def record(self, shared: Shared, *, is_outdated: bool) -> HostRecord:
        """Return what the host publishes about itself."""
        turn, rollback, accepted = self.turn, self._rollback, self.accepted
        status: HostStatus = "current"
        waits_for: WaitsFor = ""
        newest, is_alone = self.backlog.newest, self.has_failed_alone(shared)
        target, is_rolling_back = newest, False
        if turn is not None and turn.kind != "rollback" and not turn.is_over:
            status, target = "canary" if turn.is_canary else "applying", turn.candidate
        elif turn is not None and rollback is not None and rollback.has_failed:
            status, target, is_rolling_back = "failed", rollback.candidate, True
        elif turn is not None and turn.is_early:
            status, waits_for = "waiting", self.decide(shared).waits_for or "slot"
        elif turn is not None:
            status = "applying"
        elif accepted is None or target.differences(accepted.inputs):
            own = "inputs" if is_outdated else "slot" if self.is_settled else "quiet"
            own = "failure" if is_alone else "trial" if self.is_excused(shared) else own
            status, waits_for = "waiting", self.decide(shared).waits_for or own
            if waits_for == "failure":
                is_own = rollback and not target.differences(rollback.candidate.inputs)
                status = "failed" if is_own else "held"
        elif self.refresh_by is not None:
            status, waits_for = "waiting", "slot"
        sources = accepted.marks if accepted else {}
        return HostRecord(
            self.name,
            status,
            accepted.version if accepted else None,
            None if status == "current" else target.version,
            rollback.reason if rollback and status == "failed" else "",
            is_rolling_back,
            PROTOCOL,
            sources,
            {} if newest is accepted else changes(newest.marks, sources),
            waits_for,
            is_starting=accepted is None,
            health=self.readiness.health if status == "current" else self._health,
            has_failed_alone=is_alone and status == "failed",
            has_backlog=self.wanted is not newest,
            is_early=turn.is_early if turn else self.has_started_early,
        )

    @property
    def _health(self) -> str:
        turn = self.turn
        if turn is not None and turn.has_passed and turn.healthy_since is None:
            return "failing" if turn.failed_probes else "unknown"
        is_unhealthy = turn and turn.was_unhealthy and not turn.has_passed
        if is_unhealthy or self.baseline.is_unhealthy:
            return "failing"
        return "" if turn else self.readiness.health

    @property
    def text(self) -> str:
        """The stamp of the accepted templates, if they are rolled out."""
        return text_of(self.accepted.marks) if self.accepted else ""

    def failure_of(self, turn: Turn[T], reason: str) -> Failure:
        """Return the ledger's entry for a change that has failed on this host."""
        marks = turn.candidate.marks.items()
        return Failure(
            version=turn.candidate.version or 0,
            changed=turn.changed,
            context={name: mark for name, mark in marks if name not in turn.changed},
            host=self.name,
            reason=reason,
            text=self.text,
        )

    # Transitions without a turn

    def conclude(self, result: Start[T] | Stop | None) -> None:
        """End a start or a reload with its result, if it has one."""
        if isinstance(result, Stop):
            self.start, self.has_stopped = None, True
            self.actions.append(result)
        elif result is not None:
            if self.accepted is None and not self.rules.is_brief:
                self.readiness.reset("unknown", is_start=True)
            self.accepted, self.start = result.candidate, None
            self.backlog = Backlog(self.backlog.newest)
            self._pacing.must_read = True
            self.actions += Accept(result.candidate), result

    def keep(self) -> None:
        """Accept the newest data, whose content the host already runs."""
        if self.accepted is not None and self.wanted is not self.accepted:
            self.accepted, self._rollback = self.wanted, None
            self.backlog.accepted(self.wanted)
            self.actions.append(Accept(self.wanted))

    def tick(self, now: float) -> None:
        """Act on the timers that have expired."""
        if self.accepted is not None:
            self.baseline.running(now)
            if self.accepted.is_unconfirmed and self.readiness.health != "unknown":
                self.accepted.is_unconfirmed = False
                self.actions.append(Remember())
        if (turn := self.turn) is not None and now >= turn.timeout_at:
            if turn.is_applied and not (turn.can_fail or turn.trial or turn.is_over):
                self.finish(
                    turn
                )  # The host keeps a released change that it cannot judge.
            else:
                self.fail(now, f"it was not healthy after {self.rules.timeout_s:g}s")
        if self.refresh_by is None or now < self.refresh_by:
            return
        self.refresh_by = None
        if self.turn is not None:
            self._apply(now, self.turn)
        elif self.accepted is not None:
            self.actions.append(Apply(self.accepted))

    # The turn

    def begin(self, now: float, turn: Turn[T]) -> None:
        """Apply a turn for which the host has got a slot."""
        if self.turn is not None and self.turn.is_early:  # It began during the claim.
            turn.has_effect = turn.was_unhealthy = True
        # The host must be measured, even though its child already has the change.
        turn.has_effect |= turn.kind == "change" and self.has_started_early
        self._apply(now, turn)
        if turn.kind == "change":
            self._rollback = None

    def begin_early(self, now: float, shared: Shared) -> None:
        """Apply the wanted data without a slot if the host has nothing that runs."""
        if not self.is_down or self.turn or self.start or self.accepted is None:
            return
        decision, trial = self.decide(shared), shared.ledger.trial
        has_tried = self.has_failed_alone(shared) or (
            trial is not None
            and self.name in trial.inconclusive
            and is_same_change(trial, decision.unproven)
        )
        is_held = has_tried or shared.state.paused or not self.is_settled
        is_same = self.has_started_early and self.accepted.data == self.wanted.data
        if self.awaits_change(shared) and not (is_held or is_same):
            turn = Turn("change", self.wanted, has_effect=True, was_unhealthy=True)
            turn.is_early = turn.is_over = True
            self.begin(now, turn)

    def awaits_change(self, shared: Shared) -> bool:
        """Return whether the wanted data is a change that has not failed."""
        decision = self.decide(shared)
        return decision.action != "keep" and decision.failure is None

    def finish(self, turn: Turn[T]) -> None:
        """End the turn, and accept its change."""
        self.turn, self._pacing.must_read = None, True
        if turn.has_effect:
            # Some turns of an unhealthy host pass whatever the probes find.
            is_measured = not turn.ignores_probes and turn.has_passed
            self.readiness.reset("" if is_measured else "failing")
        self._pacing.wake()
        if turn.kind == "change":
            self.finished, self.accepted = turn, turn.candidate
            self.memory.rolled_back = {}
            self.backlog.accepted(turn.candidate)
            self.actions.append(Accept(turn.candidate))

    def fail(self, now: float, reason: str) -> None:
        """End the turn, and roll back its change."""
        if (turn := self.turn) is None:
            return
        if turn.kind != "change":
            self.finish(turn)
            return
        if turn.can_fail:
            self.failure = turn.trial, self.failure_of(turn, reason)
        self.roll_back(now, turn, reason)
        if not (turn.can_fail or turn.is_over):
            number = None if turn.trial else self._number
            self._rollback = _Rollback(turn.candidate, reason, not turn.trial, number)
            if not turn.trial:
                self.backlog.failed, self._chosen = turn.candidate.marks, None
        # An operator can also release a failed trial. A failed fix must not displace
        # the release that it was meant to repair.
        is_fix = turn.trial and self._is_released and self.memory.rolled_back
        if self.accepted is not None and not (turn.is_over or is_fix):
            inputs = turn.candidate.inputs.items()
            self.memory.rolled_back = {
                name: each.digest for name, each in inputs if name in turn.changed
            }
            self.actions.append(Remember())

    def fail_trial(self, now: float, reason: str) -> None:
        """Fail the trial of a healthy host, whose rollback needs a slot."""
        if (turn := self.turn) is not None:
            self.failure = turn.trial, self.failure_of(turn, reason)
            if not self.is_baking:
                self.roll_back(now, turn, reason)

    def follow(self, now: float, shared: Shared) -> None:
        """Act on what other hosts and operators have decided about the turn."""
        turn, self._number = self.turn, shared.state.number
        self._is_released = shared.has_release and shared.release.command == "release"
        self.choose(shared)
        if turn is not None and self._is_overtaken(shared, turn):
            if turn.kind == "change":
                turn.is_over = True
            elif turn.is_applied:
                self.finish(turn)
        if turn is None or turn.kind != "change" or turn.is_over:
            return
        ledger, trial = shared.ledger, shared.ledger.trial
        if turn.trial == ledger.passed:
            turn.trial = 0
        is_member = trial is not None and trial.is_active and self.key in trial.members
        if turn.trial and is_member:
            return
        candidate, unproven = turn.candidate, ledger.unreleased(turn.changed)
        failure = shared.failure_of(unproven, candidate.marks, candidate.version or 0)
        if failure is None and not turn.trial:
            turn.is_forced = shared.is_forced(turn.changed)
            if turn.has_passed:
                self.finish(turn)
            return
        if failure is None:
            reason = "its trial has ended"
        elif failure.is_aborted:
            reason = "the rollout was aborted"
        elif failure.host == self.name:
            reason = failure.reason
        else:
            reason = f"it failed on {failure.host}"
        if turn.has_passed and not (failure and (turn.session or not self.accepted)):
            # All members would otherwise restart at the same time.
            turn.is_over = True
        else:
            self.roll_back(now, turn, reason)
        self._rollback = _Rollback(candidate, reason, failure is not None)

    def _is_overtaken(self, shared: Shared, turn: Turn[T]) -> bool:
        """Return whether the turn only delays what an operator has released."""
        return (
            self.is_forced(shared)
            and bool(self.wanted.differences(turn.candidate.inputs))
            and self.decide(shared).may_run
            and not self.has_failed_alone(shared)
        )

    def roll_back(self, now: float, turn: Turn[T], reason: str) -> None:
        """Return to the accepted data, or stop the tool if it has none."""
        self._rollback = _Rollback(turn.candidate, reason)
        self._pacing.wake()
        if self.accepted is None:
            self.turn = None
            version = f"version {turn.candidate.version}"
            self.conclude(
                Stop(f"stopping {version}: {reason}; the host has no earlier version")
            )
        else:
            back = Turn("rollback", self.accepted, turn.session)
            back.was_unhealthy = turn.was_unhealthy
            self._apply(now, back)

    def _apply(self, now: float, turn: Turn[T]) -> None:
        """Apply the turn's data, or apply it again together with a refresh."""
        turn.begin(now, self.rules)
        self.baseline.clear()
        self.turn, self.refresh_by, self.crashes = turn, None, 0
        self.actions.append(Apply(turn.candidate, turn.kind == "change"))
