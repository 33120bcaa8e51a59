"""The metrics registry: counters, gauges and samples in ten-second intervals.

Names are dotted (``consul.http.request``), labels are name-value pairs, and times are
in milliseconds. Callers look up a ``Series`` once and keep it, so recording a
measurement only appends to a list. The registry does not read the clock. The caller
ends each interval by calling ``rotate``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from operator import mul

import msgspec

from pyconsul.agent.metrics.catalog import METRICS
from pyconsul_support.limits import Limit
from pyconsul_support.meters import Labels, Meters

INTERVAL_S = 10
SERIES_CHARS_MAX = Limit(1024, "metrics_series_chars")
"""Characters in the name and labels of one metric series; a longer series is not
recorded.

Labels can hold names that clients choose. With `metrics_series`, this bounds the memory
of all series.
"""
NAMES_MAX = Limit(4096, "metrics_series")
"""Metric series. Additional series are not recorded."""
KEPT = 64
"""The number of most recent values that a series keeps per interval.

They are used to compute quantiles and are sent to statsd.
"""

Key = tuple[str, Labels]


class Series:
    """The aggregated values of one counter or sampled metric.

    It keeps aggregates, such as count and sum, for the current interval and since
    startup. Values are aggregated in batches, which is several times cheaper than one
    by one, so call ``aggregate`` before you read an aggregate.
    """

    __slots__ = (
        "_pending",
        "all_count",
        "all_total",
        "count",
        "high",
        "kept",
        "key",
        "low",
        "shown",
        "squares",
        "total",
        "updated",
    )

    def __init__(self, key: Key) -> None:
        self.key = key
        self._pending: list[float] = []
        self.shown = True
        self.all_count = 0
        self.all_total = 0.0
        self.updated = 0
        """The number of the last interval in which this series got a value."""
        self.clear()

    def clear(self) -> None:
        """Reset the aggregates for a new interval."""
        self.count = 0
        self.total = 0.0
        self.squares = 0.0
        self.low = math.inf
        self.high = -math.inf
        self.kept: list[float] = []

    def add(self, value: float = 1.0) -> None:
        """Add a counter increment or a sample value."""
        self._pending.append(value)
        if len(self._pending) >= KEPT:
            self.aggregate()

    def aggregate(self) -> None:
        """Update the aggregates with the values that were added since the last call."""
        values = self._pending
        if not values:
            return
        self._pending = []
        self.count += len(values)
        self.total += sum(values)
        self.squares += sum(map(mul, values, values, strict=False))
        self.low = min(self.low, *values)
        self.high = max(self.high, *values)
        self.kept = (self.kept + values)[-KEPT:]

    def lifetime_count(self) -> int:
        """Return the number of values that were added since startup."""
        return self.all_count + self.count + len(self._pending)

    def add_many(self, count: int, value: float) -> None:
        """Add ``count`` equal measurements."""
        self.add(value)
        self.count += count - 1
        self.total += value * (count - 1)
        self.squares += value * value * (count - 1)


class SeriesSnapshot(msgspec.Struct, frozen=True):
    """An immutable copy of a metric's aggregates, such as its sum, for one interval."""

    key: Key
    count: int
    total: float
    squares: float
    low: float
    high: float
    kept: tuple[float, ...]


class Interval(msgspec.Struct, frozen=True):
    """The metrics of an interval that starts at Unix time ``number * INTERVAL_S``."""

    number: int
    gauges: list[tuple[Key, float]]
    counters: list[SeriesSnapshot]
    samples: list[SeriesSnapshot]


class Filter:
    """Decides which metrics are reported, by the longest prefix that matches the name.

    ``default`` applies to names that match no prefix.
    """

    def __init__(
        self,
        allowed: Iterable[str] = (),
        blocked: Iterable[str] = (),
        default: bool = True,
    ) -> None:
        rules = [(prefix, True) for prefix in allowed] + [
            (prefix, False) for prefix in blocked
        ]
        # A prefix that is both allowed and blocked is blocked.
        self._rules = sorted(rules, key=lambda rule: (-len(rule[0]), rule[1]))
        self._default = default

    def allows(self, name: str) -> bool:
        """Return whether the filter allows the metric ``name`` to be reported.

        ``name`` must not contain the host name. For example, pass ``consul.x`` for the
        gauge ``consul.myhost.x``.
        """
        for prefix, verdict in self._rules:
            if name.startswith(prefix):
                return verdict
        return self._default


