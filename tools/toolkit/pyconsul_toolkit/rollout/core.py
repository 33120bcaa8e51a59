"""The rollout protocol of one host. This module does no I/O.

A *change* is new configuration. A host applies it while it holds a slot, and rolls it
back and halts the rollout if it does not become healthy. A change that is not released
needs a *trial*, which the host records before it applies anything. A *refresh* is data
that must not be held back, such as a new credential. It also waits for a slot, but only
until a deadline. It ignores halts and is never rolled back.

A slot is free when its holder releases it, or when the holder's session has ended and
the slot's reservation has passed. The holder counts its timeout from before the claim,
and the others count the reservation from after it. A host that is cut off therefore has
its verdict before the slot is reused, without synchronized clocks.

The caller reports events, performs the ``actions``, and asks ``request`` what to send
to the KV store. Times are seconds on a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from random import Random
from typing import Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from .admission import Admission
from .decision import (
    UNNUMBERED,
    Decision,
    changes,
    decide_about,
    is_same_change,
    vouched,
)
from .ledger import Failure, Member, Shared, Trial, differ
from .members import with_progress, with_stopped, without_dead
from .messages import (
    Accept,
    Action,
    Apply,
    Fetch,
    Recall,
    Remember,
    Request,
    Start,
    Stop,
    Verify,
    Watch,
    Write,
)
from .numbering import Numbering
from .records import PROTOCOL, HostRecord, HostStatus, Slot, WaitsFor
from .rules import GRANT_S, Rules
from .stamps import (
    SECRETS,
    TEMPLATES,
    Candidate,
    Inputs,
    Mark,
    Memory,
    grouped,
)
from .steps import Steps
from .turn import Turn

T = TypeVar("T")

SPREAD_S = 0.01
"""Seconds of random delay before a write, for each host that might make the same one.

