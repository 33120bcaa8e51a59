"""Read the Raft data of a stopped pyconsul server, without changing its files."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from pyconsul.agent.cluster.log_rules import read_rules
from pyconsul.agent.cluster.way_back import read_applied
from pyconsul.agent.data_dir import read_node_id
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.net.disk.writer import DiskStore
from pyconsul.raft.codec import decode_configuration
from pyconsul.raft.messages import COMMAND, Entry, SnapshotMeta
from pyconsul.state.snapshot import MALFORMED_ERRORS
from pyconsul.state.store import StateStore
from pyconsul.types.errors import CommandError

_READ_BYTES = 1 << 20


class StoppedServer:
    """A server's log, divided at the last entry that is known to be committed."""

    def __init__(self, directory: Path, closing: contextlib.ExitStack) -> None:
        self._directory = directory
        self._store = DiskStore(directory, read_only=True)
        found = self._found = self._store.open()
        closing.callback(self._store.close)
        self.hard_state = found.hard_state
        self.first_index, self.last_index = found.first_index, found.last_index
        self.node_id = read_node_id(directory.with_name("node-id"))
        self._snapshot = found.snapshot or SnapshotMeta(index=0, term=0)
        self.members = self.meta_at(self.last_index).configuration
        self.committed = self.meta_at(self._committed_index())

    def _committed_index(self) -> int:
        if self.members.voters() == frozenset((self.node_id,)):
            return self.last_index
        index, term = read_applied(self._directory)
        is_in_log = self._snapshot.index < index <= self.last_index
        if is_in_log and self.meta_at(index).term == term:
            return index
        return self._snapshot.index

    def meta_at(self, index: int) -> SnapshotMeta:
        """Return the term and members at the snapshot's index or a later one."""
        base = self._snapshot
        if index == base.index:
            return base
        members, members_index = base.configuration, base.configuration_index
        for at, data in self._found.configurations:
            if base.index < at <= index:
                members, members_index = decode_configuration(data), at
        return SnapshotMeta(
            index=index,
            term=[term for first, term in self._found.terms if first <= index][-1],
            configuration=members,
            configuration_index=members_index,
        )

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries from ``first`` to ``last``, inclusive."""
        while first <= last:
            if not (batch := self._store.read(first, last, _READ_BYTES)):
                raise StoreError(f"log entry {first} is missing")
            yield from batch
            first = batch[-1].index + 1

    def later_entries(self) -> Iterator[Entry]:
        """Yield the entries about which only the next leader can decide."""
        return self.entries(self.committed.index + 1, self.last_index)

    def load_committed(self, state: StateStore) -> None:
        """Fill an empty store with the state at ``committed``, as a start would."""
        read_rules(self._directory, state)
        if self._found.snapshot is not None:
            state.restore(self._store.snapshots.read(self._snapshot))
        committed = self.entries(self._snapshot.index + 1, self.committed.index)
        for index, command in commands_in(committed, state):
            # A running server also skips a command that it cannot read.
            with contextlib.suppress(CommandError, *MALFORMED_ERRORS):
                state.apply(index, command)


def commands_in(
    entries: Iterator[Entry], state: StateStore
) -> Iterator[tuple[int, bytes]]:
    """Yield each command with its index. ``state`` buffers the chunks of large ones."""
    for entry in entries:
        command = entry.data if entry.type == COMMAND else None
        if command is not None and entry.extensions:
            try:
                command = state.add_chunk(entry.term, command, entry.extensions)
            except CommandError:
                continue  # A checkpoint of Consul's log verification.
        if command is not None:
            yield entry.index, command
