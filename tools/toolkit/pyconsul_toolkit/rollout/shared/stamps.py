"""Identify the state of each source of a host's configuration.

A *source* is a key, a prefix, a Vault secret or the host's templates. Its name is
``key:PATH``, ``prefix:PATH``, ``secret:PATH`` or ``templates``, and a KV source in
another datacenter starts with ``key@DC:`` or ``prefix@DC:``. A group (see
``groups.py``) is also a source.

A *stamp* identifies one state of a source, and is published. It never depends on a
key's or a secret's value, because a hash would let its reader test guesses. A *digest*
does, so it is keyed and stays on the host.
"""

from __future__ import annotations

import os
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from hashlib import blake2b, scrypt
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Struct

from pyconsul_client.records import KVPair

from .groups import groups_of

TEMPLATES = "templates"
SECRET = "secret:"
SECRETS = SECRET, "secrets:"
"""The starts of the names of a secret and of a group of secrets."""
ABSENT = "absent"
"""The stamp of a source that has no keys, or of a secret that does not exist."""
EARLY = "early"
"""The stamp and digest of a source whose state a host runs, but has not accepted."""


class Mark(Struct, frozen=True, array_like=True):
    """A stamp, and a Raft index or a secret's version at which the source had it."""

    stamp: str
    index: int = 0


class Input(Struct, frozen=True, array_like=True):
    """A source as one host has read it."""

    mark: Mark | None
    """``None`` for a secret without a version, until the hosts have numbered it."""
    digest: str
    keys: dict[str, int] = {}
    """The modify index of each key of a KV source. It stays on the host."""
    version: int = 0
    """The Raft index of the last change to keys of the rollout's datacenter."""

    @property
    def is_counted(self) -> bool:
        """Whether the source has no version, so that the hosts number its values."""
        return self.mark is None or self.mark.stamp.startswith("#")


Marks = Mapping[str, Mark]
Inputs = dict[str, Input]


class Candidate[T](Struct, eq=False):
    """A host's data, and the inputs from which the tool has built it."""

    data: T
    reads: Inputs = {}
    """Each source that the tool has read. Change it with ``add`` and ``remove``."""
    version: int | None = None
    """The Raft index of the last change to its keys, for people and older hosts."""
    is_incomplete: bool = False
    """Whether the tool has no output yet, because it waits for data to be created."""
    regrouped: dict[str, set[str]] = {}
    """The stamps that each group had before its members were added or removed."""
    is_early: bool = False
    """Whether the host runs it before its turn; see ``as_early``."""
    _inputs: Inputs = {}
    _groups: dict[str, list[str]] = {}
    _is_grouped: bool = False

    @property
    def inputs(self) -> Inputs:
        """The sources of the protocol: ``reads``, with groups if there are too many."""
        if not self._is_grouped:
            self._is_grouped, self._groups = True, groups_of(self.reads)
            before, self._inputs = self._inputs, _combined(self.reads, self._groups)
            for name in before.keys() & self._inputs.keys():
                old, new = before[name], self._inputs[name]
                if new.digest == old.digest and new.mark is None:
                    self._inputs[name] = old  # It keeps its number.
                elif name in self._groups and old.mark and old.mark != new.mark:
                    self.regrouped.setdefault(name, set()).add(old.mark.stamp)
        return self._inputs

    @property
    def is_cacheable(self) -> bool:
        """Whether a restart can rely on this data."""
        return not (self.is_incomplete or self.is_early)

    def as_early(self, unproven: Iterable[str]) -> Candidate[T]:
        """Return a copy to run, after which ``unproven`` still needs its turn."""
        names = set(unproven)
        names.update(*self.members(names).values())
        reads = {
            name: Input(Mark(EARLY), EARLY, each.keys) if name in names else each
            for name, each in self.reads.items()
        }
        return Candidate(copy(self.data), reads, self.version, is_early=True)

    def with_secrets(self, other: Candidate[T], data: T) -> Candidate[T]:
        """Return these keys with the secrets of ``other``, which make up ``data``."""
        reads = self.reads | secrets_among(other.reads)
        mixed = Candidate(data, reads, self.version)
        mixed.inputs.update(secrets_among(other.inputs))  # Groups keep their numbers.
        mixed.is_early = any(each.digest == EARLY for each in reads.values())
        return mixed

    def add(self, name: str, read: Input) -> None:
        """Add a source that the tool has begun to read."""
        self.reads.setdefault(name, read)
        self._is_grouped = False

    def remove(self, name: str) -> None:
        """Remove a source that the tool no longer reads."""
        self.reads.pop(name, None)
        self._is_grouped = False

    def members(self, names: Iterable[str]) -> dict[str, Inputs]:
        """Return the members of each of ``names`` that is a group."""
        groups = self.inputs.keys() & names & self._groups.keys()
        return {g: {name: self.reads[name] for name in self._groups[g]} for g in groups}

    @property
    def marks(self) -> dict[str, Mark]:
        """The marks of the sources that have one."""
        return {name: each.mark for name, each in self.inputs.items() if each.mark}

    def differences(self, others: Inputs) -> set[str]:
        """Return the sources whose content is not the same in ``others``."""
        if others is self.inputs:
            return set()
        return {
            name
            for name, each in self.inputs.items()
            if name not in others or others[name].digest != each.digest
        }

    def written_since(self, earlier: Candidate[T]) -> set[str]:
        """Return the keys, or else the sources, that differ from an earlier version."""
        written: set[str] = set()
        for name in self.differences(earlier.inputs):
            old = earlier.inputs.get(name)
            keys = self.inputs[name].keys.items() ^ (old.keys.items() if old else ())
            written |= {key for key, _ in keys} or {name}
        return written


