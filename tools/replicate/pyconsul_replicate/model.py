"""The replicator's records: KV entries, source-to-destination mappings and rules."""

from __future__ import annotations

import fnmatch
import hashlib
import re
from collections.abc import Callable, Sequence

import msgspec

from pyconsul_support.formats.goregex import RegexError
from pyconsul_support.formats.pyregex import compile_python

LOCK_FLAG = 3304740253564472344
SEMAPHORE_FLAG = 16210313421097356768
"""The ``Flags`` values that mark a KV key as part of a lock or semaphore."""
MAX_PATTERN = 1024
LOCK_POLICIES = ("skip", "warn", "copy")
LEADER_DIR = "service/consul-replicate/leader"
"""The KV prefix of the leader election keys."""
CONFLICT_DIR = "service/consul-replicate/conflicts"
"""The KV prefix under which the losing versions of conflicts are saved, by key."""


class Entry(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", gc=False):
    """A KV entry as ``/v1/kv`` returns it.

    ``value`` is not decoded from base64, because the replicator only copies it.
    """

    key: str
    modify_index: int
    create_index: int = 0
    flags: int = 0
    value: str | None = None
    session: str = ""
    ttl: str = msgspec.field(default="", name="TTL")
    """The key's TTL, which is not replicated."""

    @property
    def is_lock(self) -> bool:
        """Whether the entry's flags mark it as a Consul lock or semaphore key."""
        return self.flags in (LOCK_FLAG, SEMAPHORE_FLAG)

    def same_content(self, other: Entry) -> bool:
        """Return whether value and flags match; a null value equals an empty one."""
        return self.flags == other.flags and (self.value or "") == (other.value or "")


class DestinationKey(msgspec.Struct, frozen=True, gc=False):
    """The known state of a destination key: its index and whether it is locked."""

    index: int
    locked: bool = False
    is_copy: bool = True
    """Whether the key was replicated from the source, according to its origin tag.

    This is always true if the ``origin`` setting is off.
    """


class PrefixMapping(msgspec.Struct, frozen=True, kw_only=True):
    """A mapping from a source tree or key to its destination.

    A name that ends in ``/`` selects all keys under that prefix. Any other name selects
    the key itself and the keys under ``name/``, so ``rp`` does not match ``rp2``.
    ``""`` selects all keys.
    """

    source: str
    destination: str
    datacenter: str = ""
    only_key: bool = False
    written: tuple[str, str] = ("", "")
    """The source and destination exactly as the user wrote them.

    The name of the job's status key is derived from them.
    """

    @property
    def status_name(self) -> str:
        """The name of the KV key that records this mapping's replication progress.

        The name is an MD5 hash of the configured mapping, for compatibility with
        consul-replicate.
        """
        text = "-".join(self.written)
        return hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()

    def covers_source(self, key: str) -> bool:
        """Return whether a source key is in the source tree."""
        return within(key, self.source, only_key=self.only_key)

    def covers_destination(self, key: str) -> bool:
        """Return whether a destination key is in the destination tree."""
        return within(key, self.destination, only_key=self.only_key)

    def to_destination(self, key: str) -> str:
        """Map a source key to its destination key."""
        return self.destination + key[len(self.source) :]

    def to_source(self, key: str) -> str:
        """Map a destination key to its source key."""
        return self.source + key[len(self.destination) :]


class Rules(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that control which keys are excluded, rewritten and deleted.

    The field ``max_deletes`` limits the deletes in one replication pass. If it is
    ``None``, the limit is 100 or a tenth of the destination's keys, whichever is
    larger.
    """

    excludes: tuple[str, ...] = ()
    """String prefixes of source keys to exclude."""
    patterns: tuple[str, ...] = ()
    """Patterns to exclude: globs (``*`` also matches ``/``), or ``re:`` and a regex."""
    status_dir: str = ""
    """The prefix of the status keys, which are never replicated."""
    election_key: str = ""
    """The leader election key. Neither it nor any key under ``LEADER_DIR`` is
    replicated.
    """
    locks: str = "skip"
    """How keys that belong to locks or semaphores are replicated.

    ``skip`` omits them with a warning, ``warn`` copies them with a warning, and
    ``copy`` copies them silently. Sessions are never copied.
    """
    select: str = ""
    """A filter expression that entries must match to be written or deleted."""
    rewrites: tuple[tuple[str, str], ...] = ()
    """Regexes and replacements that are applied to values, in order."""
    origin: bool = False
    """Whether copies are tagged with their source datacenter."""
    delete_after: float = 0.0
    """Seconds for which a key must be missing at the source before its copy is
    deleted.
    """
    max_deletes: int | None = None
    allow_mass_delete: bool = False
    delete: bool = True


def compile_patterns(patterns: Sequence[str]) -> Callable[[str], bool] | None:
    """Compile exclude patterns to a predicate on keys; ``None`` if there are none.

    Each pattern is anchored at the start of the key.
    """
    tests: list[Callable[[str], object]] = []
    for pattern in patterns:
        if len(pattern) > MAX_PATTERN:
            raise ValueError(f"a pattern is longer than {MAX_PATTERN} characters")
        if not pattern.startswith("re:"):
            tests.append(re.compile(fnmatch.translate(pattern)).match)
            continue
        try:
            tests.append(compile_python(rf"\A(?:{pattern[3:]})").search)
        except (re.error, RegexError) as error:
            raise ValueError(f'bad pattern "{pattern}": {error}') from error
    return (lambda text: any(test(text) for test in tests)) if tests else None


def key_path(text: str, *, is_pattern: bool = False) -> str:
    """Normalize a prefix or exclude. Keys have no leading slash, so it is removed."""
    if is_pattern and text.startswith("re:"):
        return re.sub(r"\A(re:\^?)/+(?![/?*+{])", r"\1", text)
    return text.lstrip("/")


def is_directory(tree: str) -> bool:
    """Return whether ``tree`` names only the keys below it, and no key of its own."""
    return not tree or tree.endswith("/")


def as_directory(tree: str) -> str:
    """Return the prefix of the keys below ``tree``."""
    return tree if is_directory(tree) else f"{tree}/"


def within(key: str, tree: str, *, only_key: bool = False) -> bool:
    """Return whether ``key`` is the KV path ``tree`` or lies below that path.

    Only whole path segments match, so ``app2`` is not within ``app``. If ``only_key``
    is true, ``key`` must equal ``tree``.
    """
    if only_key:
        return key == tree
    return key == tree or key.startswith(as_directory(tree))


def overlap(left: str, right: str) -> bool:
    """Return whether two trees can have keys in common."""
    return (
        within(left, right)
        or within(right, left)
        or left.rstrip("/") == right.rstrip("/")
    )


def parse_pair(text: str) -> PrefixMapping:
    """Parse a ``-prefix`` value of the form ``SRC@DC[:DST]`` or ``key:KEY@DC[:DST]``.

    The ``@DC`` part is optional. Raises ValueError if the value is invalid.
    """
    rest = text.removeprefix("key:")
    source, at, where = rest.rpartition("@")
    if at:
        datacenter, _, destination = where.partition(":")
    else:
        # Without a datacenter a colon can only begin the destination.
        source, _, destination = rest.partition(":")
        datacenter = ""
    if at and not datacenter:
        raise ValueError(f'missing datacenter in "{text}"')
    return make_pair(source, destination, datacenter, only_key=text.startswith("key:"))


def make_pair(
    source: str, destination: str, datacenter: str, *, only_key: bool = False
) -> PrefixMapping:
    """Build a normalized ``PrefixMapping``; raise ValueError without a valid source."""
    if not source:
        raise ValueError("missing source prefix")
    given = (source, destination or source)
    left, right = map(key_path, given)
    if is_directory(left) or is_directory(right):
        if only_key:
            raise ValueError(f'"{source}" is not the name of one key')
        left, right = as_directory(left), as_directory(right)
    return PrefixMapping(
        source=left,
        destination=right,
        datacenter=datacenter,
        only_key=only_key,
        written=given,
    )
