"""Compare a prefix with its wanted values, print the plan and apply it."""

from __future__ import annotations

import asyncio
import difflib
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from pyconsul_client.advice import mentions_denial
from pyconsul_client.errors import ApiError, ClientError, OptionsError
from pyconsul_support.system.terminal import printable

from ..batches import Operation, batches, size_of, too_large
from ..delete_guard import RecentDeletes
from ..errors import IncompletePassError, write_error
from ..model import Entry, PrefixMapping, Rules
from ..plan import Delete, KeyFilter, Plan, Write, delete_block_reason, plan
from ..report import size
from ..store import Store
from . import commit_key, undo
from .selection import Selection
from .snapshot import Severity, Snapshot, SourceError
from .terminal import Terminal

MAX_PASSES = 5
IN_FLIGHT = 4
"""The number of concurrent transactions, which share the servers' disk writes."""
LOCKED = "the keys marked with ! are locked and were not changed"
Stored = Mapping[str, Entry]
Kept = Mapping[str, str]
"""The keys without a file that a plan keeps, each with the reason."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one ``kv sync`` command."""

    prefix: str
    """Ends with a slash, or is empty for the whole KV store."""
    rules: Rules
    undo_file: Path | None
    selection: Selection = msgspec.field(default_factory=Selection)
    check: bool = False
    watch: bool = False
    diff: bool = False
    stale: bool = False
    commit_key: str = ""
    """The key that records the last commit that was synced completely."""


