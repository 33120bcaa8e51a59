"""Return a host that runs a failed change early to the version before it.

The end of an outage looks like a repair by whatever the host was trying at that time.
Health with a failed change therefore proves nothing until the earlier version has
failed again, with a new process and while another host is healthy.
"""

from __future__ import annotations

from collections import deque

from msgspec.structs import replace

from ..shared.ledger import Shared, is_part
from ..shared.records import FAILED_VERSIONS, RECHECK
from ..shared.stamps import Candidate, Mark, Marks, secrets_among
from .census import Census
from .turn import Purpose, Turn, tag_of_change
from .workload import Workload


class Recheck[T]:
    """Decides whether one host still needs the failed change that it runs early."""

    def __init__(self, own: Workload[T]) -> None:
        self._own = own
        self._regular_index = 0
        """The index of the shared keys when the host was last healthy without one."""
        self._needed: deque[str] = deque(maxlen=FAILED_VERSIONS)
        """The tags of the failed changes whose recheck has failed."""
        self._tried_alone = ""

    def follow(self, shared: Shared) -> None:
        """Note the result of another host's recheck, before a later one replaces it."""
        own = self._own
        if not (own.is_early or own.turn or own.condition.health):
            self._regular_index, self._tried_alone = shared.index, ""
            self._needed.clear()
        tag, index = shared.ledger.repair
        is_recent = tag.startswith(RECHECK) and index >= self._regular_index
        if is_recent and tag not in self._needed:
            self._needed.append(tag)

    def is_needed(self, shared: Shared, marks: Marks) -> bool:
        """Return whether each failed change among ``marks`` has been needed."""
        return all(_tag(each) in self._needed for each in failed_among(shared, marks))

    def is_due(self, shared: Shared) -> bool:
        """Return whether the host is healthy with a change that it might not need."""
        own = self._own
        if not own.is_early or own.turn or own.start or shared.state.paused:
            return False
        is_healthy = not (own.condition.health or own.condition.is_failing)
        return is_healthy and self._doubtful(shared) is not None

    def choose(self, shared: Shared, census: Census) -> Turn[T] | None:
        """Return the recheck, unless the service would depend on its result."""
        own, doubtful = self._own, self._doubtful(shared)
        if doubtful is None:
            return None
        failed, earlier, early = doubtful
        is_first_alone = not census.others and self._tried_alone != _tag(failed)
        has_rival = any(s.attempt == RECHECK for s in shared.state.slots.values())
        # Several hosts return at a time only if the released version works somewhere.
        if not (census.regular or (census.healthy and not has_rival) or is_first_alone):
            return None
        if not secrets_among(failed):
            earlier = own.with_present_secrets(earlier)
            early = {**early, **secrets_among(own.early)}
        turn = Turn(Purpose.RECHECK, earlier, has_effect=True, is_early=True)
        return replace(turn, changed=dict(early), rechecks=_tag(failed))

    def begun(self, turn: Turn[T], census: Census | None) -> None:
        """Report the start of a recheck. A lone host risks its service only once."""
        if not (census and census.others):
            self._tried_alone = turn.rechecks

    def _doubtful(self, shared: Shared) -> tuple[Marks, Candidate[T], Marks] | None:
        """Return a failed change, a version without it, and its early stamps."""
        own, trial = self._own, shared.trial
        retried = trial.changed if trial and trial.is_active else {}
        failures = [
            failed
            for failed in failed_among(shared, own.early)
            if _tag(failed) not in self._needed and not is_part(failed, retried)
        ]
        versions = own.previous, (own.regular, dict[str, Mark]())
        for earlier, early in filter(None, versions):
            for failed in failures:
                is_left = not is_part(failed, early)
                if earlier and is_left and not own.problem_of(earlier):
                    return failed, earlier, early
        return None


def failed_among(shared: Shared, marks: Marks) -> list[Marks]:
    """Return the stamps of each failed change that is part of ``marks``."""
    ledger = shared.ledger
    failures = (each for each in ledger.failures if not each.is_aborted)
    changes = (ledger.unreleased(each.changed) for each in failures)
    return [failed for failed in changes if failed and is_part(failed, marks)]


def _tag(failed: Marks) -> str:
    return f"{RECHECK} {tag_of_change(failed)}"
