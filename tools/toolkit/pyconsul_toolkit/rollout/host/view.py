"""What one host has read about its rollout, and since when it has known it."""

from __future__ import annotations

from collections.abc import Mapping, Set

from ..shared.ledger import Shared
from ..shared.records import HostRecord
from ..shared.stamps import Inputs
from .members import departed


class View:
    """The shared keys and the other hosts, as the host ``name`` last read them."""

    def __init__(self, name: str) -> None:
        self.shared = Shared()
        self.live: Set[str] | None = None
        """The live sessions, if they were listed right after ``shared`` was read."""
        self.records: Mapping[str, HostRecord] | None = None
        self.predecessors: Set[str] = set()
        """The sessions with which earlier processes of this host are on trial."""
        self.is_outdated = False
        """Whether the last consistent read has found other data than the host has."""
        self._name = name
        self._has_read = False
        self._counted = 0
        self._first_seen: dict[int, float] = {}
        """When this host first saw each claim."""
        self._verified: tuple[int, Inputs] | None = None

    @property
    def hosts(self) -> int:
        """The size of the fleet, or 0 if it is unknown."""
        return self.shared.state.hosts or self._counted

    @property
    def rivals(self) -> int:
        """The number of hosts that might make the same write as this one."""
        return max(self.hosts - self.shared.state.done, 1)

    @property
    def running(self) -> list[HostRecord]:
        """The records of the hosts that have started, if they were just read."""
        return [r for r in (self.records or {}).values() if not r.is_starting]

    def observed(
        self,
        now: float,
        shared: Shared,
        live: Set[str] | None,
        records: Mapping[str, HostRecord] | None,
    ) -> None:
        """Record the result of a read."""
        self.shared, self.live, self.records = shared, live, records
        if self._verified is not None and self._verified[0] != shared.ledger_index:
            self._verified = None  # A restore can bring the index back.
        seen = (slot.claim for slot in shared.state.slots.values())
        self._first_seen = {key: self._first_seen.get(key, now) for key in seen}
        members = trial.members.values() if (trial := shared.trial) else ()
        own = {member.session for member in members if member.host == self._name}
        self.predecessors = own & set(self.predecessors) if self._has_read else own
        self._has_read = True
        if live is not None:
            self._counted = max(len(live), 1)

    def verified(self, inputs: Inputs, *, is_same: bool) -> None:
        """Record whether a consistent read has found ``inputs``."""
        self.is_outdated = not is_same
        if is_same:
            self._verified = self.shared.ledger_index, inputs

    def is_verified(self, inputs: Inputs) -> bool:
        """Return whether ``inputs`` were confirmed after the ledger was read."""
        index, verified = self._verified or (-1, {})
        return index == self.shared.ledger_index and inputs.items() <= verified.items()

    @property
    def _is_overridden(self) -> bool:
        """Whether an operator has ended the trial, so that no verdict is awaited."""
        shared, trial = self.shared, self.shared.trial
        is_forced = shared.has_release and not shared.state.halt and shared.state.proven
        has_ended = trial is None or trial.is_over
        return has_ended and (is_forced or shared.state.halt == "aborted")

    def overdue(self, now: float) -> set[str]:
        """Return the holders whose reservation has passed."""
        state, seen = self.shared.state, self._first_seen
        return {
            session
            for session in state.holders
            if (slot := state.slots.get(session)) is None
            or self._is_overridden
            or session in self.predecessors
            or now >= seen[slot.claim] + slot.reserved_s
        }

    def without_dead(self, now: float, session: str) -> Shared:
        """Return the record without dead hosts; ``session`` is this host's."""
        shared, trial = self.shared, self.shared.trial
        if self.live is None:
            return shared
        shared = shared.without_slots(*self.overdue(now) - self.live)
        # A member that is only cut off has its verdict before it loses its slot.
        present = {*self.live, *shared.state.holders, session}
        for key, member in trial.members.items() if trial else ():
            if member.session not in present:
                has_returned = member.session in self.predecessors
                shared = departed(shared, key, has_returned=has_returned)
        return shared