class Metrics(Meters):
    """The registry of an agent's counters, gauges and samples.

    All names start with ``prefix``. If ``host`` is set, gauge names have the form
    ``prefix.host.name``.
    """

    def __init__(
        self,
        prefix: str = "consul",
        host: str = "",
        name_filter: Filter | None = None,
    ) -> None:
        self._prefix = f"{prefix}." if prefix else ""
        self._gauge_prefix = f"{self._prefix}{host}." if host else self._prefix
        self._filter = name_filter or Filter()
        self._counters: dict[Key, Series] = {}
        self._samples: dict[Key, Series] = {}
        self._gauges: dict[Key, float] = {}
        self.usage: dict[str, tuple[float, float]] = {}
        """The current usage and the maximum of each resource limit, by name.

        It includes the limits whose gauges the metric name filter blocks.
        """

    def __len__(self) -> int:
        return len(self._counters) + len(self._samples) + len(self._gauges)

    def set_filter(self, name_filter: Filter) -> None:
        """Replace the name filter and apply it to the existing series."""
        self._filter = name_filter
        for table in (self._counters, self._samples):
            for (name, _), series in table.items():
                series.shown = name_filter.allows(name)

    def gauge(self, name: str, value: float, labels: Labels = ()) -> None:
        """Set a gauge's value for the current interval."""
        if not self._filter.allows(self._prefix + name):
            return
        key = (self._gauge_prefix + name, labels)
        if key in self._gauges or self._has_capacity(key):
            self._gauges[key] = value

    def without_host(
        self, gauges: Iterable[tuple[Key, float]]
    ) -> Iterator[tuple[Key, float]]:
        """Yield a copy of each gauge with the host name removed from the metric name.

        For example, ``consul.myhost.x`` becomes ``consul.x``. Consul exposes both forms
        to Prometheus, and dashboards use the shorter form. Nothing is yielded if the
        agent does not put its host name in gauge names.
        """
        if self._gauge_prefix != self._prefix:
            for (name, labels), value in gauges:
                bare = self._prefix + name.removeprefix(self._gauge_prefix)
                yield (bare, labels), value

    def with_host(
        self, gauges: Iterable[tuple[Key, float]], host: str
    ) -> Iterator[tuple[Key, float]]:
        """Yield a copy of each gauge with the host name ``host`` added to the metric
        name.

        For example, ``consul.x`` becomes ``consul.myhost.x``.
        """
        for (name, labels), value in gauges:
            bare = name.removeprefix(self._prefix)
            yield (f"{self._prefix}{host}.{bare}", labels), value

    def counter(self, name: str, labels: Labels = ()) -> Series:
        """Return the counter with this name and labels, creating it if needed."""
        return self._series(self._counters, name, labels)

    def samples(self, name: str, labels: Labels = ()) -> Series:
        """Return the sample series with this name and labels, creating it if needed."""
        return self._series(self._samples, name, labels)

    def _series(self, table: dict[Key, Series], name: str, labels: Labels) -> Series:
        key = (self._prefix + name, labels)
        series = table.get(key)
        if series is None:
            series = Series(key)
            series.shown = self._filter.allows(key[0])
            if self._has_capacity(key):
                table[key] = series
        return series

    def _has_capacity(self, key: Key) -> bool:
        name, labels = key
        size = len(name) + sum(len(label) + len(value) for label, value in labels)
        return not (SERIES_CHARS_MAX.is_below(size) or NAMES_MAX.is_full(len(self)))

    def _aggregate(self) -> None:
        for series in (*self._counters.values(), *self._samples.values()):
            series.aggregate()

    def current(self, names: Iterable[str]) -> tuple[int, float]:
        """Return the count and sum of these metrics in the current interval.

        The result covers all labels, and ignores the name filter.
        """
        self._aggregate()
        wanted = {self._prefix + name for name in names}
        every = (*self._counters.values(), *self._samples.values())
        chosen = [series for series in every if series.key[0] in wanted]
        return sum(s.count for s in chosen), sum(s.total for s in chosen)

    def snapshot(self, number: int) -> Interval:
        """Return the metrics recorded so far in the current interval, without a reset.

        ``number`` identifies the interval, which starts at Unix time ``number *
        INTERVAL_S``.
        """
        self._aggregate()
        return Interval(
            number,
            sorted(self._gauges.items()),
            _frozen(self._counters),
            _frozen(self._samples),
        )

    def rotate(self, number: int) -> Interval:
        """End the current metrics interval, return its metrics, and reset them.

        ``number`` is the sequence number of the ten-second interval that is ending.
        """
        ended = self.snapshot(number)
        self._gauges.clear()
        for table in (self._counters, self._samples):
            for series in table.values():
                if series.count:
                    series.all_count += series.count
                    series.all_total += series.total
                    series.updated = number
                    series.clear()
        return ended

    def totals(
        self, since: int
    ) -> tuple[list[tuple[Key, float]], list[tuple[Key, int, float]]]:
        """Return the totals since startup of the recently updated counters and samples.

        The result is two lists: (key, total) for each counter, and (key, count, sum)
        for each sample series.

        ``since`` is the sequence number of a ten-second metrics interval. Metrics that
        were last updated before that interval are omitted. However, a declared metric
        without labels is always included, even if it is zero. Prometheus needs the zero
        to detect a counter's first increase.
        """
        self._aggregate()

        def recent(table: dict[Key, Series]) -> list[Series]:
            shown = [
                series
                for series in table.values()
                if series.shown
                and (
                    series.count
                    or (series.all_count and series.updated >= since)
                    or (
                        not series.key[1]
                        and series.key[0].removeprefix(self._prefix) in METRICS
                    )
                )
            ]
            return sorted(shown, key=lambda series: series.key)

        counters = [
            (series.key, series.all_total + series.total)
            for series in recent(self._counters)
        ]
        samples = [
            (
                series.key,
                series.all_count + series.count,
                series.all_total + series.total,
            )
            for series in recent(self._samples)
        ]
        return counters, samples


def _frozen(table: dict[Key, Series]) -> list[SeriesSnapshot]:
    return [
        SeriesSnapshot(
            series.key,
            series.count,
            series.total,
            series.squares,
            series.low,
            series.high,
            (*series.kept,),
        )
        for _, series in sorted(table.items())
        if series.count and series.shown
    ]
