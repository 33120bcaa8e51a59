"""Rendering of metrics as ``/v1/agent/metrics`` JSON and as Prometheus text."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from typing import Any

from pyconsul.agent.metrics.process import process_metrics
from pyconsul.agent.metrics.registry import INTERVAL_S, Interval, Key, SeriesSnapshot
from pyconsul_support.runtime.prometheus import Metric, exposition, sanitize_name

QUANTILES = (0.5, 0.9, 0.99)


def json_summary(interval: Interval) -> dict[str, Any]:
    """Return the response body of ``/v1/agent/metrics`` for an interval."""
    when = time.gmtime(interval.number * INTERVAL_S)
    return {
        "Timestamp": time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC", when),
        "Gauges": [
            {"Name": key[0], "Value": value, "Labels": dict(key[1])}
            for key, value in interval.gauges
        ],
        "Points": [],
        "Counters": [_aggregate(counter) for counter in interval.counters],
        "Samples": [_aggregate(sample) for sample in interval.samples],
    }


def _aggregate(series: SeriesSnapshot) -> dict[str, Any]:
    spread = 0.0
    if series.count > 1:
        top = series.count * series.squares - series.total * series.total
        spread = math.sqrt(max(top, 0.0) / (series.count * (series.count - 1)))
    return {
        "Name": series.key[0],
        "Count": series.count,
        "Rate": series.total / INTERVAL_S,
        "Sum": series.total,
        "Min": series.low,
        "Max": series.high,
        "Mean": series.total / series.count,
        "Stddev": spread,
        "Labels": dict(series.key[1]),
    }


def prometheus_text(
    gauges: Iterable[tuple[Key, float]],
    counters: Iterable[tuple[Key, float]],
    samples: Iterable[tuple[Key, int, float]],
    recent: Iterable[SeriesSnapshot],
) -> str:
    """Render metrics in the Prometheus text format.

    Counters and sums are cumulative. Quantiles are computed from the samples in
    ``recent``. As in Prometheus summaries, a quantile is ``NaN`` if there are no recent
    samples.
    """
    metrics = [
        Metric(name, kind, sanitize_name(name), value, labels)
        for kind, rows in (("gauge", gauges), ("counter", counters))
        for (name, labels), value in rows
    ]
    kept: dict[Key, list[float]] = {}
    for series in recent:
        kept.setdefault(series.key, []).extend(series.kept)
    for key, count, total in samples:
        name, labels = key
        head, values = (name, "summary", sanitize_name(name)), sorted(kept.get(key, ()))
        for share in QUANTILES:
            quantiles = (*labels, ("quantile", str(share)))
            metrics.append(Metric(*head, quantile(values, share), quantiles))
        metrics.append(Metric(*head, total, labels, "_sum"))
        metrics.append(Metric(*head, count, labels, "_count"))
    return exposition([*metrics, *process_metrics()])


def quantile(ordered: list[float], share: float) -> float:
    """Return a quantile of the sorted list ``ordered``, or NaN if the list is empty.

    ``share`` selects the quantile and is between 0 and 1. For example, 0.5 selects the
    median.
    """
    if not ordered:
        return math.nan
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
