"""The counters, settings, warnings and diff output of a replication job."""

from __future__ import annotations

import time
from collections.abc import Mapping

import msgspec

from pyconsul_support.runtime.logger import ToolLogger

from .model import Entry, Rules
from .plan import Plan

LISTED_KEYS_MAX = 5
"""Maximum number of keys that are listed individually in warnings."""
OUTAGE_S = 30.0
"""Seconds for which a temporary failure, such as an election, is tolerated."""
HEARTBEAT_S = 10.0
"""Seconds between heartbeats, and for which a response to one can take."""
INTERVAL_PER_READ = 15
INTERVAL_MAX_S = 600.0
"""The longest wait of a blocking query that an agent allows by default."""
TTL_DROPPED = "has a TTL, which is not copied: the copy never expires by itself"


class Counters(msgspec.Struct, kw_only=True):
    """A job's progress counters, as shown on the status page."""

    passes: int = 0
    changes: int = 0
    written: int = 0
    bytes: int = 0
    """The total size of the values written."""
    deleted: int = 0
    conflicts: int = 0
    refused_deletes: int = 0
    """Deletes that the last pass planned but blocked."""
    waiting_deletes: int = 0
    """Deletes that are in their grace period."""
    skipped_locked: int = 0
    unwritable_keys: int = 0
    partly_hidden: bool = False
    """Whether ACLs hid keys that are not excluded from the last full pass."""
    problem: str = ""
    """Why the last full pass was incomplete."""
    failure: str = ""
    """The error that currently keeps the job or its election from working."""
    tolerated_until: float = 0.0
    """The Unix time until which ``failure`` does not make the job unhealthy."""
    open_conflicts: int = 0
    """Keys that changed on both sides and were left unchanged."""
    decided_conflicts: int = 0
    """Keys that changed on both sides and were resolved by the conflict policy."""
    errors: int = 0
    source_keys: int = 0
    source_index: int = 0
    last_success: float = 0.0
    """The Unix time of the last successful pass or change."""
    last_error: str = ""
    following: bool = False
    leading: bool = True
    """Whether this instance is the active one; always true without an election."""
    seen_index: int = 0
    """The index of the latest response from the source."""
    done_index: int = 0
    """The source index up to which all changes are replicated."""
    behind_since: float = 0.0
    """The Unix time at which the destination fell behind or its lag became unknown.

    It is 0 while the destination is up to date.
    """
    unanswered_since: float = 0.0
    """The Unix time of the first heartbeat without a response, or 0."""

    @property
    def silence_seconds(self) -> float:
        """The seconds for which an overdue heartbeat has had no response, or 0."""
        waited = time.time() - self.unanswered_since
        return waited if self.unanswered_since and waited > HEARTBEAT_S else 0.0

    @property
    def lag_index(self) -> int:
        """The replication lag: the latest source index minus the last replicated."""
        return max(0, self.seen_index - self.done_index)

    @property
    def lag_seconds(self) -> float:
        """The seconds for which the destination has been behind the source.

        The value is 0 if the destination is up to date.
        """
        behind = time.time() - self.behind_since if self.behind_since else 0.0
        return max(behind, self.silence_seconds)

    def failed(self, text: str, *, is_temporary: bool) -> None:
        """Record an error that interrupts replication."""
        now = time.time()
        if not (is_temporary and self.failure):
            self.tolerated_until = now + OUTAGE_S if is_temporary else 0.0
        self.errors += 1
        self.failure = self.last_error = text
        self.behind_since = self.behind_since or now

    def source_changed(self, index: int) -> None:
        """Record that the source changed at ``index``."""
        self.seen_index = max(self.seen_index, index)
        self.behind_since = self.behind_since or time.time()

    def caught_up(self, index: int) -> None:
        """Record that all source changes up to ``index`` have been processed.

        A delete that a safety check blocked also counts as processed.
        """
        self.done_index = index
        self.seen_index = max(self.seen_index, index)
        if self.seen_index == index:
            self.behind_since = 0.0


class JobSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a replication job. Times are in seconds."""

    status_dir: str
    dry_run: bool = False
    verify: bool = False
    """Whether to compare both sides with consistent reads."""
    compare_only: bool = False
    """Whether to only compare, without writing."""
    allow_loop: bool = False
    addressed: bool = False
    """Whether the source uses a different agent than the destination."""
    reconcile_s: float = 60.0
    block_s: int = 300
    has_default_intervals: bool = False
    """Whether the user has set neither ``reconcile_s`` nor ``block_s``."""
    settle: tuple[float, float] = (0.0, 0.0)
    """The minimum quiet period and the maximum delay before changes are applied."""

    def for_read_time(self, read_s: float) -> JobSettings:
        """Return intervals that keep a link mostly idle if one read takes so long."""
        if not self.has_default_intervals:
            return self
        least_s = min(read_s * INTERVAL_PER_READ, INTERVAL_MAX_S)
        return msgspec.structs.replace(
            self,
            reconcile_s=max(self.reconcile_s, least_s),
            block_s=max(self.block_s, int(least_s)),
        )


class Warner:
    """Logs warnings about keys that replication skips or that belong to locks.

    Each key is reported only once.
    """

    def __init__(self, journal: ToolLogger, rules: Rules) -> None:
        self._journal = journal
        self._copied = "not copied" if rules.locks == "skip" else "copied anyway"
        self._warned: set[str] = set()

    def __call__(self, found: Plan) -> None:
        """Warn about each key in the plan ``found`` that is skipped or is a lock key.

        Keys that an earlier call reported are left out.
        """
        for keys, text in (
            (found.locked, "is locked at the destination: skipped"),
            (found.locks, f"belongs to a lock or semaphore: {self._copied}"),
            (found.foreign, "differs, but belongs to the destination: skipped"),
            (found.copies, "is tagged as a copy in its flags: not replicated further"),
            (found.expiring, TTL_DROPPED),
        ):
            fresh = [key for key in keys if key not in self._warned]
            self._warned.update(fresh)
            for key in fresh[:LISTED_KEYS_MAX]:
                self._journal.warn(f'"{key}" {text}')
            if len(fresh) > LISTED_KEYS_MAX:
                self._journal.warn(
                    f"and {len(fresh) - LISTED_KEYS_MAX} more keys: {text}"
                )


def size(value: str | None) -> int:
    """Return the decoded size in bytes of a base64 string."""
    if not value:
        return 0
    return len(value) // 4 * 3 - value[-2:].count("=")


def differences(found: Plan, held: Mapping[str, Entry]) -> list[str]:
    """Describe the replication plan ``found`` with one line for each affected key.

    A line starts with ``+`` for an added key, ``~`` for a changed key or ``-`` for a
    deleted key. ``held`` maps key names to the entries that the destination has now.
    """
    lines = [
        (d.key, f"- {d.key} ({size(held[d.key].value)} bytes)") for d in found.deletes
    ]
    for write in found.writes:
        old = held.get(write.key)
        new = f"{size(write.value)} bytes, flags {write.flags}"
        if old is None:
            lines.append((write.key, f"+ {write.key} ({new})"))
        else:
            before = f"{size(old.value)} bytes, flags {old.flags}"
            lines.append((write.key, f"~ {write.key} ({before} to {new})"))
    return [line for _, line in sorted(lines)]