class SyncJob:
    """Changes one prefix. Each method returns whether the prefix ends without drift."""

    def __init__(self, store: Store, settings: Settings, terminal: Terminal) -> None:
        self.store = store
        self.settings = settings
        self.applied = 0
        """The number of keys that the current run has written or deleted."""
        self.is_writing = False
        """Whether a run is in progress and has started to write."""
        self.written: dict[str, str | None] = {}
        """The base64 value of each key that a single run changes, or ``None``."""
        self.compared_index = 0
        """The index of the prefix at the last run that made all its changes."""
        self._terminal = terminal
        self._show = terminal.show
        self._recent = RecentDeletes()
        self._changes: dict[str, undo.Change] = {}
        """The changes of the current run, which continues across retries."""
        self._last_report = ""
        self._blocked = ""
        self._warnings: list[str] = []
        self._asks = terminal.has_user and not settings.check
        """Whether a user decides on a large deletion. A watch asks only at first."""
        self._prunable = 0
        """The number of stored keys that are present or absent at the source."""
        self._last_commit: tuple[str, str] | None = None

    async def sync(self, snapshot: Snapshot) -> bool:
        """Make the prefix equal to a snapshot of the source."""
        settings = self.settings
        wanted = {
            settings.prefix + key: b64encode(data).decode()
            for key, data in snapshot.values.items()
        }
        if settings.commit_key in wanted:
            raise SourceError(f'a file sets the -commit-key "{settings.commit_key}"')
        warnings = snapshot.warnings()
        for text in warnings if warnings != self._warnings else ():
            self._terminal.warn(text)
        self._warnings = warnings
        records_commit = bool(settings.commit_key) and not settings.check
        if records_commit:
            key = settings.commit_key
            self._last_commit = key, await commit_key.read(self.store, key)
        try:
            is_equal = await self._run(
                lambda stored: self._plan(snapshot, wanted, stored), settings.undo_file
            )
            if self._blocked:
                raise IncompletePassError(self._blocked)
            if records_commit and is_equal:
                await self._record_commit(settings.commit_key, snapshot.commit)
        finally:
            self.is_writing = False
        return is_equal

    async def undo(self, record: undo.Record, *, force: bool) -> bool:
        """Restore the values from before the recorded run."""
        settings = self.settings
        changes = {
            key: change
            for key, change in record.changes.items()
            if not settings.selection.leaves_alone(key.removeprefix(settings.prefix))
        }
        chosen = undo.Record(record.prefix, changes)

        def make_plan(stored: Stored) -> tuple[Plan, Kept]:
            planned = undo.plan_undo(chosen, stored, force=force)
            self._check_excludes(planned, [*stored, *record.changes])
            return planned, {}

        is_equal = await self._run(make_plan, None)
        # After a partial undo, the keys are not those of the previous commit.
        is_whole = is_equal and len(changes) == len(record.changes)
        if record.commit and is_whole and not settings.check:
            await self._record_commit(*record.commit)
        return is_equal

    def _check_excludes(self, planned: Plan, known: Collection[str]) -> None:
        start = len(self.settings.prefix)
        changed = [step.key[start:] for step in (*planned.writes, *planned.deletes)]
        try:
            self.settings.selection.check_excludes([k[start:] for k in known], changed)
        except ValueError as error:
            raise OptionsError(f"-exclude: {error}") from error

    def _plan(
        self, snapshot: Snapshot, wanted: Mapping[str, str], stored: Stored
    ) -> tuple[Plan, Kept]:
        """Return the plan, and the keys without a file that the plan keeps."""
        settings, prefix = self.settings, self.settings.prefix
        # Files have no flags, so an existing key keeps its own.
        source = (
            Entry(
                key=key,
                modify_index=0,
                value=value,
                flags=stored[key].flags if key in stored else 0,
            )
            for key, value in wanted.items()
        )
        pair = PrefixMapping(source=prefix, destination=prefix)
        planned = plan(KeyFilter(pair, Rules()), source, stored)
        planned.locked = [key for key in planned.locked if key in wanted]
        planned.locked += [
            key for key in planned.locks if (stored[key].value or "") != wanted[key]
        ]
        planned.deletes, kept = self._prune(snapshot, planned.deletes, stored)
        self._check_excludes(
            planned, [*stored, *(prefix + n for n in snapshot.unknown)]
        )
        self._prunable = len(planned.deletes) + len(wanted.keys() & stored.keys())
        self._blocked = delete_block_reason(
            PrefixMapping(source=snapshot.name, destination=prefix),
            settings.rules,
            deletes=len(planned.deletes),
            recent=self._recent.count(),
            source_keys=len(wanted),
            destination_keys=len(stored),
        )
        deletes = len(planned.deletes)
        if self._needs_consent(deletes) and not (self._asks or settings.check):
            self._blocked = self._blocked or (
                f"refusing to delete {self._share(deletes)}; check the source and the "
                f"prefix, or permit it with -max-deletes={deletes}"
            )
            # New keys must not dilute the share, or the next run would delete.
            added = sum(not write.index for write in planned.writes)
            if settings.watch and not _is_most(deletes, self._prunable + added):
                planned.writes = [write for write in planned.writes if write.index]
                self._blocked += f"; {_count(added, 'new key')} must also wait"
        if self._blocked and settings.watch:
            planned.deletes = []  # Other drift is still repaired.
        return planned, kept

    def _needs_consent(self, deletes: int) -> bool:
        rules = self.settings.rules
        is_permitted = rules.allow_mass_delete or rules.max_deletes is not None
        return _is_most(deletes, self._prunable) and not is_permitted

    def _share(self, deletes: int) -> str:
        prefix = self.settings.prefix or "/"
        return f'{deletes} of {self._prunable} synced keys under "{prefix}"'

    def _prune(
        self, snapshot: Snapshot, extra: list[Delete], stored: Stored
    ) -> tuple[list[Delete], Kept]:
        """Divide the keys without a file into those to delete and those to keep."""
        settings = self.settings
        deletes: list[Delete] = []
        kept: dict[str, str] = {}
        start = len(settings.prefix)
        unknowns = snapshot.unknown_among([delete.key[start:] for delete in extra])
        for delete in extra:
            key = delete.key
            # The web UIs create an empty key for a new folder.
            if key == settings.commit_key or (key[-1] == "/" and not stored[key].value):
                continue
            if unknown := unknowns.get(key[start:]):
                path, why = unknown
                if why.severity is Severity.ERROR and settings.rules.delete:
                    raise SourceError(f"{snapshot.name}/{path} {why.reason}")
                if why.severity is not Severity.SILENT:
                    reason = why.reason.partition(";")[0]
                    kept[key] = f"kept: {path or snapshot.name} {reason}"
            elif settings.rules.delete:
                deletes.append(delete)
            else:
                kept[key] = "no file; -prune deletes it"
        return deletes, kept

    async def _run(
        self, make_plan: Callable[[Stored], tuple[Plan, Kept]], undo_file: Path | None
    ) -> bool:
        settings = self.settings
        confirmed: set[str] = set()
        for _ in range(MAX_PASSES):
            listing = await self.store.entries(
                settings.prefix, consistent=not settings.stale
            )
            stored = {entry.key: entry for entry in listing.entries}
            planned, kept = await asyncio.to_thread(make_plan, stored)
            self._report(planned, stored, kept)
            deleted = {delete.key for delete in planned.deletes}
            if not (self._blocked or deleted <= confirmed):
                await self._confirm(len(deleted))
                confirmed = deleted
            # Blocked deletes suggest the wrong directory, so its writes are wrong too.
            if settings.check or (self._blocked and not settings.watch):
                return not (planned.changes or planned.locked)
            if not planned.changes or await self._apply(planned, stored, undo_file):
                if self.applied:
                    self._show(f"Applied {_count(self.applied, 'change')}.")
                self.applied, self._changes, self._asks = 0, {}, False
                if not self._blocked:
                    self.compared_index = listing.index
                return not planned.locked
            self._show("Another client changed a key; planning again.")
        raise IncompletePassError(f'other clients keep changing "{settings.prefix}"')

    async def _confirm(self, deletes: int) -> None:
        """Warn if a sync deletes most of the prefix; raise if the user declines."""
        rules = self.settings.rules
        if rules.allow_mass_delete or not _is_most(deletes, self._prunable):
            return
        self._terminal.warn(
            f"THIS RUN DELETES MOST OF THE PREFIX: {self._share(deletes)}. "
            "Check the source and the prefix."
        )
        asks = self._asks and self._needs_consent(deletes)
        if asks and not await self._terminal.confirm(f"Delete {deletes} keys?"):
            raise ClientError(
                "the deletes were not confirmed; -allow-mass-delete skips the question"
            )

    async def _record_commit(self, key: str, commit: str) -> None:
        if await commit_key.write(self.store, key, commit) and commit:
            self._show(printable(f"Recorded commit {commit} in {key}."))

    def _report(self, planned: Plan, stored: Stored, kept: Kept) -> None:
        lines = [
            printable(line)
            for line in _describe(planned, stored, kept, diff=self.settings.diff)
        ]
        # A watch compares after every change, including its own writes.
        notes = "\n".join(sorted((*kept, *planned.locked))) + "\n"
        if planned.changes or notes != self._last_report:
            self._show("\n".join(lines))
        self._last_report = notes

    async def _apply(
        self, planned: Plan, stored: Stored, undo_file: Path | None
    ) -> bool:
        """Record and commit a plan; return ``False`` if a check-and-set failed."""
        self.is_writing = True
        if not self.settings.watch:
            self.written |= {delete.key: None for delete in planned.deletes}
            self.written |= {write.key: write.value for write in planned.writes}
        if undo_file is None:
            return await self._commit(planned)
        previous = None
        with suppress(undo.UndoError):
            previous = undo.load(undo_file, self.settings.prefix)
        self._changes |= undo.changes_of(planned, stored)
        record = undo.Record(self.settings.prefix, self._changes, self._last_commit)
        undo.save(undo_file, record)
        try:
            return await self._commit(planned)
        except ApiError as error:
            if previous and not self.applied and not error.retryable:
                undo.save(undo_file, previous)  # A rejected run is not the last run.
            raise

    async def _commit(self, planned: Plan) -> bool:
        # The largest value goes first, so that nothing changes if the agent rejects it.
        for write in sorted(filter(too_large, planned.writes), key=size_of)[::-1]:
            if not await self._write_large(write):
                return False
        small = [write for write in planned.writes if not too_large(write)]
        waiting = list(batches([*small, *planned.deletes]))[::-1]
        errors: list[ClientError] = []
        is_clean = True

        async def commit_batches() -> None:
            nonlocal is_clean
            try:
                while waiting and is_clean and not errors:
                    is_clean = await self._commit_batch(waiting.pop()) and is_clean
            except ClientError as error:
                errors.append(error)

        await asyncio.gather(*(commit_batches() for _ in range(IN_FLIGHT)))
        if errors:
            raise errors[0]
        return is_clean

    async def _write_large(self, write: Write) -> bool:
        try:
            is_written = await self.store.write_large(write)
        except ApiError as error:
            raise ApiError(error.status, f"{write.key}: {error.text}") from error
        self.applied += is_written
        return is_written

    async def _commit_batch(self, batch: list[Operation]) -> bool:
        _, failed = await self.store.commit(batch)
        for position, reason in failed.items():
            if mentions_denial(reason):
                raise write_error(batch[position].key, reason)
            if "index is stale" not in reason:
                raise ApiError(409, f"{batch[position].key[:200]}: {reason}")
        if not failed:
            self.applied += len(batch)
            self._recent.add(sum(not isinstance(step, Write) for step in batch))
        return not failed


