"""The schedule and the results of backups, as check output, metadata and metrics.

This module does no I/O. ``now`` is monotonic time, and ``at`` is Unix time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime

from pyconsul.backup.config import Destination
from pyconsul_client.backoff import backoff_delay
from pyconsul_support.runtime.prometheus import Metric, attribute_metrics

RETRY_S = 10.0
"""Seconds until the first retry of a failed backup."""
RETRY_MAX_S = 300.0
METRICS_PREFIX = "pyconsul_snapshot_"

_METRICS = (
    ("last_success_timestamp_seconds", "gauge", "Time of the last backup.", "saved_at"),
    ("size_bytes", "gauge", "Size of the last backup.", "size"),
    ("duration_seconds", "gauge", "Duration of the last backup.", "duration_s"),
    ("backups", "counter", "Verified backups.", "successes"),
    ("failures", "counter", "Failed backups."),
    ("retention_failures", "counter", "Failed deletions."),
)


@dataclass(slots=True, kw_only=True)
class Progress:
    """The backup schedule and the backup results of one destination.

    Each destination has its own schedule. With a shared schedule, retries for a failing
    destination would also write extra archives to the healthy destinations. The
    retention limit would then delete their older archives too early.
    """

    destination: Destination
    due: float = 0.0
    busy: bool = False
    """Whether an upload is running, possibly one that has already timed out."""
    saved_at: float = 0.0
    archive: str = ""
    size: int = 0
    duration_s: float = 0.0
    error: str = ""
    retention_error: str = ""
    probe_error: str = ""
    """The error from a standby instance's last listing of the destination."""
    successes: int = 0
    failures: int = 0
    consecutive_failures: int = 0
    retention_failures: int = 0

    def succeeded(self, at: float, due: float, retention_error: str) -> None:
        """Record a verified backup that was taken at the Unix time ``at``.

        ``due`` is the monotonic time of the next backup. ``retention_error`` is the
        error from deleting old archives, or ``""``.
        """
        self.saved_at, self.due = at, due
        self.error = self.probe_error = ""
        self.retention_error = retention_error
        self.successes += 1
        self.consecutive_failures = 0
        self.retention_failures += bool(retention_error)

    def failed(self, error: str, now: float, interval_s: float) -> None:
        """Record a failure, and schedule a retry with exponential backoff."""
        self.error = error
        self.failures += 1
        self.consecutive_failures += 1
        cap = min(interval_s, RETRY_MAX_S)
        self.due = now + backoff_delay(self.consecutive_failures, RETRY_S, cap)

    def labels(self) -> list[tuple[str, str]]:
        """Return the labels of this destination's metrics."""
        key, settings = self.destination
        return [("destination", settings.url), ("key", key)]

    def describe(self) -> str:
        """Return this destination's line in the output of the backup health check."""
        last = "no verified backup yet"
        if self.saved_at:
            last = f"verified {self.archive}, taken at {timestamp(self.saved_at)}"
        problem = self.error or self.retention_error
        return f"{self.destination}: {f'{problem}; ' if problem else ''}{last}"


class Status:
    """Holds one snapshot agent's backup results, and whether it is the leader."""

    def __init__(self, destinations: Iterable[Destination], interval_s: float) -> None:
        self.destinations = [Progress(destination=place) for place in destinations]
        self.interval_s = interval_s
        self.is_leader = False

    def check(self) -> tuple[str, str]:
        """Return the status and the output of the leader's health check."""
        health = "passing"
        if any(target.error for target in self.destinations):
            health = "critical"
        elif any(
            target.retention_error or not target.saved_at
            for target in self.destinations
        ):
            health = "warning"
        # The agent truncates long output, so the failures come first.
        ordered = sorted(self.destinations, key=lambda target: not target.error)
        return health, "\n".join(target.describe() for target in ordered)

    def service_meta(self) -> dict[str, str]:
        """Return the service metadata, which ``pyconsul doctor`` reads."""
        meta = {"backup_interval_seconds": f"{self.interval_s:.0f}"}
        if newest := max(target.saved_at for target in self.destinations):
            meta["last_backup"] = timestamp(newest)
        return meta

    def page(self) -> dict[str, object]:
        """Return the document for ``/status``."""
        return {
            "leader": self.is_leader,
            "destinations": [
                {
                    "key": target.destination.key,
                    "url": target.destination.settings.url,
                    "last_backup": timestamp(target.saved_at)
                    if target.saved_at
                    else None,
                    "archive": target.archive or None,
                    "error": target.error or target.retention_error or None,
                }
                for target in self.destinations
            ],
        }

    def metrics(self) -> Iterator[Metric]:
        """Yield the samples for ``/metrics``."""
        prefix = METRICS_PREFIX
        text = "Whether this instance holds the lock."
        yield Metric(f"{prefix}leader", "gauge", text, self.is_leader)
        text = "Configured time between backups."
        yield Metric(f"{prefix}interval_seconds", "gauge", text, self.interval_s)
        labelled = [(target, target.labels()) for target in self.destinations]
        yield from attribute_metrics(_METRICS, labelled, prefix)


def timestamp(at: float) -> str:
    """Format a Unix time as RFC 3339 in UTC."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
