"""The status server's pages: ``/metrics``, ``/status`` (JSON) and ``/health``."""

from __future__ import annotations

import time
from collections.abc import Sequence

import msgspec

from pyconsul_support.runtime.prometheus import attribute_metrics
from pyconsul_support.runtime.status import StatusPage

from ..base_job import BaseJob
from ..report import OUTAGE_S

PREFIX = "pyconsul_replicate_"
"""The prefix of Prometheus metric names."""
MAX_AGE_S = 300.0
"""Seconds without a successful pass after which a job is unhealthy.

Without lag, twice the job's reconcile interval applies instead if that is longer.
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
    ("unwritable_keys", "gauge", "Keys whose writes were rejected."),
    ("partly_hidden", "gauge", "Whether ACLs hide keys that are not excluded."),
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


class JobsPage(StatusPage):
    """The status page of a replicator's jobs."""

    ready_path = "/health"
    ready_text = "ok"

    def __init__(self, jobs: Sequence[BaseJob]) -> None:
        super().__init__(
            lambda: attribute_metrics(
                METRICS, [(job.counters, _labels(job)) for job in jobs]
            ),
            lambda: [_status(job) for job in jobs],
            lambda: "\n".join(
                f"{job.name}: {why}" for job in jobs if (why := _problem(job))
            ),
            PREFIX,
        )


def _problem(job: BaseJob) -> str:
    """Return why a job is not ready, or ``""``."""
    is_starting = job.counters.leading and not job.counters.last_success
    return _fault(job) or ("behind" if is_starting else "")


def _fault(job: BaseJob) -> str:
    """Return the fault that holds back a job's changes, or ``""``."""
    counters, now = job.counters, time.time()
    if counters.failure and now >= counters.tolerated_until:
        return counters.failure
    if not counters.leading:
        return ""  # The leader reports the health of the replication.
    if counters.silence_seconds > OUTAGE_S:
        return f"no response for {counters.silence_seconds:.0f} s"
    wait_s = job.settings.settle[1]
    allowed = MAX_AGE_S + wait_s
    if counters.lag_seconds < allowed:
        allowed = max(MAX_AGE_S, 2 * job.settings.reconcile_s) + wait_s
    since = counters.last_success or counters.behind_since or now
    return counters.problem or ("behind" if now - since > allowed else "")


def _status(job: BaseJob) -> dict[str, object]:
    return {
        "name": job.name,
        "fault": _fault(job),
        **msgspec.structs.asdict(job.counters),
        "lag_index": job.counters.lag_index,
        "lag_seconds": job.counters.lag_seconds,
    }


def _labels(job: BaseJob) -> list[tuple[str, str]]:
    return [
        ("source", job.pair.source),
        ("datacenter", job.pair.datacenter),
        ("destination", job.pair.destination),
        ("to", job.destination.agent.name),
    ]
