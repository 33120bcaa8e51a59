"""What changed lately, and since when a check is as it is: in memory only.

Consul keeps no times, and a check's index moves with its output. So each server notes
the time when it applies a change. What was in its log before it started has none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from pyconsul.state.memdb.journal import News
from pyconsul.state.memdb.watch import Cell, CellIndex
from pyconsul.state.store import StateStore
from pyconsul.types.internal import Change
from pyconsul.types.records import DirEntry, HealthCheck, Node, NodeService
from pyconsul_client.limits import Limit

CHANGES = 500
"""Changes that a server remembers, as many of keys again; the oldest go first."""

SINCE = Limit(20_000, "remembered_checks")
"""Checks of which a server knows since when they are as they are; the oldest go."""

_SIDECAR = "connect-proxy"


class History:
    """What a server remembers of the changes that it applied."""

    def __init__(self, state: StateStore, now: Callable[[], int]) -> None:
        self._state = state
        self._now = now
        self._old: int | None = None
        """The last index of the log at the start; nothing is known of what is older."""
        self._leader = ""
        self._waiting = CellIndex()
        self.cell = Cell(self._waiting, "changes")
        self.started = now()
        self.index = 1
        self.since: dict[str, int] = {}
        self._changes: deque[Change] = deque(maxlen=CHANGES)
        self._keys: dict[str, Change] = {}
        """By key: one that is written all the time does not hide the others."""

    def changes(self) -> list[Change]:
        """Return all, the latest first."""
        found = [*self._changes, *self._keys.values()]
        return sorted(found, key=lambda change: -change.at)

    # -- what happens

    def leads(self, address: str, last_index: int) -> None:
        """Take note of the leader; the first shows where the old log ends."""
        if self._old is None:
            self._old = last_index
        if address and address != self._leader:
            known, self._leader = self._leader, address
            if known:
                self._changes.append(
                    Change(at=self._now(), kind="leader", state="elected", name=address)
                )
                self._fire()

    def take(self, index: int, news: Sequence[News]) -> None:
        """Take note of what a command changed."""
        if self._old is None or index <= self._old:
            return
        self.index = index
        now = self._now()
        gone = {old.node for _, old, new in news if new is None and type(old) is Node}
        for node, old, new in news:
            one = new or old
            if type(one) is DirEntry:
                self._key(now, old, new)
            elif type(one) is HealthCheck:
                self._check(now, old, new)
            elif type(one) is Node:
                state = "registered" if old is None else "removed"
                self._changes.append(
                    Change(at=now, kind="node", state=state, name=one.node)
                )
            elif type(one) is NodeService and one.kind != _SIDECAR and node not in gone:
                state = "registered" if old is None else "removed"
                change = Change(
                    at=now,
                    kind="service",
                    state=state,
                    name=one.id,
                    node=node,
                    service=one.service,
                )
                self._changes.append(change)
        self._fire()

    def _check(
        self, now: int, old: HealthCheck | None, new: HealthCheck | None
    ) -> None:
        if new is None:
            if old is not None:
                self.since.pop(f"{old.node}/{old.check_id}", None)
            return
        name = f"{new.node}/{new.check_id}"
        before = self.since.pop(name, 0)
        self.since[name] = now
        if SINCE.is_below(len(self.since)):
            del self.since[next(iter(self.since))]
        if old is None:
            return
        change = Change(
            at=now,
            kind="check",
            state=new.status,
            name=new.service_id or new.name or new.check_id,
            node=new.node,
            service=new.service_name,
            after=now - before if before else 0,
        )
        self._changes.append(change)

    def _key(self, now: int, old: DirEntry | None, new: DirEntry | None) -> None:
        one = new or old
        assert one is not None
        kind, state, holder = "key", "written" if new else "deleted", ""
        before, after = old.session if old else "", new.session if new else ""
        if before != after:
            kind, state = "lock", "taken" if after else "released"
            found = self._state.session_get(after or before).value
            holder = found[0].node if found else ""
        self._keys.pop(one.key, None)
        self._keys[one.key] = Change(
            at=now, kind=kind, state=state, name=one.key, node=holder
        )
        if len(self._keys) > CHANGES:
            del self._keys[next(iter(self._keys))]

    def _fire(self) -> None:
        for waiter in self._waiting.take(self.cell.name):
            waiter.fire()