Without it, every waiting host would send a write whenever a slot becomes free.
"""
RECOUNT_S = 1.0
RECOUNT_MAX_S = 30.0
"""The longest interval at which a waiting host looks for hosts that have died."""
VERIFY_S = 1.0
"""Seconds before a host whose data was out of date compares it again."""
STOPS = 2
"""Hosts that must be stopped while unhealthy before a released change fails."""


class _Rollback(Struct, Generic[T], frozen=True):
    """A change that this host has rolled back."""

    candidate: Candidate[T]
    reason: str
    has_failed: bool = True


class _Plan(Struct, Generic[T], frozen=True):
    """A write that the host would make, and what it needs to know first."""

    goal: Shared
    claim: Turn[T] | None = None
    verify: Inputs | None = None
    needs_records: bool = False


class Host(Generic[T]):
    """Decides when one host applies its data, which it never looks at."""

    def __init__(
        self,
        name: str,
        rules: Rules,
        wanted: Candidate[T],
        memory: Memory,
        random: Random,
    ) -> None:
        """Create a host; call ``start`` or ``adopt`` before anything else."""
        self.name = name
        self.rules = rules
        self.session = ""
        """The host's session, which the caller keeps alive and replaces."""
        self.actions: list[Action[T]] = []
        """The caller removes the actions that it performs."""
        self.wanted = wanted
        """The newest data."""
        self.accepted: Candidate[T] | None = None
        self.turn: Turn[T] | None = None
        self.shared = Shared()
        self._id = f"{random.getrandbits(48):012x}"
        self._random = random
        self._numbering = Numbering(memory.numbers)
        self._numbering.track(wanted.inputs)
        self._steps = Steps(rules)
        self._start: Admission[T] | None = None
        self._is_quiet: bool = True
        self._refresh_by: float | None = None
        self._rollback: _Rollback[T] | None = None
        self._predecessors: Set[str] | None = None
        """The members with this host's name at its first read."""
        self._held_by: Failure | None = None
        # What the host has read
        self._is_fresh = False
        self._must_read = False
        self._live: Set[str] | None = None
        """The live sessions, if they were listed right after ``shared`` was read."""
        self._records: Mapping[str, HostRecord] | None = None
        self._counted = 0
        self._first_seen: dict[int | str, float] = {}
        """When this host first saw each claim, and each interruption."""
        self._verified: tuple[int, Inputs] | None = None
        self._is_outdated = False
        # What the host has to write
        self._failed: tuple[int, Failure] | None = None
        self._finished: Turn[T] | None = None
        self._stop: Stop | None = None
        self._sessions: set[str] = set()
        """The sessions with which this host might hold a slot."""
        self._claimed_index: int | None = None
        self._claim: Turn[T] | None = None
        self._claim_session = ""
        self._numbered: tuple[Inputs, dict[str, int]] | None = None
        self._sent_at = 0.0
        self._conflicts = 0
        self._has_waited = False
        self._sleep_until = 0.0
        self._recount_at = math.inf

    # The host's data and health

    def start(self, fallback: Candidate[T] | None, accepted: Inputs | None) -> None:
        """Ask for a ``Start``, or for a trial with which the host starts.

        ``fallback`` is what the tool can run instead of its newest data, and
        ``accepted`` are the inputs that it accepted before it was restarted.
        """
        is_reload, accepted = self.accepted is not None, accepted and grouped(accepted)
        self._start = Admission(
            self.rules, self._numbering, accepted, fallback, is_reload=is_reload
        )
        self._is_fresh, self._sleep_until = False, 0.0

    def reload(self) -> None:
        """Ask for the ``Start`` of a reload, after the proposal of its data."""
        if self.turn is not None:  # A reload does not end the turn.
            self.actions.append(Start(self.turn.candidate))
        elif self.accepted is not None:
            self.start(self.accepted, self.accepted.reads)

    def adopt(self, candidate: Candidate[T]) -> None:
        """Report the data that the tool is already running."""
        self.accepted, self._must_read = candidate, bool(candidate.inputs)

    def propose(
        self,
        candidate: Candidate[T],
        fallback: Candidate[T] | None = None,
        *,
        is_quiet: bool = True,
    ) -> None:
        """Report the newest data. It is only published until its changes are quiet."""
        if candidate is not self.wanted or is_quiet != self._is_quiet:
            self.wanted, self._is_quiet = candidate, is_quiet
            self._must_read, self._is_fresh, self._is_outdated = True, False, False
        if self._start is not None and self.accepted is None:
            self._start.fallback = fallback
        self._numbering.track(candidate.inputs)

    def reread(self) -> None:
        """Report that the rollout's keys might have been restored or deleted."""
        self._must_read, self._is_fresh = True, False

    def refresh(self, deadline: float) -> None:
        """Request a refresh, which is applied without a slot at ``deadline``."""
        if self._refresh_by is None:
            self._refresh_by, self._is_fresh = deadline, False
        self._refresh_by = min(deadline, self._refresh_by)

    def cancel_refresh(self) -> None:
        """Withdraw the pending refresh, because its data has changed back."""
        self._refresh_by = None

    def applied(self, *, changed: bool) -> None:
        """Report that an ``Apply`` is in effect, and whether it changed anything."""
        if (turn := self.turn) is None:
            return
        turn.has_effect |= changed
        turn.is_applied = True
        if not turn.has_effect:
            self._finish(turn)

    def probed(self, now: float, is_healthy: bool | None) -> None:
        """Report the host's health since ``applied``; ``None`` if it is unknown."""
        if (turn := self.turn) is None or not turn.is_applied:
            return
        if turn.probed(now, is_healthy, self.rules):
            self.failed(now, "it became unhealthy during the canary period")
        elif turn.has_passed and not (turn.trial or turn.is_over):
            self._finish(turn)

    def fleet_probed(self, now: float, started_at: float, problem: str | None) -> None:
        """Report the fleet-wide probe: ``""``, its failure, or ``None`` if unknown."""
        if problem and self.is_leading:
            self.failed(now, problem)
        self._steps.probed(started_at, None if problem is None else not problem)

    def failed(self, now: float, reason: str) -> None:
        """Report a failure of the turn. ``reason`` is published, so it has no data."""
        if (turn := self.turn) is None:
            return
        if turn.kind != "change":
            self._finish(turn)
            return
        if not turn.is_over:
            self._failed = turn.trial, self._failure(turn, reason)
        self._roll_back(now, turn, reason)

    def tick(self, now: float) -> None:
        """Act on the timers that have expired."""
        if self.turn is not None and now >= self.turn.timeout_at:
            self.failed(now, f"it was not healthy after {self.rules.timeout_s:g}s")
        if self._refresh_by is None or now < self._refresh_by:
            return
        self._refresh_by = None
        if self.turn is not None:
            self._begin(now, self.turn)
        elif self.accepted is not None:
            self.actions.append(Apply(self.accepted))

    def deadline(self, now: float) -> float:
        """Return when ``tick`` and ``request`` are due, after a call at ``now``."""
        refresh_by = math.inf if self._refresh_by is None else self._refresh_by
        timeout_at = math.inf if self.turn is None else self.turn.timeout_at
        timers = (self._sleep_until, self._recount_at, self._steps.due_at)
        return min(timeout_at, refresh_by, *(at for at in timers if at > now))

    @property
    def is_leading(self) -> bool:
        """Whether the host is healthy, and the first member of a trial with steps."""
        turn, trial = self.turn, self.shared.ledger.trial
        if turn is None or trial is None or turn.trial != trial.id or trial.is_over:
            return False
        is_first = next(iter(trial.members), "") == self._id
        return is_first and turn.has_passed and trial.steps > 0

    @property
    def is_deciding(self) -> bool:
        """Whether a start or a reload might still proceed without a wait."""
        return self._start is not None and not self._start.is_waiting

    @property
    def was_on_trial(self) -> bool:
        """Whether an earlier process of this host might have left unproven output."""
        failures = self.shared.ledger.failures
        return bool(self._predecessors) or any(f.host == self.name for f in failures)

    def record(self) -> HostRecord:
        """Return what the host publishes about itself."""
        turn, rollback, accepted = self.turn, self._rollback, self.accepted
        status: HostStatus = "current"
        waits_for: WaitsFor = ""
        target, is_rolling_back = self.wanted, False
        if turn is not None and turn.kind != "rollback" and not turn.is_over:
            status, target = "canary" if turn.is_canary else "applying", turn.candidate
        elif turn is not None and rollback is not None and rollback.has_failed:
            status, target, is_rolling_back = "failed", rollback.candidate, True
        elif turn is not None:
            status = "applying"
        elif self._has_change:
            waits_for = self._waits_for()
            is_own = rollback is not None and not target.differences(
                rollback.candidate.inputs
            )
            status = "waiting"
            if waits_for == "failure":
                status = "failed" if is_own else "held"
        elif self._refresh_by is not None:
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
            changes(self.wanted.marks, sources),
            waits_for,
            is_starting=accepted is None,
        )

    # The KV store

    def request(self, now: float) -> Request | None:
        """Return the next request; ``None`` means to wait for an event or a timer.

        The caller must report the outcome of each request before it asks again. It can
        abandon a ``Watch``.
        """
        if self._stop is not None or now < self._sleep_until:
            return None
        if not (self._is_involved and (self.session or self._start)):
            return None
        if not self._is_fresh:
            return Fetch()
        self._sent_at, self._claim, self._numbered = now, None, None
        if (reported := self._reported()) != self.shared:
            return Write(reported)
        self._failed = self._finished = None
        if request := self._number() or self._admit():
            return request
        if not self.session:
            return Watch() if self._start else None
        return self._pursue(now, self._plan(now))

    def observed(
        self,
        now: float,
        shared: Shared,
        live: Set[str] | None = None,
        records: Mapping[str, HostRecord] | None = None,
    ) -> None:
        """Report the result of a read, with the live sessions and their records."""
        is_new = shared.index != self.shared.index
        self.shared, self._live, self._records = shared, live, records
        self._is_fresh = True
        if self._verified is not None and self._verified[0] != shared.ledger_index:
            self._verified = None  # A restore can bring the index back.
        state, trial = shared.state, shared.ledger.trial
        members = trial.members.items() if trial else ()
        seen: list[int | str] = [slot.claim for slot in state.slots.values()]
        seen += [key for key, member in members if member.is_interrupted]
        self._first_seen = {key: self._first_seen.get(key, now) for key in seen}
        if self._predecessors is None:
            self._predecessors = {key for key, m in members if m.host == self.name}
        if live is not None:
            self._recount_at, self._counted = math.inf, max(len(live), 1)
        if shared.index != self._claimed_index:  # Otherwise a claim can be under way.
            self._claimed_index = None
            self._sessions &= state.holders.keys()
        self._follow(now)
        if is_new and self._is_baking and not (self.is_leading or self._refresh_by):
            # Otherwise each member would read the keys after each other's writes.
            self._sleep_until = now + self._random.random() * len(members) * SPREAD_S

    def written(self, now: float, request: Write, *, is_stored: bool) -> None:
        """Report the result of a ``Write``; an unknown result counts as not stored."""
        claim, self._claim = self._claim, None
        self._is_fresh = self._has_waited = False
        if not is_stored:
            self._conflicts = min(self._conflicts + 1, 10)
            rivals = len(self.shared.state.holders) + 2**self._conflicts
            self._sleep(now, rivals * SPREAD_S)
            return
        self.shared, self._conflicts = request.shared, 0
        if self._numbered is not None:
            self._assign(*self._numbered)
        self._follow(now)
        if claim is None or now - self._sent_at > GRANT_S:
            return
        if claim.kind == "refresh" and self._refresh_by is None:
            return
        if claim.has_passed and claim is not self.turn:
            return
        claim.session = self._claim_session
        self._begin(now, claim)
        if claim.kind == "change":
            self._rollback = None
        if self._start is not None and self.accepted is not None:
            self.reload()
        self._start = None

    def verified(self, now: float, request: Verify, *, is_same: bool) -> None:
        """Report whether the sources still have the state that the host has read."""
        self._is_outdated = not is_same
        if is_same:
            self._verified = self.shared.ledger_index, request.inputs
        else:
            self._has_waited = False
            self._sleep(now, VERIFY_S)
            self._sleep_until += VERIFY_S / 2

    def recalled(self, candidate: Candidate[T] | None) -> None:
        """Report the data that a ``Recall`` has found, if any."""
        if self._start is not None:
            self._start.recalled = candidate

    def unreachable(self, problem: str, *, is_denied_write: bool = False) -> None:
        """Report that a request has failed, which must not block a start for long."""
        if (start := self._start) is None:
            return
        if is_denied_write and self._decide().may_run:
            self._conclude(Start(self.wanted))
        else:
            self._conclude(start.otherwise(self.shared, self.wanted, problem))

    def parting(self, shared: Shared) -> Shared:
        """Return ``shared`` as this host leaves it when the tool stops."""
        self.shared, turn = shared, self.turn
        shared = self._reported()
        trial = shared.ledger.trial
        if trial is not None and self._id in trial.members:
            shared = with_stopped(shared, self._id)
        elif turn and turn.kind == "change" and turn.failed_probes:
            # A supervisor that restarts unhealthy hosts would hide every failure.
            shared = shared.with_ledger(stops=shared.ledger.stops + 1)
            if shared.ledger.stops >= STOPS:
                reason = f"{STOPS} hosts were stopped while they were unhealthy"
                shared = shared.failed(self._failure(turn, reason))
        return shared.with_state(shared.state.without(self._sessions))

    # What the host has and wants

    @property
    def _has_change(self) -> bool:
        return self.accepted is None or bool(
            self.wanted.differences(self.accepted.inputs)
        )

    @property
    def _is_involved(self) -> bool:
        has_work = self.wanted is not self.accepted or self._refresh_by is not None
        has_report = self._failed is not None or bool(self._sessions)
        is_busy = self.turn is not None or self._start is not None
        # A secret without a version must be read as soon as another host numbers it.
        is_counting = bool(self._numbering.sources)
        return has_work or has_report or is_busy or is_counting or self._must_read

    @property
    def _is_baking(self) -> bool:
        """Whether the host is a healthy member of a trial, and has freed its slot."""
        turn = self.turn
        return (
            turn is not None and turn.has_passed and not (turn.session or turn.is_over)
        )

    @property
    def _rivals(self) -> int:
        state = self.shared.state
        return max((state.hosts or self._counted) - state.done, 1)

    def _decide(self, shared: Shared | None = None) -> Decision:
        start, shared = self._start, shared or self.shared
        inputs = start.accepted if start else self.accepted and self.accepted.inputs
        return decide_about(shared, self.wanted, inputs, is_start=start is not None)

    def _waits_for(self) -> WaitsFor:
        waits_for = self._decide().waits_for
        if self._is_outdated and not waits_for:
            return "inputs"
        return waits_for or ("slot" if self._is_quiet else "quiet")

    def _failure(self, turn: Turn[T], reason: str) -> Failure:
        marks = turn.candidate.marks.items()
        return Failure(
            version=turn.candidate.version or 0,
            changed=turn.changed,
            context={name: mark for name, mark in marks if name not in turn.changed},
            host=self.name,
            reason=reason,
        )

    # Secrets without a version

    def _number(self) -> Verify | Write | None:
        """Agree with the other hosts on the stamps of this host's newest secrets."""
        inputs, shared, start = self.wanted.inputs, self.shared, self._start
        is_first_read = start is not None and not start.has_read
        if not (numbers := self._numbering.outdated(inputs, shared.ledger)):
            return None
        secrets = {name: inputs[name] for name in numbers}
        if not (is_first_read or self._is_verified(secrets)):
            # An unreachable Vault must not block a turn's reports.
            verify = Verify(secrets, self.wanted.members(secrets))
            return None if self.turn and self._is_outdated else verify
        known = shared.ledger.numbers | numbers
        if known == shared.ledger.numbers or self.rules.is_brief:
            self._assign(inputs, numbers)
            return None
        self._numbered = inputs, numbers
        return Write(shared.with_ledger(numbers=known))

    def _assign(self, inputs: Inputs, numbers: dict[str, int]) -> None:
        self._numbering.assign(inputs, numbers)
        self._numbering.track(self.wanted.inputs)
        self.actions.append(Remember())
        self._must_read = True

    def _is_verified(self, inputs: Inputs) -> bool:
        """Return whether ``inputs`` were confirmed after the ledger was read."""
        index, verified = self._verified or (-1, {})
        return index == self.shared.ledger_index and inputs.items() <= verified.items()

    # A start or a reload

    def _admit(self) -> Request | None:
        """Decide a start or a reload, unless the host must wait or needs a trial."""
        result = self._start and self._start.next(self.shared, self.wanted, self._live)
        if isinstance(result, Write | Fetch | Recall):
            return result
        self._conclude(result)
        return None

    def _conclude(self, result: Start[T] | Stop | None) -> None:
        if isinstance(result, Stop):
            self._start, self._stop = None, result
            self.actions.append(result)
        elif result is not None:
            self.accepted, self._start, self._must_read = result.candidate, None, True
            self.actions += Accept(result.candidate), result

    # The host's turn

    def _follow(self, now: float) -> None:
        """Act on what other hosts and operators have decided about the turn."""
        turn, shared = self.turn, self.shared
        if turn is None or turn.kind != "change" or turn.is_over:
            return
        ledger, trial = shared.ledger, shared.ledger.trial
        if turn.trial == ledger.passed:
            turn.trial = 0
        is_member = trial is not None and trial.is_active and self._id in trial.members
        if turn.trial and is_member:
            return
        candidate, unproven = turn.candidate, ledger.unreleased(turn.changed)
        failure = shared.failure_of(unproven, candidate.marks, candidate.version or 0)
        if failure is None and not turn.trial:
            if turn.has_passed:
                self._finish(turn)
            return
        if failure is None:
            reason = "its trial has ended"
        elif failure.is_aborted:
            reason = "the rollout was aborted"
        else:
            reason = f"it failed on {failure.host}"
        if turn.has_passed and not (failure and (turn.session or not self.accepted)):
            # All members would otherwise restart at the same time.
            turn.is_over = True
        else:
            self._roll_back(now, turn, reason)
        self._rollback = _Rollback(candidate, reason, failure is not None)

    def _roll_back(self, now: float, turn: Turn[T], reason: str) -> None:
        self._rollback, self._sleep_until = _Rollback(turn.candidate, reason), 0.0
        if self.accepted is None:
            self.turn = None
            version = f"version {turn.candidate.version}"
            self._conclude(
                Stop(f"stopping {version}: {reason}; the host has no earlier version")
            )
        else:
            self._begin(now, Turn("rollback", self.accepted, turn.session))

    def _begin(self, now: float, turn: Turn[T]) -> None:
        """Apply the turn's data, or apply it again together with a refresh."""
        turn.begin(now, self.rules)
        self.turn, self._refresh_by = turn, None
        self.actions.append(Apply(turn.candidate, turn.kind == "change"))

    def _finish(self, turn: Turn[T]) -> None:
        self.turn, self._must_read, self._sleep_until = None, True, 0.0
        if turn.kind == "change":
            self._finished, self.accepted = turn, turn.candidate
            self.actions.append(Accept(turn.candidate))

    def _reported(self) -> Shared:
        """Return the record with this host's results, and without its unused slots."""
        shared, turn, finished = self.shared, self.turn, self._finished
        if self._failed is not None:
            number, failure = self._failed
            trial, changed = shared.ledger.trial, failure.changed
            is_ended = trial is None or trial.id != number or trial.is_over
            if not (is_ended and shared.failure_of(changed, changed, failure.version)):
                shared = shared.failed(failure)
        trial = shared.ledger.trial
        if trial is not None and self._id in trial.members:
            key, has_finished = self._id, finished is not None
            shared = with_progress(
                shared, key, self.session, turn, has_finished=has_finished
            )
        elif finished is not None and finished.session in shared.state.slots:
            done = shared.state.done + 1
            shared = shared.with_state(replace(shared.state, done=done))
        is_healthy = turn and turn.has_passed and turn.deadline == -math.inf
        # A lone canary keeps its slot, which holds older hosts back.
        if turn and is_healthy and turn.trial and trial and trial.limit > 1:
            turn.session = ""
        unused = {self.session, *self._sessions} - {turn.session if turn else ""}
        return shared.with_state(shared.state.without(unused))

    # The next write

    def _pursue(self, now: float, plan: _Plan[T]) -> Request | None:
        """Return the next request on the way to the plan's write."""
        goal, claim = plan.goal, plan.claim
        if goal == self.shared:
            if plan.needs_records and self._records is None:
                return Fetch(with_records=True)
            return self._wait(now)
        if not (self._has_waited or self.is_leading):
            if not (self.shared.state.hosts or self._counted):
                return Fetch(with_sessions=True)
            self._has_waited = True
            self._sleep(now, self._rivals * SPREAD_S)
            return None
        if plan.needs_records and self._records is None:
            return Fetch(with_records=True)
        if plan.verify is not None and not self._is_verified(plan.verify):
            return Verify(plan.verify, self.wanted.members(plan.verify))
        if claim is not None:
            self._claim, self._claimed_index = claim, self.shared.index
            self._claim_session = self.session
            self._sessions.add(self.session)
        return Write(goal)

    def _plan(self, now: float) -> _Plan[T]:
        shared, turn = self._tidied(now), self.turn
        if shared != self.shared:
            return _Plan(shared)
        is_refreshing = turn and self._is_baking and self._refresh_by is not None
        if turn and is_refreshing and (plan := self._claimed(shared, turn)):
            return plan
        if self.is_leading:
            return self._led(now)
        self._steps.stop()
        if turn is not None and not turn.is_over:
            return _Plan(shared)
        is_ready = self._is_quiet and all(i.mark for i in self.wanted.inputs.values())
        if is_ready and (plan := self._changed()) is not None:
            return plan
        if turn is not None and self.accepted is None:
            self._roll_back(now, turn, "its trial has ended")
        elif turn is not None and self.accepted is not None:
            freed = shared.with_state(shared.state.without([turn.session]))
            back = Turn("rollback", self.accepted)
            return self._claimed(freed, back) or _Plan(shared)
        elif self.accepted is not None and self._refresh_by is not None:
            is_paused = shared.state.paused and self._refresh_by == math.inf
            refresh = Turn("refresh", self.accepted)
            return (not is_paused and self._claimed(shared, refresh)) or _Plan(shared)
        return _Plan(shared)

    def _tidied(self, now: float) -> Shared:
        """Return the record without dead hosts, and with what needs no trial."""
        shared, live = self.shared, self._live
        if live is not None:
            shared = shared.with_state(shared.state.without(self._overdue(now) - live))
            live = {*live, self.session}
        since = now - self.rules.return_s
        overdue = {key for key, seen_at in self._first_seen.items() if seen_at <= since}
        shared = without_dead(shared, live, overdue, self._predecessors or set())
        accepted = self.accepted
        return shared if accepted is None else vouched(shared, accepted, self.wanted)

    def _led(self, now: float) -> _Plan[T]:
        """Plan the next step of the trial, or its end if a later change replaces it."""
        shared, turn = self.shared, self.turn
        trial = shared.ledger.trial
        assert turn is not None
        assert trial is not None
        unproven = self._decide().unproven
        if not is_same_change(trial, unproven):
            self._steps.stop()
            is_final = self._is_quiet and UNNUMBERED not in unproven.values()
            ended = shared.with_trial(is_over=True, awaits="")
            return _Plan(ended if is_final else shared)
        is_healthy = turn.healthy_since is not None
        goal = self._steps.advanced(now, shared, self._records, is_healthy=is_healthy)
        self._records = None
        if self._steps.needs_records:
            return _Plan(shared, needs_records=True)
        return _Plan(goal)

    def _changed(self) -> _Plan[T] | None:
        """Plan the change to the newest data, or the end of a halt that it undoes."""
        shared, wanted, turn = self.shared, self.wanted, self.turn
        trial = shared.ledger.trial
        if (
            turn is not None
        ):  # The next change can replace the trial without a rollback.
            shared = shared.with_state(shared.state.without([turn.session]))
            if trial is not None and self._id in trial.members:
                shared = shared.with_member(self._id, None)
        if plan := self._retried():
            return plan
        decision = self._decide(shared)
        self._held_by = decision.failure or self._held_by
        if decision.action == "wait" or (turn and decision.action == "keep"):
            return None
        if decision.action == "try":
            return self._tried(shared, decision.unproven)
        if (
            turn is None
            and shared.state.halt
            and (undone := self._undone()) is not None
        ):
            return _Plan(shared.recovered(wanted.version or 0), verify=undone)
        if decision.action == "keep" or self.accepted is None:
            if self.accepted is not None and wanted is not self.accepted:
                self.accepted, self._rollback = wanted, None
                self.actions.append(Accept(wanted))
            return None
        names = wanted.differences(self.accepted.inputs)
        changed = {name: mark for name, mark in wanted.marks.items() if name in names}
        claim = Turn("change", wanted, changed=changed, has_effect=bool(turn))
        return self._claimed(shared, claim)

    def _undone(self) -> Inputs | None:
        """Return the inputs which show that the halt's change is gone, if they do."""
        wanted, failures = self.wanted, self.shared.ledger.failures
        if not failures or not (failure := failures[-1]).changed:
            is_later = (wanted.version or 0) > self.shared.state.version
            return {} if is_later or not failures else None
        # Another host's templates can differ because the edit has not reached it.
        had_it = self._held_by == failure or failure.host == self.name
        marks = {n: m for n, m in wanted.marks.items() if had_it or n != TEMPLATES}
        is_dropped = had_it and failure.changed.keys().isdisjoint(marks)
        if not (is_dropped or differ(failure.changed, marks)):
            return None
        return {name: wanted.inputs[name] for name in failure.changed if name in marks}

    def _tried(self, shared: Shared, unproven: dict[str, Mark]) -> _Plan[T] | None:
        """Plan to start a trial, or to join the one that is running."""
        wanted, rules, records = self.wanted, self.rules, self._records
        running = [r for r in (records or {}).values() if not r.is_starting]
        # A running host is the better canary, because it can roll back.
        is_ready = any(r.waits_for in ("slot", "quiet", "step") for r in running)
        if is_ready and self.accepted is None and self.turn is None:
            return None
        trial, verify = shared.ledger.trial, None
        needs_records = self.accepted is None
        is_abandoned = trial is not None and trial.step > 0 and not trial.members
        if trial is None or is_abandoned or not is_same_change(trial, unproven):
            # A host that was killed and restarted has two sessions for a while.
            hosts, marks = max(len({r.host for r in running}), 1), wanted.marks
            trial = Trial(
                id=self._random.getrandbits(31) + 1,
                version=wanted.version or 0,
                changed=unproven,
                context={name: m for name, m in marks.items() if name not in unproven},
                hosts=hosts,
                steps=len(rules.steps),
                limit=rules.step(0).hosts(hosts),
            )
            shared = shared.begun(trial)
            shared = shared.with_state(replace(shared.state, hosts=hosts))
            needs_records = True
        if not trial.members:
            verify = {
                name: each
                for name, each in wanted.inputs.items()
                if name in unproven or not name.startswith(SECRETS)
            }
        plan = self._joined(shared, trial, Member(self.name, self.session))
        return plan and replace(plan, verify=verify, needs_records=needs_records)

    def _retried(self) -> _Plan[T] | None:
        """Plan to continue the trial that an earlier process of this host has left."""
        shared, trial = self.shared, self.shared.ledger.trial
        if trial is None or trial.is_over or shared.state.paused:
            return None
        for key in sorted(trial.members.keys() & (self._predecessors or ())):
            member = trial.members[key]
            if member.is_interrupted and is_same_change(trial, self._decide().unproven):
                shared = shared.with_member(key, None)
                shared = shared.with_state(shared.state.without([member.session]))
                retry = Member(self.name, self.session, is_retry=True)
                return self._joined(shared, trial, retry)
        return None

    def _joined(self, shared: Shared, trial: Trial, member: Member) -> _Plan[T] | None:
        # The files of a restarted host can already have the change.
        has_effect = member.is_retry or self.accepted is None or self.turn is not None
        claim = Turn(
            "change",
            self.wanted,
            changed=trial.changed,
            trial=trial.id,
            is_canary=trial.steps > 0,
            has_effect=has_effect,
        )
        return self._claimed(shared.with_member(self._id, member), claim)

    def _claimed(self, shared: Shared, claim: Turn[T]) -> _Plan[T] | None:
        """Plan to take a slot for ``claim``; return ``None`` if none is free."""
        state, live = shared.state, self._live
        if live is not None and not state.hosts:
            state = replace(state, hosts=len(live))
        hosts = state.hosts or self._counted
        if len(state.holders) >= (limit := self.rules.slots(hosts)):
            return None
        number = state.number if claim.trial else 0
        slot = Slot(self.shared.index, number, self.rules.reserved_s)
        state = replace(state.with_slot(self.session, slot), limit=limit, hosts=hosts)
        return _Plan(shared.with_state(state), claim)

    def _overdue(self, now: float) -> set[str]:
        """Return the holders whose reservation has passed."""
        state, seen = self.shared.state, self._first_seen
        return {
            session
            for session in state.holders
            if (slot := state.slots.get(session)) is None
            or now >= seen[slot.claim] + slot.reserved_s
        }

    def _wait(self, now: float) -> Fetch | Watch | None:
        self._has_waited = self._must_read = False
        trial = self.shared.ledger.trial
        others = trial is not None and any(key != self._id for key in trial.members)
        # A starting host that has left the trial to a running one looks again.
        is_deferring = self.accepted is None and self._records is not None
        has_others = others or is_deferring
        if not self._is_involved or not (has_others or self.shared.state.holders):
            self._recount_at = math.inf
            return Watch() if self._is_involved else None
        if self._recount_at <= now and (
            has_others or self._overdue(now) - self._sessions
        ):
            self._has_waited = True
            return Fetch(with_sessions=True)
        if not now < self._recount_at < math.inf:
            is_retrying = trial and not trial.members.keys().isdisjoint(
                self._predecessors or ()
            )
            rivals = 1 if is_retrying else self._rivals
            longest = min(rivals * RECOUNT_S, RECOUNT_MAX_S)
            self._recount_at = now + self._random.uniform(RECOUNT_S / 2, longest)
        return Watch()

    def _sleep(self, now: float, longest: float) -> None:
        self._sleep_until = now + (1.0 - self._random.random()) * max(longest, SPREAD_S)
        self._is_fresh = False
