"""Keep a key that changes faster than the bake time from blocking every release.

A later change normally replaces the trial, because it is often a correction. A key that
has done so several times in a row is *busy*. While only busy keys change, the hosts
finish the version that is on trial, although they have read a newer one.
"""

from __future__ import annotations

from collections import Counter, deque

from ..decision import changes, is_same_change
from ..shared.ledger import Shared
from ..shared.stamps import Candidate, Marks

REPLACEMENTS = 3
"""How many trials in a row one key can replace."""
VERSIONS = 16
"""How many versions a host keeps, because it learns of a trial or a release late."""


class Backlog[T]:
    """The versions that one host has read since the one that it has accepted."""

    def __init__(self, newest: Candidate[T]) -> None:
        self.newest = newest
        self.failed: Marks | None = None
        """A release that this host has rolled back, which must not block its fix."""
        self._earlier: deque[Candidate[T]] = deque(maxlen=VERSIONS)
        self._counts: Counter[str] = Counter()

    def add(self, candidate: Candidate[T], *, is_during_trial: bool) -> None:
        """Record the newest data."""
        if candidate is not self.newest:
            if is_during_trial:
                self._counts.update(candidate.written_since(self.newest))
            self._earlier.append(self.newest)
            self.newest = candidate

    def add_missed(self, candidate: Candidate[T]) -> None:
        """Record an earlier version that the host has read from KV history."""
        self._earlier.append(candidate)

    def accepted(self, candidate: Candidate[T]) -> None:
        """Forget the versions up to ``candidate``, and the keys that have settled."""
        if candidate is self.newest:
            self._earlier.clear()
        while candidate in self._earlier:
            self._earlier.popleft()
        if counts := self._counts:
            pending = self.newest.written_since(candidate)
            self._counts = Counter({key: counts[key] for key in pending})

    def choose(
        self, shared: Shared, accepted: Candidate[T], chosen: Candidate[T]
    ) -> Candidate[T]:
        """Return the version to apply next; ``chosen`` is the previous result."""
        newest, ledger, trial = self.newest, shared.ledger, shared.trial
        has_busy_keys = any(count > REPLACEMENTS for count in self._counts.values())
        if not (has_busy_keys or shared.has_release):
            return newest
        before, on_trial = accepted.marks, newest
        is_undone = not newest.differences(accepted.inputs)
        if is_undone and not ledger.unreleased(before):
            return newest
        for each in filter(self._is_usable, (newest, *reversed(self._earlier), chosen)):
            if not (changed := changes(each.marks, before)):
                continue
            if not (unproven := ledger.unreleased(changed)):
                is_forced = shared.is_forced(changed) and not is_undone
                if is_forced or self._is_recent(each):
                    return each
            elif trial and trial.is_active and is_same_change(trial, unproven):
                on_trial = each if self._is_recent(each) else on_trial
        return on_trial

    def _is_usable(self, candidate: Candidate[T]) -> bool:
        has_failed = candidate is not self.newest and candidate.marks == self.failed
        return not has_failed and all(read.mark for read in candidate.inputs.values())

    def _is_recent(self, candidate: Candidate[T]) -> bool:
        written = self.newest.written_since(candidate)
        return all(self._counts[key] > REPLACEMENTS for key in written)
