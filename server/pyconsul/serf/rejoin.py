"""Rejoin the pool from a snapshot after a restart, and reconnect to failed members."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyconsul.serf.member import MemberEvent, Status
from pyconsul.serf.members import MemberTable
from pyconsul.serf.outputs import SnapshotLine
from pyconsul.serf.snapshot import SnapshotState, alive_line

if TYPE_CHECKING:
    from pyconsul.serf.core import Serf

SERVER_RECONNECTS = 16
"""The most attempts per interval that all client agents together make on average."""


class Rejoiner:
    """Writes the Serf snapshot, rejoins from it, and reconnects to failed members."""

    def __init__(self, serf: Serf, table: MemberTable, *, writes: bool) -> None:
        """Create the object that rejoins the pool and reconnects to failed members.

        If ``writes`` is true, it also produces the lines of the Serf snapshot file.
        """
        self._serf = serf
        self._table = table
        self._writes = writes
        self._servers: set[str] = set()
        self._seeks_server = False
        self._clock = 0  # as last written
        self._event_clock = 0
        self._query_clock = 0
        self._clock_line_due = False
        self._untried: list[tuple[str, tuple[str, int]]] = []

    def begin(self, snapshot: SnapshotState) -> None:
        """Start rejoining the gossip pool from a Serf snapshot.

        The snapshot's members are tried in random order until one join succeeds. The
        snapshot's Lamport clock values are remembered, so that a clock is written to
        the snapshot file again only after it has advanced.
        """
        self._clock = snapshot.clock
        self._event_clock = snapshot.event_clock
        self._query_clock = snapshot.query_clock
        self._untried = [
            (name, address)
            for name, address in sorted(snapshot.alive.items())
            if name != self._serf.name
        ]
        self._serf.rng.shuffle(self._untried)
        self._serf.at(self._serf.now, self._try_next)

    def cancel(self) -> None:
        """Try no member of the snapshot, because this node already knows its pool."""
        self._untried.clear()

    def reconnect(self) -> None:
        """Try to reconnect to one randomly chosen failed member, or skip this attempt.

        The probability of trying is the number of failed members divided by the number
        of alive members.
        """
        failed = self._table.failed
        if not failed:
            return
        alive = len(self._table) - len(failed) - len(self._table.left)
        if self._serf.rng.random() > len(failed) / max(1, alive):
            return
        self.reconnect_to(self._serf.rng.choice(list(failed)))

    def _seek_server(self) -> None:
        """Try a failed server, and repeat that until a server is alive."""
        table, serf = self._table, self._serf
        servers = list(filter(None, map(table.get, sorted(self._servers))))
        failed = [server.name for server in servers if server.status is Status.FAILED]
        has_server = any(server.status is Status.ALIVE for server in servers)
        self._seeks_server = bool(failed) and not has_server and table.is_staying
        if not self._seeks_server:
            return
        # One of the agents that still reach each other is enough, as gossip informs
        # the rest. After an outage of the whole network, every agent is isolated.
        alive = len(table) - len(table.failed) - len(table.left)
        if serf.rng.random() * max(alive / 2, len(table) / SERVER_RECONNECTS) < 1:
            self.reconnect_to(serf.rng.choice(failed))
        serf.at(serf.now + serf.settings.server_reconnect_interval_s, self._seek_server)

    def _note_servers(self, event: MemberEvent) -> None:
        interval_s = self._serf.settings.server_reconnect_interval_s
        for member in event.members if interval_s else ():
            if event.kind == "reap" or member.tags.get("role") != "consul":
                self._servers.discard(member.name)
                continue
            self._servers.add(member.name)
            if member.status is not Status.ALIVE and not self._seeks_server:
                self._seeks_server = True
                self._serf.at(self._serf.now + interval_s, self._seek_server)

    def reconnect_to(self, name: str) -> None:
        """Exchange state with a member, so that each can refute its failure.

        A leaving node does nothing.
        """
        member = self._table.get(name)
        if member is not None and self._table.is_staying:
            address = (member.host, member.port)
            self._serf.join_without_intent(member.name, address, lambda _: None)

    def note_members(self, event: MemberEvent) -> None:
        """Record a join, leave or failure in the snapshot."""
        self._note_servers(event)
        if not self._writes or event.kind not in ("join", "leave", "failed"):
            return
        for member in event.members:
            if event.kind == "join":
                self._line(alive_line(member.name, (member.host, member.port)))
            else:
                self._line(f"not-alive: {member.name}")

    def note_event(self, ltime: int) -> None:
        """Record a user event's Lamport time in the snapshot."""
        if self._writes and ltime > self._event_clock:
            self._event_clock = ltime
            self._line(f"event-clock: {ltime}")

    def note_query(self, ltime: int) -> None:
        """Record a query's Lamport time in the snapshot."""
        if self._writes and ltime > self._query_clock:
            self._query_clock = ltime
            self._line(f"query-clock: {ltime}")

    def note_clock(self) -> None:
        """Schedule writing the membership Lamport clock to the Serf snapshot file.

        Nothing is scheduled unless the clock has advanced since it was last written.
        """
        if (
            self._writes
            and not self._clock_line_due
            and self._table.clock.time - 1 > self._clock
        ):
            self._clock_line_due = True
            delay = self._serf.settings.clock_line_interval_s
            self._serf.at(self._serf.now + delay, self._write_clock)

    def note_leave(self) -> None:
        """Record in the Serf snapshot that this node left, and write no more lines."""
        if self._writes:
            self._line("leave")
            self._writes = False

    def _write_clock(self) -> None:
        self._clock_line_due = False
        if self._writes:
            self._clock = self._table.clock.time - 1
            self._line(f"clock: {self._clock}")

    def _try_next(self) -> None:
        if self._untried and self._table.is_staying:
            name, address = self._untried.pop()
            self._serf.join_without_intent(name, address, self._tried)

    def _tried(self, error: str) -> None:
        if error:
            # Defer to a tick, because the error can arrive during a memberlist call.
            self._serf.at(self._serf.now, self._try_next)
        else:
            self._untried.clear()

    def _line(self, text: str) -> None:
        # A name with a newline could forge lines; such names are not written.
        if "\n" not in text:
            self._serf.emit(SnapshotLine(text=text))
