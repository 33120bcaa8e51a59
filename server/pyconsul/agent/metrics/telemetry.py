"""The telemetry loop, which collects the agent's metrics and sends them to sinks.

Metrics are aggregated in ten-second intervals, which start at multiples of ten seconds
of Unix time. Gauges are polled once per interval, and events are counted when they
occur.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import time
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from pyconsul.agent.metrics.exposition import json_summary, prometheus_text
from pyconsul.agent.metrics.loop_monitor import LoopMonitor
from pyconsul.agent.metrics.registry import (
    INTERVAL_S,
    NAMES_MAX,
    Interval,
    Metrics,
)
from pyconsul.agent.metrics.settings import TelemetrySettings
from pyconsul.agent.metrics.sinks import Sink, TcpSink, UdpSink, dogstatsd_line
from pyconsul.http.routing import StreamSink
from pyconsul.lib.operations import OperationGroup
from pyconsul.lib.tasks import Tasks, Timer
from pyconsul.lib.timeslice import SlicedWork, run_sliced, run_to_end
from pyconsul.types.errors import format_os_error
from pyconsul_support.limits import Limit

STREAMS_MAX = Limit(64, "metrics_streams")
"""Concurrent metrics streams. Additional streams are closed immediately."""

log = logging.getLogger("agent")

Collector = Callable[[Metrics], None]


class Telemetry:
    """Collects an agent's metrics and sends them to the configured sinks.

    ``clock`` returns the Unix time in seconds.
    """

    def __init__(
        self,
        settings: TelemetrySettings,
        *,
        host: str | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.settings = settings
        name_filter, problems = settings.name_filter()
        _warn(problems)
        self._host = socket.gethostname() if host is None else host
        self.metrics = Metrics(
            settings.prefix, self._host if settings.names_host else "", name_filter
        )
        self.collectors: list[Collector] = [self._collect_limits]
        self.on_interval: list[Callable[[Metrics, int], None]] = []
        """Callbacks that receive the metrics and the number of an ending interval."""
        self._clock = clock
        self._number = self._now()
        self._last: Interval | None = None
        self._sinks = _sinks(settings)
        self._sending = Tasks()
        self._timer = Timer()
        self._ending: Interval | asyncio.Future[Interval] | None = None
        self._loop_monitor: LoopMonitor | None = None
        self._streams: list[StreamSink] = []
        self._sends = OperationGroup(
            "metrics-sink",
            "failed to send metrics",
            "address",
            lifetime="idle",
            reveals="",
        )
        self._reached = {name: limit.times for name, limit in Limit.known.items()}

    # -- lifecycle

    def start(self) -> None:
        """Start collecting metrics; requires a running event loop."""
        self._loop_monitor = LoopMonitor(self.metrics)
        self._schedule()

    def has_stalled(self) -> bool:
        """Return whether the event loop has recently stalled."""
        return self._loop_monitor is not None and self._loop_monitor.has_stalled()

    def _schedule(self) -> None:
        delay = INTERVAL_S - self._clock() % INTERVAL_S
        self._timer.start(delay, self._due)

    def stop(self) -> None:
        """Stop collecting metrics and close all sinks and streams."""
        self._timer.cancel()
        if isinstance(self._ending, asyncio.Future):
            self._ending.cancel()
        if self._loop_monitor is not None:
            self._loop_monitor.stop()
        self._sending.cancel()
        for sink in self._sinks:
            sink.close()
        for stream in list(self._streams):
            stream.close()

    def use_filter(self, settings: TelemetrySettings) -> None:
        """Apply the metric name filter of a reloaded configuration."""
        name_filter, problems = settings.name_filter()
        _warn(problems)
        self.metrics.set_filter(name_filter)

    def _due(self) -> None:
        self._schedule()
        self._ending = run_sliced(self._end_interval())

    def tick(self) -> Interval:
        """End the current metrics interval and return its metrics.

        The metrics are also sent to the sinks, such as statsd, and to streaming HTTP
        clients.
        """
        return run_to_end(self._end_interval())

    def _end_interval(self) -> SlicedWork[Interval]:
        yield from self._collect()
        for callback in self.on_interval:
            callback(self.metrics, self._number)
        ended = self._last = self.metrics.rotate(self._number)
        self._number = self._now()
        if self._streams:
            text = json.dumps(self._json(ended), indent=4).encode() + b"\n"
            for stream in list(self._streams):
                stream.write(text)
        if self._sinks and not self._sending.is_running:
            self._sending.start(self._send(ended), name="telemetry")
        return ended

    async def _send(self, interval: Interval) -> None:
        for sink in self._sinks:
            try:
                await sink.send(interval)
            except (OSError, TimeoutError) as error:
                text = format_os_error(error) or type(error).__name__
                self._sends.failed(sink.address, text)
            else:
                self._sends.succeeded(sink.address)

    def _now(self) -> int:
        return int(self._clock()) // INTERVAL_S

    def _collect(self) -> SlicedWork[None]:
        for collect in self.collectors:
            try:
                collect(self.metrics)
            except Exception as error:
                # A failing collector must not stop the agent.
                log.error("a metrics collector failed", exc_info=error)
            yield

    def _collect_limits(self, metrics: Metrics) -> None:
        report_limit(metrics, "metrics_series", len(metrics), NAMES_MAX)
        for name, limit in Limit.known.items():
            if news := limit.times - self._reached.get(name, 0):
                self._reached[name] = limit.times
                reached = metrics.counter("limits.reached", (("limit", name),))
                reached.add_many(news, 1.0)

    # -- output

    def summary(self) -> dict[str, Any]:
        """Return the ``/v1/agent/metrics`` response for the last complete interval.

        Until the first interval has ended, the current interval is used.
        """
        shown = self._last
        if shown is None:
            run_to_end(self._collect())
            shown = self.metrics.snapshot(self._number)
        return self._json(shown)

    def _json(self, interval: Interval) -> dict[str, Any]:
        if not (self.settings.names_host or self.settings.disable_hostname):
            # Consul 1.18 added the host name here. Scripts still read the short names.
            named = self.metrics.with_host(interval.gauges, self._host)
            interval = replace(interval, gauges=[*interval.gauges, *named])
        return json_summary(interval)

    def limit_usage(self) -> dict[str, tuple[float, float]]:
        """Return the current usage and the maximum of each limit, by name."""
        run_to_end(self._collect())
        return self.metrics.usage

    def prometheus(self) -> str | None:
        """Return the metrics in Prometheus format, or ``None`` if it is disabled."""
        retention = self.settings.retention_intervals
        if retention <= 0:
            return None
        run_to_end(self._collect())
        now = self.metrics.snapshot(self._number)
        counters, samples = self.metrics.totals(self._number - retention)
        recent = list(now.samples)
        if self._last is not None:
            recent += self._last.samples
        gauges = [*now.gauges, *self.metrics.without_host(now.gauges)]
        return prometheus_text(gauges, counters, samples, recent)

    def stream(self) -> Callable[[StreamSink], None]:
        """Return a function that subscribes a streaming response to the metrics."""

        def attach(sink: StreamSink) -> None:
            if STREAMS_MAX.is_full(len(self._streams)):
                sink.close()
                return
            self._streams.append(sink)
            sink.on_close(lambda: self._streams.remove(sink))

        return attach


def report_limit(metrics: Metrics, name: str, used: float, most: float) -> None:
    """Report the usage and the maximum of the limited resource ``name`` as gauges.

    The gauge ``limits.used`` is set to ``used``. The gauge ``limits.max`` is set to
    ``most``, which is 0 if the resource is unlimited.
    """
    metrics.usage[name] = used, +most
    labels = (("limit", name),)
    metrics.gauge("limits.used", used, labels)
    # unary plus turns a Limit into a plain number for JSON
    metrics.gauge("limits.max", +most, labels)


def _sinks(settings: TelemetrySettings) -> list[Sink]:
    sinks: list[Sink] = []
    if settings.statsd_address:
        sinks.append(UdpSink(settings.statsd_address))
    if settings.dogstatsd_address:
        line = dogstatsd_line(settings.dogstatsd_tags)
        sinks.append(UdpSink(settings.dogstatsd_address, line))
    if settings.statsite_address:
        sinks.append(TcpSink(settings.statsite_address))
    return sinks


def _warn(problems: list[str]) -> None:
    for problem in problems:
        log.warning("%s", problem)
