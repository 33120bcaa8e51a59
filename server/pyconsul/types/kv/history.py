"""The settings, requests and results of KV history."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import DirEntry, Record, Stamp

NOT_ENABLED = "KV history is not enabled"
"""The start of the error for a key that is outside of all selected prefixes."""
NOT_ROLLED_BACK = "nothing was rolled back"
INCOMPLETE = "the rollback is incomplete"
SET, DELETE, DELETE_TREE = "set", "delete", "delete-tree"


class Retention(Record, frozen=True, kw_only=True):
    """The bounds of a prefix's history; ``max_age`` is in nanoseconds."""

    prefix: str = ""
    max_versions: int = 0
    max_age: int = 0
    max_bytes: int = 0


class HistoryUsage(Record, frozen=True, kw_only=True):
    """The size of a prefix's history, and the point since which it is complete."""

    retention: Retention = Retention()
    size: int = 0
    since: Stamp = Stamp()


class Point(Record, frozen=True, kw_only=True):
    """A Raft index or a time in Unix nanoseconds. Neither means the present."""

    index: int = 0
    time: int = 0


class UndonePeriod(NamedTuple):
    """The time between a snapshot and its restore, in Unix nanoseconds and indexes."""

    snapshot_index: int
    snapshot_time: int
    """0 if the archive does not have it."""
    restore_time: int
    restore_index: int


class RetentionRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``KVS.HistoryConfigure``; a bound of 0 keeps its current value."""

    retention: Retention = Retention()
    disable: bool = False


class HistoryQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for a page of ``KVS.History``; ``after`` is the last page's ``next``."""

    key: str = ""
    recurse: bool = False
    limit: int = 0
    after: str = ""


class DiffQuery(HistoryQuery, frozen=True, kw_only=True):
    """Request for a page of ``KVS.Diff``.

    With ``old_only``, the result has every key that existed at ``old``.
    """

    old: Point = Point()
    new: Point = Point()
    old_only: bool = False


class PointQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``KVS.HistoryPoint``, with either a Unix ``time`` or a duration."""

    key: str = ""
    recurse: bool = False
    time: int = 0
    ago: int = 0
    client_time: int = 0
    """The present time on the user's clock, or 0 if it is unknown."""


class PurgeRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``KVS.HistoryPurge``."""

    key: str = ""
    recurse: bool = False


class RollbackRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``KVS.Rollback``."""

    key: str = ""
    recurse: bool = False
    at: Point = Point()
    skip_unknown: bool = False
    force: bool = False
    """Whether to change the keys for which ``Difference.is_locked`` is true."""


class KeyChange(Record, frozen=True, kw_only=True):
    """A write or deletion. ``count`` is the number of keys of a ``delete-tree``."""

    operation: str = SET
    key: str = ""
    stamp: Stamp = Stamp()
    flags: int = 0
    value: bytes = b""
    count: int = 0


class KeyChanges(Record, frozen=True, kw_only=True):
    """A page of changes, newest first. ``next`` is empty on the last page."""

    changes: list[KeyChange] = msgspec.field(default_factory=list[KeyChange])
    next: str = ""


class Difference(Record, frozen=True, kw_only=True):
    """A key's entries at two points; ``None`` means that the key did not exist."""

    key: str = ""
    old: DirEntry | None = None
    new: DirEntry | None = None
    unknown: bool = False
    """Whether the history no longer has one of the two values."""

    @property
    def is_locked(self) -> bool:
        """Whether a session holds the key, or held it and the key is gone.

        Without its session, a re-created ephemeral key would never be deleted.
        """
        entry = self.new or self.old
        return entry is not None and bool(entry.session)


class Differences(Record, frozen=True, kw_only=True):
    """A page of differences in key order. ``next`` is empty on the last page."""

    differences: list[Difference] = msgspec.field(default_factory=list[Difference])
    next: str = ""


class PurgeResult(Record, frozen=True, kw_only=True):
    """The number of earlier values that a purge deleted."""

    purged: int = 0


class RollbackResult(Record, frozen=True, kw_only=True):
    """The numbers of keys of a rollback. Another call changes ``remaining`` ones."""

    written: int = 0
    deleted: int = 0
    skipped: int = 0
    locked: int = 0
    remaining: int = 0
    locked_keys: list[str] = msgspec.field(default_factory=list[str])
    """The first few of the ``locked`` keys."""


class HistoryCommand(Record, frozen=True, kw_only=True):
    """The Raft command that changes KV history itself.

    ``op`` is ``enable``, ``disable``, ``purge`` or ``trim``.
    """

    op: str = ""
    stamp: Stamp = Stamp()
    retention: Retention = Retention()
    key: str = ""
    recurse: bool = False
