"""Choose what a start or a reload runs. Neither takes a slot."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from typing import Generic, TypeVar

from msgspec.structs import replace

from pyconsul_client.rollout.ledger import Shared
from pyconsul_client.rollout.records import HostRecord
from pyconsul_client.rollout.stamps import (
    Candidate,
    Inputs,
    Mark,
    Marks,
    is_recallable,
    key_source,
)

from ..decision import (
    Decision,
    changes,
    decide_about,
    first_readings,
    has_failed_writes,
)
from ..messages import Fetch, Recall, Start, Stop, Write
from ..rules import Rules
from .numbering import Numbering

T = TypeVar("T")

_NO_VERSION = 2**63
"""The version of data from before a halt, which older hosts cannot express."""


class Admission(Generic[T]):
    """A start or a reload that is not decided yet."""

    def __init__(
        self,
        rules: Rules,
        numbering: Numbering,
        accepted: Inputs | None,
        fallback: Candidate[T] | None,
        *,
        is_reload: bool,
        has_rolled_back: Callable[[Candidate[T]], bool] = lambda _: False,
        problem_of: Callable[[Candidate[T]], str] = lambda _: "",
    ) -> None:
        self.accepted = accepted
        """The inputs that the host last accepted, if it knows them."""
        self.fallback = fallback
        self.recalled: Candidate[T] | None = None
        """What the tool has built for the last ``Recall``."""
        self.has_read = False
        self.is_waiting = False
        """Whether the host has found nothing to run, except for a trial."""
        self._rules = rules
        self._is_reload = is_reload
        self._problem_of = problem_of
        self._has_rolled_back = has_rolled_back
        self._numbering = numbering
        self._recall = Recall({})
        self._with_fallback = (
            "keeping the previous keys"
            if is_reload
            else "starting with the cached keys"
        )

    def next(
        self,
        shared: Shared,
        wanted: Candidate[T],
        live: Set[str] | None,
        records: Mapping[str, HostRecord] | None = None,
    ) -> Start[T] | Stop | Write | Fetch | Recall | None:
        """Return the result, a request that it depends on, or ``None`` to wait."""
        self.has_read = True
        decision, is_brief = self._decide(shared, wanted), self._rules.is_brief
        fallback = self._usable(shared, self.fallback)
        is_frozen = shared.state.paused and decision.action != "keep"
        defect = self._problem_of(wanted)
        if decision.may_run and self.avoids(shared, wanted):
            problem = f"version {wanted.version} was rolled back on this host"
            return self.otherwise(shared, wanted, problem)
        if decision.action == "apply" and not (is_brief or decision.unproven):
            earlier = self._before_failed_release(shared, wanted, records)
            if earlier is not None:
                return earlier
        if decision.may_run and not (defect or (is_frozen and fallback)):
            first = first_readings(wanted, decision.unproven)
            if decision.action == "apply" and not (is_brief or self._is_reload):
                wanted.is_unconfirmed = bool(_untried(shared, wanted))
            return (
                Start(wanted)
                if is_brief or not first
                else Write(shared.used(wanted.inputs).released(first))
            )
        verdict = "has failed" if decision.failure else "is not released yet"
        if defect and not decision.failure:
            verdict = f"cannot be used ({defect})"
        problem = f"version {wanted.version} {verdict}"
        if is_brief and decision.action == "try" and not (live or defect):
            # Otherwise a fleet that only runs jobs could never change.
            warning = f"{problem}, and no host is running; starting with it"
            return Fetch(with_sessions=True) if live is None else Start(wanted, warning)
        if fallback is None or self._is_outdated(shared, fallback, wanted):
            recall = self._needed(shared, wanted, decision)
            if recall is not None and recall != self._recall:
                self._recall, self.recalled = recall, None
                return recall
            recalled = self._usable(shared, self.recalled)
            if recalled and not self.avoids(shared, recalled):
                return Start(recalled, f"{problem}; starting with {self._origins}")
        self.is_waiting = True
        return self.otherwise(shared, wanted, problem)

    def otherwise(
        self, shared: Shared, wanted: Candidate[T], problem: str
    ) -> Start[T] | Stop | None:
        """Return what the host does if ``problem`` keeps it from its newest data."""
        if fallback := self._usable(shared, self.fallback):
            return Start(fallback, f"{problem}; {self._with_fallback}")
        if self._problem_of(wanted):
            return None  # The tool has its own timeout for missing data.
        if self._rules.starts_unproven:
            return Start(wanted, f"{problem}; starting with it anyway")
        return Stop(problem) if self._rules.is_brief else None

    def early(self, shared: Shared, wanted: Candidate[T]) -> Start[T] | None:
        """Return the start of a host that would otherwise run nothing for a while."""
        decision = self._decide(shared, wanted)
        unproven = [*filter(shared.ledger.knows, decision.unproven)]
        if not (self._rules.starts_early and self.is_waiting and unproven):
            return None
        if decision.failure or has_failed_writes(shared, wanted, decision.unproven):
            return None
        if wanted.is_incomplete or self._problem_of(wanted):
            return None
        return Start(
            wanted.as_early(unproven),
            f"version {wanted.version} is not released yet; starting with it early, "
            "because neither a cache nor KV history has the released version",
        )

    def avoids(self, shared: Shared, released: Candidate[T]) -> bool:
        """Return whether to retry a version after the start, which cannot roll back."""
        return (
            not self._rules.is_brief
            and self._has_rolled_back(released)
            and self._usable(shared, self.fallback) is not None
        )

    def _before_failed_release(
        self,
        shared: Shared,
        wanted: Candidate[T],
        records: Mapping[str, HostRecord] | None,
    ) -> Start[T] | Fetch | Recall | None:
        """Choose earlier data if hosts have rolled back a release that none runs."""
        ledger = shared.ledger
        if not (forced := _untried(shared, wanted)):
            return None
        if records is None:
            return Fetch(with_records=True)
        hosts = records.values()
        is_running = any(
            not (host.is_unconfirmed or changes(forced, host.sources)) for host in hosts
        )
        if is_running or not any(host.has_failed_alone for host in hosts):
            return None
        problem = f"version {wanted.version} was rolled back on other hosts"
        if fallback := self._usable(shared, self.fallback):
            return Start(fallback, f"{problem}; {self._with_fallback}")
        marks = {name: m for name, m in ledger.previous.items() if name in forced}
        if not (marks and all(is_recallable(*each) for each in marks.items())):
            return None
        if (recall := Recall(marks, wanted.members(marks))) != self._recall:
            self._recall, self.recalled = recall, None
            return recall
        if self.recalled is None or self._problem_of(self.recalled):
            return None
        self._numbering.label(self.recalled.inputs)
        return Start(self.recalled, f"{problem}; starting with the previous release")

    def _decide(self, shared: Shared, candidate: Candidate[T]) -> Decision:
        return decide_about(shared, candidate, self.accepted, is_start=True)

    def _is_outdated(
        self, shared: Shared, fallback: Candidate[T], wanted: Candidate[T]
    ) -> bool:
        """Return whether keys have been released since the host accepted its own."""
        marks = {name: m for name, m in fallback.marks.items() if key_source(name)}
        if not marks:
            return any(map(key_source, wanted.marks))
        is_kept = self._is_reload or shared.state.paused
        return not is_kept and bool(shared.ledger.unreleased(marks))

    def _needed(
        self, shared: Shared, wanted: Candidate[T], decision: Decision
    ) -> Recall | None:
        """Return the request for what the cache, or else the newest data, lacks."""
        if (cached := self.fallback) is not None:
            marks = released_states(shared, self._decide(shared, cached))
            if marks and not any(map(key_source, marks)):
                return Recall(marks, uses_cache=True)
        marks = released_states(shared, decision)
        return Recall(marks, wanted.members(marks)) if marks else None

    @property
    def _origins(self) -> str:
        recall = self._recall
        are_keys = [key_source(name) is not None for name in recall.marks]
        origins = (
            "the cached keys" * recall.uses_cache,
            "the released keys from KV history" * any(are_keys),
            "the released versions of the secrets" * (not all(are_keys)),
        )
        return " and ".join(filter(None, origins))

    def _usable(
        self, shared: Shared, earlier: Candidate[T] | None
    ) -> Candidate[T] | None:
        """Return earlier keys if the host may run them with its newest secrets."""
        if earlier is None or self._problem_of(earlier):
            return None
        self._numbering.label(earlier.inputs)
        decision = self._decide(shared, replace(earlier, version=_NO_VERSION))
        return earlier if decision.may_run else None


def _untried(shared: Shared, wanted: Candidate[T]) -> Marks:
    """Return the change that an operator's ``release`` has spared a trial, if any."""
    marks = {n: mark for n, mark in wanted.marks.items() if n in shared.ledger.latest}
    is_forced = shared.release.command == "release" and shared.is_forced(marks)
    return marks if is_forced else {}


def released_states(shared: Shared, decision: Decision) -> Marks:
    """Return the released states of the unproven sources, if all can be read."""
    ledger = shared.ledger
    marks: dict[str, Mark] = {}
    for name in filter(ledger.knows, decision.unproven):
        if not ((mark := ledger.newest(name)) and is_recallable(name, mark)):
            return {}
        marks[name] = mark
    return marks
