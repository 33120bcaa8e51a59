"""Decide what a host may run. Both tools use this at a start, a reload and a change."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from msgspec import Struct

from .shared.groups import is_group, overlaps
from .shared.ledger import Failure, Shared, Trial, differ
from .shared.records import WaitsFor
from .shared.stamps import ABSENT, TEMPLATES, Candidate, Inputs, Mark, Marks

UNNUMBERED = Mark("#")
"""Stands for a new value of a secret without a version, until it has its number."""


class Decision(Struct, frozen=True):
    """What a host does about its newest stamps."""

    action: Literal["keep", "apply", "try", "wait"]
    unproven: dict[str, Mark] = {}
    """The stamps that are neither released nor accepted by the host."""
    waits_for: WaitsFor = ""
    failure: Failure | None = None

    @property
    def may_run(self) -> bool:
        """Whether the host can run its stamps without a trial."""
        return self.action in ("keep", "apply")


def decide[T](
    shared: Shared,
    candidate: Candidate[T],
    accepted: Inputs | None,
    *,
    is_start: bool = False,
) -> Decision:
    """Decide about a candidate, given the inputs that the host last ``accepted``.

    At a start or a reload, ``apply`` can have unproven stamps. They are of sources that
    no host has read before, and the host must release them first.
    """
    state, ledger, before = shared.state, shared.ledger, accepted or {}
    # What counts is the content, which an undone change restores.
    different, marks = candidate.differences(before), candidate.marks
    if accepted is not None:
        if not different:
            return Decision("keep")
        marks = dict.fromkeys(sorted(different), UNNUMBERED) | marks
    unproven = ledger.unreleased({n: m for n, m in marks.items() if n in different})
    text = before[TEMPLATES].mark if TEMPLATES in before else None
    version, stamp = candidate.version or 0, text.stamp if text else ""
    aborts = (each for each in reversed(ledger.failures) if each.is_aborted)
    failure = shared.failure_of(unproven, marks, version, stamp)
    if failure := failure or still_written(shared, aborts, candidate, unproven, before):
        return Decision("wait", unproven, "failure", failure)
    if ledger.is_truncated:  # A source that the host has read is not new.
        is_start &= all(map(ledger.knows, different & before.keys()))
    if is_start and are_new(shared, unproven) and not _are_regrouped(shared, unproven):
        return Decision("apply", unproven)
    if state.paused:
        return Decision("wait", unproven, "pause")
    if not unproven:
        return Decision("apply")
    if waits_for := _trial_in_the_way(shared, unproven):
        return Decision("wait", unproven, waits_for)
    return Decision("try", unproven)


def still_written[T](
    shared: Shared,
    failures: Iterable[Failure],
    candidate: Candidate[T],
    names: Marks,
    accepted: Inputs,
) -> Failure | None:
    """Return the first failure of which the named sources still have any write.

    An aborted value might pass every probe, so an unrelated write must not retry it.
    """
    for failure in failures:
        is_halt = bool(shared.state.halt) and failure is shared.ledger.failures[-1]
        for name in failure.changed.keys() & names.keys():
            read, failed = candidate.inputs[name], failure.changed[name]
            since = released.index if (released := shared.ledger.newest(name)) else 0
            if (
                (read.mark is not None and read.mark.stamp == failed.stamp)
                or any(since < index <= failed.index for index in read.keys.values())
                # A deletion has no index, so any deletion might be the aborted one.
                or (is_halt and accepted.get(name, read).keys.keys() - read.keys.keys())
            ):
                return failure
    return None


def first_readings[T](
    candidate: Candidate[T], marks: dict[str, Mark]
) -> dict[str, Mark]:
    """Return the marks of new sources, except absent ones that the tool waits for."""
    if not candidate.is_incomplete:
        return marks
    return {name: mark for name, mark in marks.items() if mark.stamp != ABSENT}


def vouched[T](shared: Shared, accepted: Candidate[T], wanted: Candidate[T]) -> Shared:
    """Return the record with what a running host releases without a trial."""
    ledger, marks = shared.ledger, accepted.marks
    unreleased = ledger.unreleased(marks)
    # The ledger is new, or a template has begun to read another key.
    unknown = {
        name: mark for name, mark in unreleased.items() if not ledger.knows(name)
    }
    # In a full ledger, the hosts would take turns to displace each other's sources.
    unknown = {} if ledger.is_truncated else first_readings(accepted, unknown)
    if unknown and are_new(shared, unknown):
        shared = shared.released(unknown)
    # A template has begun or ceased to read a key of a released group.
    regrouped = {
        name: unreleased[name]
        for name, stamps in accepted.regrouped.items()
        if name in unreleased
        and any(mark.stamp in stamps for mark in ledger.released.get(name, ()))
        and not shared.failure_of({name: marks[name]}, marks, 0)
    }
    if regrouped:
        shared = shared.released(regrouped, is_change=False)
    # A write has restored released content.
    different = wanted.differences(accepted.inputs)
    restored = {
        name: mark
        for name, mark in ledger.unreleased(changes(wanted.marks, marks)).items()
        if name in marks and name not in unreleased and name not in different
    }
    if not restored:
        return shared
    shared = shared.released(restored, is_change=False)
    return shared if shared.state.halt else shared.pruned()


def changes(marks: Marks, before: Marks) -> dict[str, Mark]:
    """Return those of ``marks`` whose stamps are not in ``before``."""
    return {
        name: mark
        for name, mark in marks.items()
        if name not in before or before[name].stamp != mark.stamp
    }


def are_new(shared: Shared, marks: Marks) -> bool:
    """Return whether no host has read any of the sources before."""
    ledger, state = shared.ledger, shared.state
    # Older hosts record no sources, so their halt or trial can be about any of them.
    is_uncertain = not ledger.released and (bool(state.halt) or state.is_testing)
    return not marks or not (is_uncertain or any(map(ledger.knows, marks)))


def _are_regrouped(shared: Shared, marks: Marks) -> bool:
    """Return whether hosts have read any of the sources in another grouping."""
    known = shared.ledger.released.keys()
    groups = [*filter(is_group, known)]
    return any(
        overlaps(name, other)
        for name in marks
        for other in (known if is_group(name) else groups)
    )


def is_same_change(trial: Trial, unproven: Marks) -> bool:
    """Return whether a host with ``unproven`` stamps would prove exactly ``trial``."""
    changed = trial.changed
    return changed.keys() == unproven.keys() and not differ(changed, unproven)


def _trial_in_the_way(shared: Shared, unproven: Marks) -> WaitsFor:
    trial = shared.trial
    if trial is None or not trial.members:
        return "trial" if shared.state.is_testing else ""  # On an older host.
    if trial.is_over or not is_same_change(trial, unproven):
        return "trial"
    if len(trial.members) < trial.limit:
        return ""
    if trial.awaits == "promotion":
        return "promotion"
    return "step" if trial.step + 1 < trial.steps else "trial"