class Memory(Struct):
    """What a host keeps in its private cache, next to the accepted data."""

    key: bytes = msgspec.field(default_factory=lambda: os.urandom(16))
    """The key of the digests."""
    accepted: Inputs = {}
    version: int | None = None
    numbers: Inputs = {}
    """The last value of each secret without a version, with its number."""
    is_on_trial: bool = False
    """Whether the tool's files might have a change that has not passed."""
    live: list[str] = []
    """The hexadecimal names of the cached variables that are service membership."""

    def restore(self, stored: Memory) -> None:
        """Take over a cache's memory. The protocol keeps using ``numbers``."""
        self.key, self.accepted, self.live = stored.key, stored.accepted, stored.live
        self.version, self.is_on_trial = stored.version, stored.is_on_trial
        self.numbers.update(stored.numbers | self.numbers)

    def digest(self, content: object) -> str:
        """Return the keyed digest of a source's content."""
        encoded = msgspec.msgpack.encode(content)
        return blake2b(encoded, digest_size=16, key=self.key).hexdigest()

    def key_input(
        self,
        source: KeySource,
        indexes: dict[str, int],
        read_index: int,
        content: Iterable[object],
        known: Input | None,
    ) -> Input:
        """Return the input for keys and their modify indexes; it can be ``known``."""
        stamp = stamp_of_keys(indexes.items())
        if known is not None and known.mark and known.mark.stamp == stamp:
            return known
        index = source.index_of([*indexes.values()], read_index)
        # An empty result has the index of the last write to any key, which counts only
        # after a deletion. The indexes of another datacenter are not comparable.
        has_version = (indexes or known) and not source.datacenter
        digest = self.digest([*content])
        return Input(Mark(stamp, index), digest, indexes, index if has_version else 0)


class KeySource(NamedTuple):
    """A key or a prefix; ``datacenter`` is ``""`` for the rollout's own."""

    path: str
    is_prefix: bool
    datacenter: str = ""
    group: str = ""
    """The kind of a group, which counts as a prefix although hosts can read less."""

    @property
    def name(self) -> str:
        """The name of the source in the records."""
        kind = self.group or ("prefix" if self.is_prefix else "key")
        where = f"@{self.datacenter}" if self.datacenter else ""
        return f"{kind}{where}:{self.path}"

    def covers(self, key: str) -> bool:
        """Return whether a write to ``key`` changes the source."""
        return key.startswith(self.path) if self.is_prefix else key == self.path

    def index_of(self, modified: Sequence[int], read_index: int) -> int:
        """Return the index for a mark from the keys' and the response's indexes."""
        # A prefix's index includes deletions. A key's can be that of any other key.
        is_exact = bool(modified) and not self.is_prefix
        return max(0, *modified, 0 if is_exact else read_index)

    def without_records(self, pairs: Iterable[KVPair], prefix: str) -> list[KVPair]:
        """Return ``pairs`` without the keys of the rollout at ``prefix``.

        Otherwise each step of a rollout would be the next change.
        """
        own = f"{prefix}/"
        if self.is_prefix and own.startswith(self.path):
            return [pair for pair in pairs if not pair.key.startswith(own)]
        return list(pairs)


def key_source(name: str) -> KeySource | None:
    """Parse the name of a source; return ``None`` unless it is a key or a prefix."""
    head, _, path = name.partition(":")
    kind, _, datacenter = head.partition("@")
    if kind in ("keys", "prefixes"):
        return KeySource(path, True, datacenter, kind)
    is_keys = kind in ("key", "prefix")
    return KeySource(path, kind == "prefix", datacenter) if is_keys else None


