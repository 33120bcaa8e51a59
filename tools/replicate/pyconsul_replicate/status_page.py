"""What the status page shows: ``/metrics``, ``/status`` as JSON, ``/health``."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import msgspec

from pyconsul_client.tool.prometheus import CONTENT_TYPE, Metric, exposition
from pyconsul_client.tool.status_http import JSON, PLAIN, Answer

from .job import Job
from .twoway.sync import TwoWay

PREFIX = "pyconsul_replicate_"
"""Of the names that Prometheus is shown."""
MAX_AGE_S = 300.0
"""A job without a good pass for so long is not healthy."""
METRICS = (
    ("passes", "counter", "Full comparisons carried out."),
    ("changes", "counter", "Source keys that changed while following."),
    ("written", "counter", "Keys written at the destination."),
    ("bytes", "counter", "Bytes of values written at the destination."),
    ("deleted", "counter", "Keys deleted at the destination."),
    ("conflicts", "counter", "Keys that changed under our hands."),
    ("refused_deletes", "gauge", "Deletes that wait for a decision."),
    ("waiting_deletes", "gauge", "Deletes whose grace is not over."),
    ("skipped_locked", "gauge", "Destination keys held by sessions."),
    ("open_conflicts", "gauge", "Keys changed at both sides and left alone."),
    ("decided_conflicts", "counter", "Keys changed at both sides; one version won."),
    ("errors", "counter", "Failures that led to another try."),
    ("source_keys", "gauge", "Keys of the source that take part."),
    ("source_index", "gauge", "Index of the source."),
    ("lag_index", "gauge", "How far the copy is behind, in indexes of the source."),
    ("lag_seconds", "gauge", "For how long the copy has been behind."),
    ("leading", "gauge", "Whether this instance is the one that works."),
    ("last_success", "gauge", "Unix time of the last good pass or change."),
)


def answer(jobs: Sequence[Job | TwoWay], path: str) -> Answer:
    """Return the answer to a path."""
    if path == "/metrics":
        return 200, CONTENT_TYPE, exposition(metrics(jobs), PREFIX).encode()
    if path == "/status":
        return 200, JSON, _status(jobs)
    if path == "/health":
        late = "".join(f"{job.name}: behind\n" for job in jobs if not _healthy(job))
        return (503, PLAIN, late.encode()) if late else (200, PLAIN, b"ok\n")
    return 404, PLAIN, b"not found\n"


def _healthy(job: Job | TwoWay) -> bool:
    counters = job.counters
    allowed = max(MAX_AGE_S, 2 * job.settings.reconcile_s)
    if not counters.leading:
        return True  # Another instance works, and answers for it.
    recent = time.time() - counters.last_success < allowed
    return recent and not (counters.refused_deletes or counters.open_conflicts)


def _status(jobs: Sequence[Job | TwoWay]) -> bytes:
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


def metrics(jobs: Sequence[Job | TwoWay]) -> Iterator[Metric]:
    """Give what each job counts, as :data:`METRICS` lists it."""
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
