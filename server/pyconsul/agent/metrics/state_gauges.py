"""A server's gauges for the numbers of stored records."""

from __future__ import annotations

from pyconsul.agent.metrics.registry import Metrics
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.state.store import StateStore


def report_usage(metrics: Metrics, state: StateStore, datacenter: str) -> None:
    """Set each gauge with Consul's labels, and without labels for existing readers."""
    labels = (("datacenter", datacenter),)
    for name, count in state.usage().items():
        metrics.gauge(f"state.{name}", count)
        if name != "config_entries":
            metrics.gauge(f"state.{name}", count, labels)
    counts = state.config_entry_counts()
    for kind in KINDS:
        count = counts.get(kind, 0)
        metrics.gauge("state.config_entries", count, (*labels, ("kind", kind)))
