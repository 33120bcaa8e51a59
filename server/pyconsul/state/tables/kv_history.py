"""Record KV writes in the histories of the selected prefixes, and snapshot them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sized
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.state.memdb.journal import Journal
from pyconsul.state.memdb.key_encoding import to_byte_key
from pyconsul.state.memdb.ordered import Chunk
from pyconsul.state.tables.kv_dates import Dating
from pyconsul.state.tables.kv_versions import (
    LARGE_DELETION,
    TREE,
    VERSION_BYTES,
    PastVersion,
    PrefixHistory,
    TreeDeletion,
    size_of,
    size_of_row,
    span,
    written,
)
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain
from pyconsul.types.kv.history import HistoryCommand, Retention, UndonePeriod
from pyconsul.types.messages import Row
from pyconsul.types.records import DirEntry, Stamp

TABLE = "kv-history"
"""The name of the index and the watch cell of changes that are not KV writes."""
PREFIXES_MAX = 64
"""The most prefixes with a history; it determines the effect of a Raft command."""
_SPARE_HINTS = 1024


class KVHistory:
    """The histories of all selected prefixes, which do not overlap."""

    def __init__(self, journal: Journal, hidden_prefix: str, rows: Sized) -> None:
        self._rows = rows
        self._journal = journal
        self._hidden = hidden_prefix
        self.prefixes: dict[str, PrefixHistory] = {}
        """The histories by ``to_byte_key(prefix)``."""
        self.pending: list[Callable[[], PrefixHistory]] = []
        """The steps that record the current command's writes once it has succeeded."""
        self.undated: list[PastVersion] = []
        """The keys that a session's end deleted, whose command had no time."""
        self.dating: Dating | None = None
        """``None`` while the commands follow the original rule."""
        self.undone: list[UndonePeriod] = []
        """The periods that restores have undone, in which no value is known."""
        self._last = Stamp()
        self._loading: PrefixHistory | None = None

    def covering(self, name: str) -> PrefixHistory | None:
        """Return the history that has a key or a whole prefix, or ``None``."""
        for prefix, history in self.prefixes.items():
            if name.startswith(prefix):
                return None if name.startswith(self._hidden) else history
        return None

    def dating_at(self, index: int, given: Stamp | None) -> tuple[Dating | None, int]:
        """Return the ``dating`` after a command with a stamp, and its stored time."""
        if given is None or given.clock is None:
            return self.dating, max(given.time if given else 0, self._last.time + 2)
        dating = self.dating or Dating()
        return dating.advance(self._last, index, given.time, given.clock)

    def _stamp(self, index: int, given: Stamp | None) -> Stamp:
        """Return the stamp to store for a command."""
        last = self._last
        if last.index == index:
            return last
        self.dating, time = self.dating_at(index, given)
        accessor_id = given.accessor_id if given else ""
        self._last = Stamp(index=index, time=time, accessor_id=accessor_id)
        if self.undated:
            jumps = self.dating.jumps if self.dating else ()
            until = jumps[-1].before if jumps and jumps[-1].index == index else time
            for version in self.undated:
                version.ended = replace(version.ended, time=until - 1)
            self.undated = []
            self._journal.bump(TABLE, index)
        return self._last

    def _age(self, stamp: Stamp) -> int:
        now = self._last.time
        return now - stamp.time if self.dating is None else self.dating.age(stamp, now)

    def needs_trim(self, index: int, now: Stamp) -> bool:
        """Return whether a ``trim`` command would record or drop anything."""
        dating, time = self.dating_at(index, now)
        known = self.dating.jumps if self.dating else []
        if self.undated or (dating is not None and dating.jumps != known):
            return True

        def age(stamp: Stamp) -> int:
            return time - stamp.time if dating is None else dating.age(stamp, time)

        return any(history.excess(age) for history in self.prefixes.values())

    # -- KV writes

    def on_write(
        self, index: int, name: str, old: DirEntry | None, new: DirEntry
    ) -> Stamp | None:
        """Record that ``new`` replaces ``old``, and return the new entry's stamp."""
        history = self.covering(name)
        if history is None:
            return None
        if old is not None and old.value == new.value and old.flags == new.flags:
            has_second_rule = new.stamp is not None and new.stamp.clock is not None
            if old.ttl == new.ttl or not has_second_rule:
                return written(old)  # Locks and TTL renewals are not versions.
        stamp = self._stamp(index, new.stamp)
        if history.changes is not None:
            self._hint(history, index, name)
        if old is not None:
            self._defer(partial(self._record, history, name, old, stamp, False))
        return stamp

    def on_delete(self, index: int, name: str, old: DirEntry, by: Stamp | None) -> None:
        """Record the deletion of a key."""
        if (history := self.covering(name)) is not None:
            stamp = Stamp(index=index) if by is None else self._stamp(index, by)
            self._defer(partial(self._record, history, name, old, stamp, True))

    def on_delete_tree(
        self, index: int, prefix: str, removed: list[Chunk[Row]], by: Stamp | None
    ) -> None:
        """Record a recursive delete, which can span several selected prefixes."""
        for selected, history in self.prefixes.items():
            if selected.startswith(prefix) or prefix.startswith(selected):
                common, stamp = max(prefix, selected), self._stamp(index, by)
                self._defer(partial(self._record_tree, history, common, removed, stamp))

    def _defer(self, step: Callable[[], PrefixHistory]) -> None:
        self.pending.append(step)
        if self._journal.undo is not None:
            self._journal.undo.append(self.pending.pop)

    def _record(
        self,
        history: PrefixHistory,
        name: str,
        old: DirEntry,
        ended: Stamp,
        is_deleted: bool,
    ) -> PrefixHistory:
        # No reader ever saw a value that its own transaction replaced.
        if old.stamp is None or old.stamp.index != ended.index:
            version = PastVersion(old, ended, is_deleted)
            history.record(name, version)
            if not ended.time:
                self.undated.append(version)
        elif is_deleted and self.dating is not None:
            history.mark_deleted(name, ended.index)
        if is_deleted:
            self._hint(history, ended.index, name)
        return history

    def _hint(self, history: PrefixHistory, index: int, name: str) -> None:
        """Extend a history's list of changes, or drop one that is mostly outdated."""
        if history.changes is None:
            return
        hints = history.changes.hints
        hints.append((index, name))
        most = len(self._rows) + 2 * history.size // VERSION_BYTES
        if len(hints) > 2 * most + _SPARE_HINTS:
            history.drop_changes()
            self._release(history)

    def _record_tree(
        self, history: PrefixHistory, prefix: str, removed: list[Chunk[Row]], at: Stamp
    ) -> PrefixHistory:
        parts = [(chunk, span(chunk.keys, prefix, True)) for chunk in removed]
        count = sum(part.stop - part.start for _, part in parts)
        if count * VERSION_BYTES > history.retention.max_bytes:
            history.add_gap(prefix, True, at)
            return history
        tree = TreeDeletion(prefix, at)
        for chunk, part in parts:
            names, rows, size = chunk.keys, chunk.values, chunk.size
            hidden = span(names, self._hidden, True)
            # Only a chunk at the edge of the prefix is read row by row.
            if part.stop - part.start < len(names) or hidden.start < hidden.stop:
                names, rows = names[part], rows[part]
                hidden = span(names, self._hidden, True)
                del names[hidden], rows[hidden]
                size = sum(map(size_of_row, rows))
            tree.names += names
            tree.entries.add_part(rows)
            tree.size += size
        if len(tree.names) > LARGE_DELETION:
            history.record_tree(tree)
            self._hint(history, at.index, TREE)
        else:
            for name, entry in zip(tree.names, tree.entries, strict=True):
                self._record(history, name, entry, at, True)
        return history

    def commit(self, index: int) -> None:
        """Record the writes of the command that has just succeeded."""
        steps, self.pending = self.pending, []
        for history in {step() for step in steps}:
            if history.size > history.retention.max_bytes:
                self._trim(index, history)
            if history.discarded:
                self._release(history)

    def _trim(self, index: int, history: PrefixHistory) -> None:
        if history.trim(self._age):
            self._journal.bump(TABLE, index)

    def _release(self, history: PrefixHistory) -> None:
        self._journal.discarded += history.discarded
        history.discarded = []

    # -- the history's own command

    def apply(self, index: int, command: HistoryCommand) -> int:
        """Apply a command, and return the number of versions that it purged."""
        count, prefix = 0, to_byte_key(command.retention.prefix)
        if command.op not in ("enable", "disable", "purge", "trim"):
            raise UnknownCommandError(f"KV history operation {command.op!r}")
        if command.op == "enable" and (problem := self.conflict(command.retention)):
            raise CommandError(problem)
        if command.stamp.clock is not None:
            self._reset_if_unused()
        stamp = self._stamp(index, command.stamp)
        if command.op == "enable":
            new = PrefixHistory(command.retention, stamp)
            self.prefixes.setdefault(prefix, new).retention = command.retention
        elif command.op == "disable" and prefix in self.prefixes:
            self._journal.discarded += self.prefixes.pop(prefix).clear()
        name = to_byte_key(command.key)
        for history in self.prefixes.values():
            if command.op == "purge" and not count:
                count = history.purge(name, command.recurse, stamp)
            elif command.op == "trim":
                history.trim(self._age)
            self._release(history)
        self._journal.bump(TABLE, index)
        if self.dating is not None:
            self._reset_if_unused()
        return count

    def _reset_if_unused(self) -> None:
        """Forget the times without a prefix, because a snapshot would lack them."""
        if not self.prefixes:
            self._last, self.dating = Stamp(), None

    def conflict(self, retention: Retention) -> str:
        """Return the reason why a prefix cannot be selected, or ``""``."""
        prefix = to_byte_key(retention.prefix)
        if min(retention.max_versions, retention.max_age, retention.max_bytes) < 1:
            return "the bounds of a history must be positive"
        if prefix in self.prefixes:
            return ""
        for other, history in self.prefixes.items():
            if other.startswith(prefix) or prefix.startswith(other):
                return (
                    f'the prefix "{retention.prefix}" overlaps '
                    f'"{history.retention.prefix}", which already has a history'
                )
        if len(self.prefixes) >= PREFIXES_MAX:
            return f"at most {PREFIXES_MAX} prefixes can have a history"
        return ""

    def free(self) -> None:
        """Free all versions in small steps."""
        while self.prefixes:
            batches = [*self.prefixes.popitem()[1].clear()]
            while batches:
                batches.pop()

    # -- snapshots

    def capture(self) -> Callable[[], Iterator[Plain]]:
        """Copy the references, and return a function that yields the snapshot's parts.

        The fields that later commands set on a version get the same values again when
        those commands are replayed.
        """
        last = self._last
        dating = {} if self.dating is None else {"Dating": to_plain(self.dating)}
        copies = [
            (history.retention, history.since, {**history.gaps}, history.queue.values())
            for history in self.prefixes.values()
        ]

        def parts() -> Iterator[Plain]:
            for retention, since, gaps, items in copies:
                yield {
                    "Retention": to_plain(retention),
                    "Since": to_plain(since),
                    "Last": to_plain(last),
                    "Gaps": [[*key, to_plain(until)] for key, until in gaps.items()],
                    **dating,
                }
                for item in items:
                    yield from _item_parts(item)

        return parts

    def load(self, part: Plain) -> None:
        """Load one part of a snapshot. A prefix precedes its versions."""
        if "Retention" in part:
            retention = from_plain(part["Retention"], Retention)
            if problem := self.conflict(retention):
                raise ValueError(problem)
            history = PrefixHistory(retention, from_plain(part["Since"], Stamp))
            for name, recurse, until in part["Gaps"]:
                history.gaps[str(name), bool(recurse)] = from_plain(until, Stamp)
            self.prefixes[to_byte_key(retention.prefix)] = self._loading = history
            self._last = from_plain(part["Last"], Stamp)
            if "Dating" in part:
                self.dating = from_plain(part["Dating"], Dating)
            return
        if (history := self._loading) is None:
            raise ValueError("a KV version precedes its prefix")
        if "Tree" in part:
            ended = from_plain(part["Ended"], Stamp)
            history.add_tree(TreeDeletion(str(part["Tree"]), ended))
            return
        entry = from_plain(part["Entry"], DirEntry)
        if "Ended" not in part:
            tree, size = next(reversed(history.trees.values()), None), size_of((entry,))
            if tree is None:
                raise ValueError("a deleted key precedes its deletion")
            tree.names.append(to_byte_key(entry.key))
            tree.entries.append(entry)
            tree.size += size
            history.size += size
            return
        version = PastVersion(
            entry, from_plain(part["Ended"], Stamp), bool(part["Deleted"])
        )
        if lost := part["Lost"]:
            version.lost = from_plain(lost[0], Stamp), from_plain(lost[1], Stamp)
        history.add(to_byte_key(entry.key), version)
        if not version.ended.time:
            self.undated.append(version)


def _item_parts(item: PastVersion | TreeDeletion) -> Iterator[dict[str, Any]]:
    if isinstance(item, TreeDeletion):
        yield {"Tree": item.prefix, "Ended": to_plain(item.ended)}
        yield from ({"Entry": to_plain(entry)} for entry in item.entries)
    else:
        yield {
            "Entry": to_plain(item.entry),
            "Ended": to_plain(item.ended),
            "Deleted": item.is_deleted,
            "Lost": [to_plain(stamp) for stamp in item.lost or ()],
        }
