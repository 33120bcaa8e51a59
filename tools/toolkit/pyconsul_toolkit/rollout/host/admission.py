"""Choose what a start or a reload runs. Neither takes a slot."""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass

from msgspec.structs import replace

from ..decision import Decision, decide, first_readings
from ..messages import Fetch, Recall, Start, Stop, Write
from ..rules import Rules
from ..shared.ledger import Shared
from ..shared.stamps import Candidate, Inputs, Mark, Marks, is_recallable, key_source
from .numbering import Numbering

_NO_VERSION = 2**63
"""The version of data from before a halt, which older hosts cannot express."""


@dataclass(eq=False, repr=False)
class Admission[T]:
    """A start or a reload that is not decided yet."""

    _rules: Rules
    _numbering: Numbering
    accepted: Inputs | None
    """The inputs that the host last accepted, if it knows them."""
    fallback: Candidate[T] | None
    is_reload: bool
    problem_of: Callable[[Candidate[T]], str]
    has_read: bool = False
    is_waiting: bool = False
    """Whether the host has found nothing to run, except for a trial."""
    has_output: bool = False
    """Whether a child runs on the files of an earlier process."""
    is_due: bool = False
    """Whether the host needs a version now, even an unreleased one."""
    _recalls: tuple[tuple[Recall, Candidate[T] | None], ...] = ()

    def next(
        self, shared: Shared, wanted: Candidate[T], live: Set[str] | None
    ) -> Start[T] | Stop | Write | Fetch | Recall | None:
        """Return the result, a request that it depends on, or ``None`` to wait."""
        self.has_read = True
        decision, is_brief = self._decide(shared, wanted), self._rules.is_brief
        fallback = self._usable(shared, self.fallback)
        is_frozen = shared.state.paused and decision.action != "keep"
        defect = self.problem_of(wanted)
        if decision.may_run and not (defect or (is_frozen and fallback)):
            first = first_readings(wanted, decision.unproven)
            if first and not is_brief:
                return Write(shared.used(wanted.inputs).released(first))
            return self._guarded(shared, Start(wanted))
        problem = f"version {wanted.version} {_verdict(decision, defect)}"
        if is_brief and decision.action == "try" and not (live or defect):
            # Otherwise a fleet that only runs jobs could never change.
            warning = f"{problem}, and no host is running; starting with it"
            return Fetch(with_sessions=True) if live is None else Start(wanted, warning)
        return self._with_released(shared, wanted, fallback, problem)

    def _with_released(
        self,
        shared: Shared,
        wanted: Candidate[T],
        cached: Candidate[T] | None,
        problem: str,
    ) -> Start[T] | Stop | Recall | None:
        """Start with what KV history and Vault have, unless the cache is as recent."""
        is_needed = cached is None or self._is_outdated(shared, cached, wanted)
        if is_needed and (recall := self._needed(shared, wanted)):
            if isinstance(found := self._found(recall), Recall):
                return found
            if recalled := self._usable(shared, found):
                warning = f"{problem}; starting with {_origins(recall)}"
                return self._guarded(shared, Start(recalled, warning))
        self.is_waiting = True
        return self.otherwise(shared, wanted, problem)

    def otherwise(
        self, shared: Shared, wanted: Candidate[T], problem: str
    ) -> Start[T] | Stop | None:
        """Return what the host does if ``problem`` keeps it from its newest data."""
        if fallback := self._usable(shared, self.fallback):
            keys = "previous keys" if self.is_reload else "cached keys"
            verb = "keeping" if self.is_reload else "starting with"
            return Start(fallback, f"{problem}; {verb} the {keys}")
        if self.problem_of(wanted):
            return None  # The tool has its own timeout for missing data.
        if self._rules.starts_unproven:
            return Start(wanted, f"{problem}; starting with it anyway")
        return Stop(problem) if self._rules.is_brief else None

    def recalled(self, request: Recall, candidate: Candidate[T] | None) -> None:
        """Report what the tool has built for a request."""
        self._recalls = (*self._recalls[-1:], (request, candidate))

    def _found(self, request: Recall) -> Candidate[T] | Recall | None:
        """Return the result of a request, or the request until it has been made."""
        return next((found for r, found in self._recalls if r == request), request)

    def _guarded(self, shared: Shared, start: Start[T]) -> Start[T] | Recall:
        """Let a start roll back if an operator has spared its version a trial."""
        ledger, chosen = shared.ledger, start.candidate
        names = ledger.rotated or ledger.latest
        marks = {name: mark for name, mark in chosen.marks.items() if name in names}
        is_untried = shared.release.command == "release" and shared.is_forced(marks)
        if not is_untried or self._rules.is_brief or chosen.is_incomplete:
            return start
        cached = self._usable(shared, self.fallback)
        earlier = cached or self._before(shared, chosen, marks)
        if isinstance(earlier, Recall):
            return earlier
        if earlier is None or chosen.differences(earlier.inputs).isdisjoint(marks):
            return start
        self._numbering.label(earlier.inputs)
        return Start(earlier) if self.is_reload else replace(start, earlier=earlier)

    def _before(
        self, shared: Shared, chosen: Candidate[T], marks: Marks
    ) -> Candidate[T] | Recall | None:
        """Return what preceded a release, until a host has applied that release."""
        before = {n: m for n, m in shared.ledger.previous.items() if n in marks}
        is_kept = before and all(is_recallable(*each) for each in before.items())
        if not is_kept or shared.state.done:
            return None
        return self._found(Recall(before, chosen.members(before)))

    def _decide(self, shared: Shared, candidate: Candidate[T]) -> Decision:
        return decide(shared, candidate, self.accepted, is_start=True)

    def _is_outdated(
        self, shared: Shared, fallback: Candidate[T], wanted: Candidate[T]
    ) -> bool:
        """Return whether keys have been released since the host accepted its own."""
        marks = {name: m for name, m in fallback.marks.items() if key_source(name)}
        if not marks:
            return any(map(key_source, wanted.marks))
        is_kept = self.is_reload or shared.state.paused
        return not is_kept and bool(shared.ledger.unreleased(marks))

    def _needed(self, shared: Shared, wanted: Candidate[T]) -> Recall | None:
        """Return the request for what the cache, or else the newest data, lacks."""
        if (cached := self.fallback) is not None:
            marks = released_states(shared, self._decide(shared, cached))
            if marks and not any(map(key_source, marks)):
                return Recall(marks, uses_cache=True)
        marks = released_states(shared, self._decide(shared, wanted))
        return Recall(marks, wanted.members(marks)) if marks else None

    def _usable(
        self, shared: Shared, earlier: Candidate[T] | None
    ) -> Candidate[T] | None:
        """Return earlier keys if the host may run them with its newest secrets."""
        if earlier is None or self.problem_of(earlier):
            return None
        self._numbering.label(earlier.inputs)
        decision = self._decide(shared, replace(earlier, version=_NO_VERSION))
        return earlier if decision.may_run else None


def _verdict(decision: Decision, defect: str) -> str:
    if decision.failure:
        return "has failed"
    return f"cannot be used ({defect})" if defect else "is not released yet"


def _origins(recall: Recall) -> str:
    are_keys = [key_source(name) is not None for name in recall.marks]
    origins = (
        "the cached keys" if recall.uses_cache else "",
        "the released keys from KV history" if any(are_keys) else "",
        "" if all(are_keys) else "the released versions of the secrets",
    )
    return " and ".join(filter(None, origins))


def released_states(shared: Shared, decision: Decision) -> Marks:
    """Return the released states of the unproven sources, if all can be read."""
    ledger = shared.ledger
    marks: dict[str, Mark] = {}
    for name in filter(ledger.knows, decision.unproven):
        if not ((mark := ledger.newest(name)) and is_recallable(name, mark)):
            return {}
        marks[name] = mark
    return marks
