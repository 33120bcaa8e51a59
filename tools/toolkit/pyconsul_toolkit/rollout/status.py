"""One host's rollout, for the tools' ``/status`` and ``/metrics``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import get_args

from msgspec import Struct

from pyconsul_support.runtime.prometheus import Metric, attribute_metrics

from .shared.records import HostStatus

_METRICS = (
    ("halted", "gauge", "Whether a failed change holds the host back."),
    ("waiting_to_start", "gauge", "Whether the host has nothing that it may run."),
    ("awaiting_promotion", "gauge", "Whether the canary waits for an operator."),
    ("awaiting_probe", "gauge", "Whether the fleet-wide probe holds the trial."),
    ("pending_seconds", "gauge", "Time for which the host has not been current."),
    ("changes", "counter", "Changes that the host has begun to apply."),
    ("rollbacks", "counter", "Changes that the host has rolled back."),
)


class RolloutStatus(Struct, frozen=True, kw_only=True):
    """The status of a host in its rollout."""

    prefix: str
    host: str
    status: HostStatus
    waits_for: str
    reason: str
    """Why the change has failed, here or on another host."""
    version: int | None
    next_version: int | None
    changed: list[str]
    """The sources of which the host has not accepted the newest state."""
    halted: bool
    waiting_to_start: bool
    awaiting_promotion: bool
    awaiting_probe: bool
    pending_seconds: float
    changes: int
    rollbacks: int


def rollout_metrics(status: RolloutStatus) -> Iterator[Metric]:
    """Yield the Prometheus samples for a host's rollout."""
    labels = (("prefix", status.prefix),)
    yield from attribute_metrics(_METRICS, [(status, labels)], "rollout_")
    for name in get_args(HostStatus):
        text, own = "1 for the host's status.", (*labels, ("status", name))
        yield Metric("rollout_status", "gauge", text, name == status.status, own)