def _is_most(deletes: int, total: int) -> bool:
    return 1 < deletes <= total < 2 * deletes


def _describe(
    planned: Plan, stored: Stored, kept: Kept, *, diff: bool
) -> Iterator[str]:
    """Yield the lines of a plan. Values can be secret, so only ``diff`` shows them."""
    after: dict[str, str | None] = {delete.key: None for delete in planned.deletes}
    after |= {write.key: write.value for write in planned.writes}
    for key, value in sorted(after.items()):
        before = stored[key].value if key in stored else None
        if value is None:
            yield f"- {key} ({_count(size(before), 'byte')})"
        elif key in stored:
            yield f"~ {key} ({size(before)} to {_count(size(value), 'byte')})"
        else:
            yield f"+ {key} ({_count(size(value), 'byte')})"
        if diff:
            changes = difflib.unified_diff(_lines(before), _lines(value), n=1)
            yield from (f"    {line}" for line in list(changes)[2:] if line[0] != "@")
    yield from (f"! {key} (differs, but is locked)" for key in sorted(planned.locked))
    yield from (f"? {key} ({reason})" for key, reason in kept.items())
    added = sum(not write.index for write in planned.writes)
    yield (
        f"Plan: {added} to add, {len(planned.writes) - added} to change, "
        f"{len(planned.deletes)} to delete, {planned.unchanged} unchanged."
    )


def _lines(value: str | None) -> list[str]:
    text = b64decode(value or "").decode(errors="backslashreplace")
    return text.split("\n") if text else []


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