def is_remote(name: str) -> bool:
    """Return whether a source is in another datacenter than the rollout."""
    return (source := key_source(name)) is not None and bool(source.datacenter)


def secrets_among[T](sources: Mapping[str, T]) -> dict[str, T]:
    """Return the entries of secrets and of their groups."""
    return {name: each for name, each in sources.items() if name.startswith(SECRETS)}


def grouped(reads: Inputs) -> Inputs:
    """Return the ``inputs`` of a candidate that has these ``reads``."""
    return _combined(reads, groups_of(reads))


def _combined(reads: Inputs, groups: Mapping[str, list[str]]) -> Inputs:
    if not groups:
        return reads
    inputs = dict(reads)
    for group, names in groups.items():
        members = [inputs.pop(name) for name in names]
        digests = "".join([each.digest for each in members])
        digest = blake2b("".join([*names, digests]).encode(), digest_size=16)
        marks = [each.mark for each in members if each.mark and not each.is_counted]
        mark = _group_mark(group, names, marks) if len(marks) == len(names) else None
        keys = {key: index for each in members for key, index in each.keys.items()}
        inputs[group] = Input(mark, digest.hexdigest(), keys)
    return inputs


def _group_mark(group: str, names: list[str], marks: list[Mark]) -> Mark:
    indexes, source = [mark.index for mark in marks], key_source(group)
    if source is None or source.group != "keys":
        stamp = _short(msgspec.msgpack.encode([names, [m.stamp for m in marks]]))
        return Mark(stamp, max(indexes) if source else sum(indexes))
    # A group of all keys below a path has the prefix's stamp, which operators can read.
    skipped = names[0].index(":") + 1
    keys = zip(names, marks, strict=True)
    found = [(name[skipped:], m.index) for name, m in keys if m.stamp != ABSENT]
    return Mark(stamp_of_keys(found), max(indexes))


def stamp_of_keys(keys: Iterable[tuple[str, int]]) -> str:
    """Return the stamp of a KV source from its keys' names and modify indexes."""
    ordered = sorted(keys)
    return _short(msgspec.msgpack.encode(ordered)) if ordered else ABSENT


def stamp_of_pairs(pairs: Iterable[KVPair]) -> str:
    """Return the stamp of a KV source that consists of ``pairs``."""
    return stamp_of_keys((pair.key, pair.modify_index) for pair in pairs)


def stamp_of_templates(texts: object, prefix: str) -> str:
    """Return the stamp of a host's templates.

    Hosts share nothing but the text, so the stamp must depend on it. A slow, salted
    hash protects a secret that someone has written into a template nevertheless.
    """
    encoded = msgspec.msgpack.encode(texts)
    return _short(scrypt(encoded, salt=prefix.encode(), n=2**13, r=8, p=1))


def is_recallable(name: str, mark: Mark) -> bool:
    """Return whether KV history or Vault can keep a source's state at ``mark``."""
    is_versioned = name.startswith(SECRET) and mark.index > 0 and mark.stamp[0] != "#"
    return is_versioned or key_source(name) is not None


def secret_source(target: str, taken: Iterable[str] = ()) -> str:
    """Return a name that is not ``taken`` for the Vault secret at ``target``."""
    name = first = SECRET + target.partition("?")[0]  # A query can hold a secret.
    others, count = set(taken), 1
    while name in others:
        name = f"{first}#{(count := count + 1)}"
    return name


def version_of(reads: Inputs) -> int:
    """Return the index of the last change to a host's keys."""
    return max((each.version for each in reads.values()), default=0)


def secret_input(fields: Mapping[str, Any] | None, memory: Memory) -> Input:
    """Return the input for a secret's fields, whose numbers must be strings."""
    if fields is None:
        return Input(Mark(ABSENT), ABSENT)
    try:
        data, metadata = fields["data"], msgspec.convert(fields["metadata"], _Metadata)
    except KeyError, msgspec.ValidationError:
        return Input(None, memory.digest(fields))
    # Versions start at 1 again after the secret's metadata was deleted.
    stamp = _short(f"{metadata.version} {metadata.created_time}".encode())
    return Input(Mark(stamp, int(metadata.version)), memory.digest(data))


class _Metadata(Struct):
    """What Vault's KV version 2 engine reports about a value."""

    version: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,18}\Z")]
    created_time: str = ""


def _short(data: bytes) -> str:
    return urlsafe_b64encode(blake2b(data, digest_size=9).digest()).decode()
