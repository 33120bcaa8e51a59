"""Prometheus metrics of the built-in proxy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from pyconsul_support.runtime.prometheus import Metric

PREFIX = "pyconsul_proxy_"


class Counts:
    """Connection and byte counters, keyed by source and destination service."""

    def __init__(self) -> None:
        self.opened: Counter[tuple[str, str]] = Counter()
        self.open: Counter[tuple[str, str]] = Counter()
        self.denied: Counter[tuple[str, str]] = Counter()
        self.cut: Counter[tuple[str, str]] = Counter()
        """The number of connections that were closed after an intention change."""
        self.failed: Counter[tuple[str, str]] = Counter()
        self.sent: Counter[tuple[str, str]] = Counter()
        self.received: Counter[tuple[str, str]] = Counter()
        self.renewals = 0

    def metrics(self) -> Iterator[Metric]:
        """Yield all counters as Prometheus metrics."""
        for name, kind, text, counter in (
            ("connections", "gauge", "Connections that are open.", self.open),
            ("connections_total", "counter", "Connections opened.", self.opened),
            ("denied_total", "counter", "Connections that were denied.", self.denied),
            (
                "cut_total",
                "counter",
                "Connections closed by an intention change.",
                self.cut,
            ),
            (
                "failed_total",
                "counter",
                "Connections that could not be established.",
                self.failed,
            ),
            ("to_plain_bytes_total", "counter", "Bytes decrypted.", self.sent),
            ("from_plain_bytes_total", "counter", "Bytes encrypted.", self.received),
        ):
            for (source, destination), value in sorted(counter.items()):
                labels = (("source", source), ("destination", destination))
                yield Metric(PREFIX + name, kind, text, value, labels)
        text = "Leaf certificate or CA root changes."
        yield Metric(f"{PREFIX}renewals_total", "counter", text, self.renewals)
