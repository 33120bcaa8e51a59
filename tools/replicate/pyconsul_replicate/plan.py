"""Plan the writes and deletes that make a destination match its source.

This module does no I/O. It compares values and flags rather than indexes, so only the
keys that differ are written after a crash, a manual change or a restore. Because
deletes can lose data, :func:`exceeded_limit` limits them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import msgspec

from pyconsul_replicate.model import compile_patterns, is_directory

from .content import Content
from .model import (
    CONFLICT_DIR,
    LEADER_DIR,
    DestinationKey,
    Entry,
    PrefixMapping,
    Rules,
    overlap,
)
from .origin import Origin

FREE_DELETES = 100
FREE_SHARE = 0.1


class Write(msgspec.Struct, frozen=True, gc=False):
    """A check-and-set write at the destination.

    ``index`` is the expected ModifyIndex of the key. An index of 0 means that the key
    must not exist.
    """

    key: str
    value: str
    """The value, base64-encoded."""
    flags: int
    index: int
    ttl: str = ""

    @classmethod
    def of(cls, entry: Entry, key: str, index: int) -> Write:
        """Return the write that copies ``entry`` to ``key``."""
        return cls(key, entry.value or "", entry.flags, index)


class Delete(msgspec.Struct, frozen=True, gc=False):
    """A check-and-set delete at the destination.

    The key is deleted only if its ModifyIndex still equals ``index``.
    """

    key: str
    index: int


class Plan(msgspec.Struct, kw_only=True):
    """The writes, deletes and skipped keys of one replication pass."""

    writes: list[Write] = []
    deletes: list[Delete] = []
    absent: list[str] = []
    """All copies that have no replicated source key, even if they are to be kept."""
    locked: list[str] = []
    """Destination keys that are skipped because a session or lock holds them."""
    locks: list[str] = []
    """Source keys that belong to locks or semaphores."""
    filtered_out: list[str] = []
    """Source keys that ``filter`` excludes."""
    foreign: list[str] = []
    """Destination keys that differ but are skipped because they lack the origin tag."""
    copies: list[str] = []
    """Source keys that are skipped because they are already tagged as copies."""
    expiring: list[str] = []
    """Source keys whose copies lack their TTL."""
    unchanged: int = 0

    @property
    def changes(self) -> int:
        """How many keys are to be written or deleted."""
        return len(self.writes) + len(self.deletes)


class KeyFilter:
    """Decides which keys of a source prefix are replicated.

    The ``content`` attribute applies the ``filter`` and ``rewrite`` settings to
    entries.
    """

    def __init__(self, pair: PrefixMapping, rules: Rules) -> None:
        self.pair = pair
        self.rules = rules
        self._matches = compile_patterns(rules.patterns)
        self.content = Content(rules)
        self.origin: Origin | None = None
        """The origin tags that distinguish copies from local keys, if enabled."""
        own = (LEADER_DIR, CONFLICT_DIR, rules.status_dir)
        self._reserved_prefixes = tuple(name.strip("/") + "/" for name in own if name)
        own = filter(None, (*self._reserved_prefixes, rules.election_key))
        trees = (pair.source, pair.destination)
        self._has_reserved = any(overlap(tree, name) for name in own for tree in trees)
        is_plain = not (rules.excludes or rules.patterns or self._has_reserved)
        self._all_below = is_plain and not pair.only_key and is_directory(pair.source)

    def includes(self, key: str) -> bool:
        """Return whether a source key is replicated."""
        if self._all_below:
            return key.startswith(self.pair.source)
        pair = self.pair
        if not pair.covers_source(key):
            return False
        if self._has_reserved and (
            self._is_reserved(key) or self._is_reserved(pair.to_destination(key))
        ):
            return False
        if key.startswith(self.rules.excludes):
            return False
        return self._matches is None or not self._matches(key)

    def skipped_prefixes(self) -> list[str]:
        """Return prefixes of source keys of which none is replicated."""
        globs = (re.fullmatch(r"(?!re:)([^*?[]*)\*+", p) for p in self.rules.patterns)
        plain = (glob[1] for glob in globs if glob)
        return [*self.rules.excludes, *plain, *self._reserved_prefixes]

    def manages(self, key: str) -> bool:
        """Return whether a destination key maps to a source key that is replicated."""
        pair = self.pair
        return pair.covers_destination(key) and self.includes(pair.to_source(key))

    def selects_destination(self, there: Entry) -> bool:
        """Return whether the destination entry ``there`` passes the ``filter`` rule.

        The filter is evaluated with the key name that the entry would have at the
        source. The replicator does not delete destination entries that fail the filter.
        """
        content = self.content
        if not content.has_filter:
            return True
        key = self.pair.to_source(there.key)
        flags = self.origin.untagged(there.flags) if self.origin else there.flags
        return content.selects(msgspec.structs.replace(there, key=key, flags=flags))

    def is_copy(self, there: Entry) -> bool:
        """Return whether a destination entry was replicated from this job's source.

        The origin tag in the entry's flags decides. If origin tags are disabled, the
        result is always ``True``.
        """
        return self.origin is None or self.origin.is_copy(there.flags)

    def _is_reserved(self, key: str) -> bool:
        return key.startswith(self._reserved_prefixes) or key == self.rules.election_key


def plan(
    accept: KeyFilter, source: Iterable[Entry], destination: Mapping[str, Entry]
) -> Plan:
    """Return the writes and deletes that make the destination match the source.

    ``accept`` selects and maps the keys to replicate. ``destination`` must hold all
    entries of the destination tree.
    """
    pair, rules = accept.pair, accept.rules
    planned = Plan()
    wanted: set[str] = set()
    for given in source:
        if not accept.includes(given.key):
            continue
        target = pair.to_destination(given.key)
        wanted.add(target)
        entry = _prepare_entry(given, accept, planned)
        if entry is None:
            continue
        there = destination.get(target)
        if there is None:
            planned.writes.append(Write.of(entry, target, 0))
        elif there.same_content(entry):
            planned.unchanged += 1
        elif not accept.is_copy(there):
            planned.foreign.append(target)
        elif there.session:
            planned.locked.append(target)
        else:
            planned.writes.append(Write.of(entry, target, there.modify_index))
    for key, there in destination.items():
        if key in wanted or not accept.is_copy(there):
            continue
        planned.absent.append(key)
        if not accept.manages(key) or not accept.selects_destination(there):
            continue
        if there.session or (there.is_lock and rules.locks == "skip"):
            planned.locked.append(key)
        elif rules.delete:
            planned.deletes.append(Delete(key, there.modify_index))
    return planned


def plan_changes(
    accept: KeyFilter,
    changed: Iterable[Entry],
    removed: Iterable[str],
    destination: Mapping[str, DestinationKey],
) -> Plan:
    """Return the writes and deletes that replicate recent changes of the source.

    ``changed`` holds the source's new or modified KV entries, and ``removed`` holds its
    deleted keys. ``destination`` holds the known state of each destination key.
    """
    pair, rules = accept.pair, accept.rules
    planned = Plan()
    for given in changed:
        if not accept.includes(given.key):
            continue
        entry = _prepare_entry(given, accept, planned)
        if entry is None:
            continue
        target = pair.to_destination(entry.key)
        there = destination.get(target)
        if there is not None and not there.is_copy:
            planned.foreign.append(target)
        elif there is not None and there.locked:
            planned.locked.append(target)
        else:
            planned.writes.append(Write.of(entry, target, there.index if there else 0))
    for key in removed:
        target = pair.to_destination(key)
        there = destination.get(target)
        if there is None or not there.is_copy or not accept.includes(key):
            continue
        if there.locked:
            planned.locked.append(target)
        elif rules.delete:
            planned.deletes.append(Delete(target, there.index))
    return planned


def delete_limit(rules: Rules, there: int) -> int:
    """Return how many destination keys one replication pass is allowed to delete.

    The ``max_deletes`` setting gives the limit. If it is unset, the limit is 100 or a
    tenth of ``there`` (the number of keys at the destination), whichever is larger.
    """
    if rules.max_deletes is not None:
        return rules.max_deletes
    return max(FREE_DELETES, int(there * FREE_SHARE))


def exceeded_limit(rules: Rules, deletes: int, recent: int, there: int) -> str:
    """Describe the limit if ``deletes`` and the ``recent`` ones exceed it."""
    if not deletes or deletes + recent <= (
        limit := delete_limit(rules, there + recent)
    ):
        return ""
    earlier = f", and there were {recent} just before" if recent else ""
    return f"the limit is {limit} in one pass{earlier}"


def delete_block_reason(
    pair: PrefixMapping,
    rules: Rules,
    *,
    deletes: int,
    source_keys: int,
    destination_keys: int,
    recent: int = 0,
) -> str:
    """Return why the deletes of a ``kv sync`` run are unsafe, or ``""``."""
    if not deletes or rules.allow_mass_delete:
        return ""
    if not source_keys:
        reason = f'the source "{pair.source or "/"}" is empty (no keys)'
    elif not (reason := exceeded_limit(rules, deletes, recent, destination_keys)):
        return ""
    return f"refusing {deletes} deletes: {reason}; -allow-mass-delete permits them"


def _prepare_entry(entry: Entry, accept: KeyFilter, planned: Plan) -> Entry | None:
    """Return a source KV entry in the form in which it is written to the destination.

    The ``rewrite`` rules in ``accept`` are applied to the value. If origin tags are
    enabled, the source datacenter is recorded in the flags. Returns ``None`` if the
    entry must not be replicated, and then adds its key to the skipped keys of the plan
    ``planned``.
    """
    if not accept.content.selects(entry):
        planned.filtered_out.append(entry.key)
        return None
    if entry.session or entry.is_lock:
        if accept.rules.locks != "copy":
            planned.locks.append(entry.key)
        if accept.rules.locks == "skip":
            return None
    if accept.origin is not None:
        marked = accept.origin.tagged(entry.flags)
        if marked is None:
            planned.copies.append(entry.key)
            return None
        entry = msgspec.structs.replace(entry, flags=marked)
    if entry.ttl:
        planned.expiring.append(entry.key)
    return accept.content.rewritten(entry)
