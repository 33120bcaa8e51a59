"""The rollout protocol of one host. This module does no I/O.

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

from .host.admission import Admission
from .host.census import VALID_S, Census
from .host.numbering import Numbering
from .host.pacing import Pacing
from .host.planner import Plan, Planner
from .host.recovery import Attempt, Recovery
from .host.reports import after_stop, with_results
from .host.steps import BASELINE_S, Steps
from .host.turn import Phase, Refresh, Turn
from .host.view import View
from .host.workload import Workload
from .messages import Fetch, Recall, Remember, Request, Start, Verify, Watch, Write
from .rules import GRANT_S, Rules
from .shared.ledger import Shared
from .shared.records import HostRecord
from .shared.stamps import Candidate, Inputs, Marks, grouped
from .tool import Tool

TURNS_MAX = 4
"""About how many restarts can follow each other within the default ``max_delay``."""


class Host[T]:
    """Decides when one host applies its data, which it never looks at."""

    def __init__(
        self,
        name: str,
        rules: Rules,
        wanted: Candidate[T],
        tool: Tool[T],
        random: Random,
    ) -> None:
        """Create a host; call ``start`` or ``adopt`` before anything else."""
        self.rules = rules
        self.session = ""
        """The host's session, which the caller keeps alive and replaces."""
        self._random, self._must_stagger = random, False
        self._pacing = Pacing(random)
        self._view = View(name)
        key = f"{random.getrandbits(48):012x}"
        self.own = Workload(name, key, rules, wanted, self._pacing, tool)
        self._recovery = Recovery(self.own)
        self.actions = self.own.actions
        """The caller removes the actions that it performs."""
        self._steps = Steps(rules)
        self._planner = Planner(self.own, self._view, self._steps, random)
        self._numbering = Numbering(tool.held.memory.numbers)
        self._numbering.track(wanted.inputs)
        self._holding: set[str] = set()
        """The sessions with which this host might hold a slot."""
        self._awaits_probe = False
        self.needs_baseline = False
        """Whether the host could begin a change, and needs a recent ``measured``."""
        self._attempt: Attempt[T] | None = None
        """The version that the host tries as soon as it gets a slot."""
        self._census: Census | None = None
        self._missed: Marks = {}
        """The last missed release that the host has looked for in KV history."""
        # The write that is under way
        self._sent_at = 0.0
        self._claim: tuple[Turn[T], str] | None = None
        self._claimed_index: int | None = None
        self._numbered: tuple[Inputs, dict[str, int]] | None = None

    @property
    def wanted(self) -> Candidate[T]:
        """The newest data."""
        return self.own.backlog.newest

    @property
    def accepted(self) -> Candidate[T] | None:
        """The data to which a rollback returns."""
        return self.own.accepted

    @property
    def turn(self) -> Turn[T] | None:
        """What the host is applying."""
        return self.own.turn

    @property
    def shared(self) -> Shared:
        """The shared keys as the host has last read or written them."""
        return self._view.shared

    @property
    def is_leading(self) -> bool:
        """Whether the host is healthy, and the first member of a trial with steps."""
        return self.own.is_leading(self.shared)

    @property
    def needs_health(self) -> bool:
        """Whether the caller must keep reporting the host's health to ``measured``."""
        if self.turn is not None:
            return self.turn.is_applied
        runs = self.accepted or (self.own.start and self.own.start.has_output)
        return bool(runs) and not self.rules.is_brief

    @property
    def needs_fleet_probe(self) -> bool:
        """Whether the caller must keep reporting results to ``fleet_probed``."""
        return self.rules.has_probe and (self._awaits_probe or self.is_leading)

    @property
    def is_deciding(self) -> bool:
        """Whether a start or a reload might still proceed without a wait."""
        return self.own.start is not None and not self.own.start.is_waiting

    def record(self) -> HostRecord:
        """Return what the host publishes about itself."""
        return self.own.record(self.shared, is_outdated=self._view.is_outdated)

    def has_next(self, *, is_start: bool) -> bool:
        """Return whether a crashed child is worth a wait for another version."""
        is_pending = self.record().status not in ("current", "held", "failed")
        return is_pending or (is_start and self._recovery.has_untried(self.shared))

    # The host's data and health

    def start(self, fallback: Candidate[T] | None, accepted: Inputs | None) -> None:
        """Ask for a ``Start``, or for a trial with which the host starts.

        ``fallback`` is what the tool can run instead of its newest data, and
        ``accepted`` are the reads that it accepted before it was restarted.
        """
        is_reload, accepted = self.accepted is not None, accepted and grouped(accepted)
        self.own.start = Admission(
            self.rules,
            self._numbering,
            accepted,
            fallback,
            is_reload=is_reload,
            problem_of=self.own.problem_of,
        )
        self.own.choose(self.shared)
        self._pacing.is_fresh = False
        self._pacing.wake()

    def reload(self) -> None:
        """Ask for the ``Start`` of a reload, after the proposal of its data."""
        if self.turn is not None:  # A reload does not end the turn.
            self.actions.append(Start(self.turn.candidate))
        elif self.accepted is not None:
            self.start(self.accepted, self.accepted.reads)

    def adopt(self, candidate: Candidate[T]) -> None:
        """Report the data that the tool is already running."""
        self.own.accepted, self._pacing.must_read = candidate, bool(candidate.inputs)

    def propose(
        self,
        candidate: Candidate[T],
        fallback: Candidate[T] | None = None,
        *,
        is_quiet: bool = True,
    ) -> None:
        """Report the newest data. It is only published until its changes are quiet."""
        own = self.own
        if candidate is not self.wanted or is_quiet != own.is_quiet:
            trial, own.is_quiet = self.shared.trial, is_quiet
            self._steps.baseline_until = -math.inf  # It can be a response to errors.
            own.backlog.add(candidate, is_during_trial=bool(trial and trial.members))
            self._view.is_outdated = False
            self._pacing.reread()
        if own.start is not None and own.accepted is None:
            own.start.fallback = fallback
        self._numbering.track(candidate.inputs)
        own.choose(self.shared)

    def reread(self) -> None:
        """Report that the rollout's keys might have been restored or deleted."""
        self._pacing.reread()

    def refresh(self, deadline: float, cause: Refresh = Refresh.DATA) -> None:
        """Request a refresh, which is applied without a slot at ``deadline``.

        A later request can move only the deadline of a reload to a later time.
        """
        own, pending = self.own, self.own.refresh_by
        if pending is None or (own.refresh is Refresh.RELOAD and cause != own.refresh):
            self._pacing.is_fresh, self._must_stagger = False, cause is Refresh.DRAIN
        if pending is None or own.refresh is Refresh.RELOAD:
            own.refresh_by, own.refresh = deadline, cause
        elif cause is not Refresh.RELOAD:
            own.refresh_by, own.refresh = min(deadline, pending), cause

    def _stagger(self, now: float) -> None:
        """Keep the many hosts that will get no slot from draining at one deadline."""
        own, hosts = self.own, self._view.hosts
        if self._must_stagger and hosts and own.refresh_by is not None:
            self._must_stagger = False
            if hosts > TURNS_MAX * self.rules.slots(hosts):
                own.refresh_by -= (own.refresh_by - now) * self._random.random() / 2

    def applied(self, *, changed: bool) -> None:
        """Report that an ``Apply`` is in effect, and whether it changed anything."""
        if (turn := self.turn) is None:
            return
        turn.applied(has_effect=changed)
        if not turn.has_effect:
            self.own.finish(turn)

    def measured(self, now: float, is_healthy: bool | None, lag_s: float = 0.0) -> None:
        """Report the host's health, as ``Condition.measured`` takes it."""
        if not self.needs_health:
            return
        if (turn := self.turn) is None:
            self.own.condition.measured(now, is_healthy, lag_s)
        elif turn.probed(now, is_healthy, self.rules):
            self.own.fail(now, "it became unhealthy during the canary period")
        elif turn.has_passed and not (turn.trial or turn.is_over):
            self.own.finish(turn)

    def fleet_probed(self, now: float, started_at: float, problem: str | None) -> None:
        """Report the fleet-wide probe: ``""``, its failure, or ``None`` if unknown."""
        trial = self.shared.trial
        if trial is None or not self.is_leading:
            if self._awaits_probe:
                self._steps.baseline_until = now + BASELINE_S
                self._steps.was_failing = bool(problem)
                self._awaits_probe = False
            return
        if problem and not (trial.probe_was_failing or trial.skips_probe):
            self.own.fail_trial(now, problem)
            self._pacing.wake()
        self._steps.probed(started_at, None if problem is None else not problem)

    def failed(self, now: float, reason: str) -> None:
        """Report a failure of the turn. ``reason`` is published, so it has no data."""
        if self.turn is not None:
            self.turn.failed()
        self.own.fail(now, reason)

    def tick(self, now: float) -> None:
        """Act on the timers that have expired."""
        own, self._attempt = self.own, None
        self._stagger(now)
        own.tick(now)
        own.follow(now, self.shared)
        if self._census and now > self._census.taken_at + VALID_S:
            self._census = None
        if self._pacing.is_fresh and self._claim is None and not own.has_stopped:
            attempt = self._recovery.choose(now, self.shared, self._census)
            if attempt and not attempt.needs_slot:
                self._begin(now, attempt.turn)
            else:
                self._attempt = attempt
        if self.needs_baseline != own.needs_baseline(self.shared):
            self.needs_baseline = not self.needs_baseline
            own.condition.is_failing, own.could_begin_at = None, now
        if not own.can_be_held(self.shared):
            own.hold.reset()

    def _begin(self, now: float, turn: Turn[T]) -> None:
        if turn.was_unhealthy and turn.kind == "change":
            self._recovery.begun(now, self.shared, turn, self._census)
        self.own.begin(now, turn)

    def deadline(self, now: float) -> float:
        """Return when ``tick`` and ``request`` are due, after a call at ``now``."""
        own, pacing = self.own, self._pacing
        refresh_by = math.inf if own.refresh_by is None else own.refresh_by
        timeout_at = math.inf if own.turn is None else own.turn.timeout_at
        timers = pacing.sleep_until, pacing.recount_at, self._steps.due_at
        timers += (pacing.census_at,)
        return min(timeout_at, refresh_by, *(at for at in timers if at > now))

    # The results of requests

    def observed(
        self,
        now: float,
        shared: Shared,
        live: Set[str] | None = None,
        records: Mapping[str, HostRecord] | None = None,
    ) -> None:
        """Report the result of a read, with the live sessions and their records."""
        own, is_new = self.own, shared.index != self.shared.index
        self._view.observed(now, shared, live, records)
        self._pacing.is_fresh = True
        if live is not None:
            self._pacing.recount_at = math.inf
        if records is not None and self.session:
            self._census = Census.of(now, records, self.session)
            self._pacing.census_at = math.inf
        if shared.index != self._claimed_index:  # Otherwise a claim can be under way.
            self._claimed_index = None
            self._holding &= shared.state.holders.keys()
        own.follow(now, shared)
        if is_new and own.is_baking and not (self.is_leading or own.refresh_by):
            trial = shared.trial
            self._pacing.while_baking(now, len(trial.members) if trial else 0)

    def written(self, now: float, request: Write, *, is_stored: bool) -> None:
        """Report the result of a ``Write``; an unknown result counts as not stored."""
        own, claim, self._claim = self.own, self._claim, None
        holders = len(self.shared.state.holders)
        self._pacing.after_write(now, holders, is_stored=is_stored)
        if not is_stored:
            return
        self._view.shared = request.shared
        if request.shared.ledger.repair[0] == own.needed:
            own.needed = ""
        if self._numbered is not None:
            self._assign(*self._numbered)
        own.follow(now, request.shared)
        if claim is None or now - self._sent_at > GRANT_S:
            return
        turn, session = claim
        if turn.kind == "refresh" and own.refresh_by is None:
            return
        if turn.phase is not Phase.WAITING and turn is not own.turn:
            return  # The turn has ended while it claimed a slot for a refresh.
        turn.hold(session)
        self._begin(now, turn)
        if own.start is not None and own.accepted is not None:
            self.reload()
        own.start = None

    def verified(self, now: float, request: Verify, *, is_same: bool) -> None:
        """Report whether the sources still have the state that the host has read."""
        self._view.verified(request.inputs, is_same=is_same)
        if not is_same:
            self._pacing.after_mismatch(now)

    def recalled(self, request: Recall, candidate: Candidate[T] | None) -> None:
        """Report the data that a ``Recall`` has found, if any."""
        if self.own.start is not None:
            self.own.start.recalled(request, candidate)
            return
        self._missed = self.own.missed_release(self.shared)
        if candidate is not None and self._missed:
            self._numbering.label(candidate.inputs)
            self.own.add_missed(candidate)

    def unreachable(self, problem: str, *, is_write: bool = False) -> None:
        """Report that a request has failed, which must not block a start for long."""
        own = self.own
        if own.start is None:
            return
        is_usable = not own.problem_of(own.wanted)
        if is_write and is_usable and own.decide(self.shared).may_run:
            own.conclude(Start(own.wanted))
        else:
            own.conclude(own.start.otherwise(self.shared, own.wanted, problem))

    def parting(self, shared: Shared) -> Shared:
        """Return ``shared`` as this host leaves it when the tool stops."""
        self._view.shared = shared
        return after_stop(shared, self.own, self.session, self._holding)

    # The next request

    def request(self, now: float) -> Request | None:
        """Return the next request; ``None`` means to wait for an event or a timer.

        The caller must report the outcome of each request before it asks again. It can
        abandon a ``Watch``.
        """
        own = self.own
        if own.has_stopped or now < self._pacing.sleep_until:
            return None
        if not (self._is_involved and (self.session or own.start)):
            return None
        if not self._pacing.is_fresh:
            return Fetch()
        self._sent_at, self._claim, self._numbered = now, None, None
        reported = with_results(self.shared, own, self.session, self._holding)
        if reported != self.shared:
            return Write(reported)
        own.failure = own.finished = None
        if request := self._number() or self._admit():
            return request
        if (missed := own.missed_release(self.shared)) and missed != self._missed:
            return Recall(missed, self.wanted.members(missed))
        if not self.session:
            return Watch() if own.start else None
        return self._pursue(now, self._planner.plan(now, self.session, self._attempt))

    @property
    def _is_involved(self) -> bool:
        # A secret without a version must be read as soon as another host numbers it.
        is_watching = bool(self._holding or self._numbering.sources)
        return self.own.has_work or is_watching or self._pacing.must_read

    def _number(self) -> Verify | Write | None:
        """Agree with the other hosts on the stamps of secrets without a version."""
        inputs, shared, start = self.wanted.inputs, self.shared, self.own.start
        is_first_read = start is not None and not start.has_read
        if not (numbers := self._numbering.outdated(inputs, shared.ledger)):
            return None
        secrets = {name: inputs[name] for name in numbers}
        if not (is_first_read or self._view.is_verified(secrets)):
            # An unreachable Vault must not block a turn's reports.
            is_postponed = self.turn and self._view.is_outdated
            return None if is_postponed else self._verify(secrets)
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
        self._pacing.must_read = True

    def _admit(self) -> Request | None:
        """Decide a start or a reload, unless the host must wait or needs a trial."""
        start, view = self.own.start, self._view
        result = start and start.next(self.shared, self.wanted, view.live)
        if isinstance(result, Write | Fetch | Recall):
            return result
        self.own.conclude(result)
        return None

    def _pursue(self, now: float, plan: Plan[T]) -> Request | None:
        view, is_write = self._view, plan.goal != self.shared
        needs_probe = plan.needs_probe and now > self._steps.baseline_until
        self._awaits_probe &= needs_probe
        if is_write and not (self._pacing.has_waited or self.is_leading):
            if not view.hosts:
                return Fetch(with_sessions=True)
            self._pacing.before_write(now, view.rivals)
            return None
        if needs_probe:
            self._awaits_probe = True
            return Watch()
        if plan.needs_records and view.records is None:
            return Fetch(with_records=True)
        if not is_write:
            return self._wait(now)
        if plan.verify is not None and not view.is_verified(plan.verify):
            return self._verify(plan.verify)
        if plan.needs_peers and self.own.hold.await_count(now):
            return Watch()
        if plan.claim is not None:
            self._claim = plan.claim, self.session
            self._claimed_index = self.shared.index
            self._holding.add(self.session)
        return Write(plan.goal)

    def _verify(self, inputs: Inputs) -> Verify:
        return Verify(inputs, self.own.wanted.members(inputs))

    def _wait(self, now: float) -> Fetch | Watch | None:
        """Watch the shared keys, and sometimes look for hosts that have died."""
        view, pacing, trial = self._view, self._pacing, self.shared.trial
        pacing.has_waited = pacing.must_read = False
        rivals = self._recovery.census_rivals(now, self.shared, view.hosts)
        if rivals is None:
            pacing.census_at = math.inf
        elif not view.hosts:
            return Fetch(with_sessions=True)
        elif pacing.census_at <= now:
            pacing.has_waited = True
            return Fetch(with_records=True)
        else:
            pacing.schedule_census(now, rivals)
        members = trial.members.keys() - {self.own.key} if trial else set[str]()
        # A host that has read the records and let another go first looks again.
        has_others = bool(members) or view.records is not None
        if not self._is_involved or not (has_others or self.shared.state.holders):
            pacing.recount_at = math.inf
            return Watch() if self._is_involved else None
        is_due = pacing.recount_at <= now
        must_drain = (
            self.own.refresh_by is not None and self.own.refresh != Refresh.DATA
        )
        if is_due and (has_others or must_drain or view.overdue(now) - self._holding):
            pacing.has_waited = True
            return Fetch(with_sessions=True)
        pacing.schedule_recount(now, 1 if view.predecessors else view.rivals)
        return Watch()
