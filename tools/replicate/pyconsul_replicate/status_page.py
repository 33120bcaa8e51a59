"""The status server's pages: ``/metrics``, ``/status`` (JSON) and ``/health``."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import msgspec

from pyconsul_client.tool.prometheus import CONTENT_TYPE, Metric, exposition
from pyconsul_client.tool.status_http import JSON, PLAIN, StatusResponse

from .job import Job
from .twoway.sync import TwoWayJob

PREFIX = "pyconsul_replicate_"
"""The prefix of Prometheus metric names."""
MAX_AGE_S = 300.0
"""Seconds without a successful pass after which a job is unhealthy.

Twice the job's reconcile interval applies instead if that is longer.
"""
METRICS = (
    ("passes", "counter", "Full comparisons performed."),
    ("changes", "counter", "Source key changes seen by watches."),
    ("written", "counter", "Keys written at the destination."),
    ("bytes", "counter", "Bytes of values written at the destination."),
    ("deleted", "counter", "Keys deleted at the destination."),
    ("conflicts", "counter", "Writes that conflicted with a concurrent change."),
    ("refused_deletes", "gauge", "Deletes blocked by a safety check."),
    ("waiting_deletes", "gauge", "Deletes in their grace period."),
    ("skipped_locked", "gauge", "Destination keys held by sessions."),
    ("open_conflicts", "gauge", "Keys changed on both sides and left unchanged."),
    ("decided_conflicts", "counter", "Conflicts resolved by the conflict policy."),
    ("errors", "counter", "Failures that caused a retry."),
    ("source_keys", "gauge", "Source keys that are replicated."),
    ("source_index", "gauge", "Index of the source."),
    ("lag_index", "gauge", "Replication lag in source indexes."),
    ("lag_seconds", "gauge", "Replication lag in seconds."),
    ("leading", "gauge", "Whether this instance is the leader."),
    ("last_success", "gauge", "Unix time of the last successful pass or change."),
)


def respond(jobs: Sequence[Job | TwoWayJob], path: str) -> StatusResponse:
    """Return the status server's response for ``path``."""
    if path == "/metrics":
        return 200, CONTENT_TYPE, exposition(metrics(jobs), PREFIX).encode()
    if path == "/status":
        return 200, JSON, _status(jobs)
    if path == "/health":
        late = "".join(f"{job.name}: behind\n" for job in jobs if not _healthy(job))
        return (503, PLAIN, late.encode()) if late else (200, PLAIN, b"ok\n")
    return 404, PLAIN, b"not found\n"


def _healthy(job: Job | TwoWayJob) -> bool:
    counters = job.counters
    allowed = max(MAX_AGE_S, 2 * job.settings.reconcile_s)
    if not counters.leading:
        return True  # A standby is healthy; the leader reports the job's health.
    recent = time.time() - counters.last_success < allowed
    return recent and not (counters.refused_deletes or counters.open_conflicts)


def _status(jobs: Sequence[Job | TwoWayJob]) -> bytes:
    rows = [
        {
            "name": job.name,
            **msgspec.structs.asdict(job.counters),
            "lag_index": job.counters.lag_index,
            "lag_seconds": job.counters.lag_seconds,
        }
        for job in jobs
    ]
    return msgspec.json.format(msgspec.json.encode(rows), indent=2) + b"\n"


def metrics(jobs: Sequence[Job | TwoWayJob]) -> Iterator[Metric]:
    """Yield each metric in :data:`METRICS` for each job."""
    for name, kind, text in METRICS:
        full = f"{name}_total" if kind == "counter" else name
        for job in jobs:
            labels = (
                ("source", job.pair.source),
                ("datacenter", job.pair.datacenter),
                ("destination", job.pair.destination),
                ("to", job.destination.agent.name),
            )
            yield Metric(full, kind, text, getattr(job.counters, name), labels)
