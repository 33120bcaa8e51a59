"""What a proxy has done, for Prometheus."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from pyconsul_client.tool.prometheus import Metric

_PREFIX = "pyconsul_proxy_"


class Counts:
    """Counted by who connects to whom."""

    def __init__(self) -> None:
        self.opened: Counter[tuple[str, str]] = Counter()
        self.open: Counter[tuple[str, str]] = Counter()
        self.denied: Counter[tuple[str, str]] = Counter()
        self.cut: Counter[tuple[str, str]] = Counter()
        """Denied when they were open already."""
        self.failed: Counter[tuple[str, str]] = Counter()
        self.sent: Counter[tuple[str, str]] = Counter()
        self.received: Counter[tuple[str, str]] = Counter()
        self.renewals = 0

    def metrics(self) -> Iterator[Metric]:
        """Return all of them."""
        for name, kind, text, counter in (
            ("connections", "gauge", "Connections that are open.", self.open),
            ("connections_total", "counter", "Connections begun.", self.opened),
            ("denied_total", "counter", "Connections that were denied.", self.denied),
            ("cut_total", "counter", "Open ones that an intention ended.", self.cut),
            ("failed_total", "counter", "Connections to nobody.", self.failed),
            ("to_plain_bytes_total", "counter", "Bytes decrypted.", self.sent),
            ("from_plain_bytes_total", "counter", "Bytes encrypted.", self.received),
        ):
            for (source, destination), value in sorted(counter.items()):
                labels = (("source", source), ("destination", destination))
                yield Metric(_PREFIX + name, kind, text, value, labels)
        text = "Times that another certificate or root came."
        yield Metric(f"{_PREFIX}renewals_total", "counter", text, self.renewals)
