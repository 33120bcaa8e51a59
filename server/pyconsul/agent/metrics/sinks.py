"""Metric sinks: statsd and DogStatsD over UDP, and statsite over TCP.

Metrics are sent once per interval, with many lines per datagram. For a sampled metric,
only a limited number of values are sent, together with the sample rate (such as
``@0.1``). As in statsd's own clients, metrics that cannot be sent are lost. The agent
never waits for a sink.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from pyconsul.agent.metrics.registry import Interval, Labels
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.runtime import statsd
from pyconsul_support.runtime.prometheus import number

BACKLOG_BYTES = 1 << 20
"""The maximum bytes buffered for statsite; new metrics are dropped above this size."""
CONNECT_S = 5.0

log = logging.getLogger("agent")

Line = Callable[[str, Labels, str], str]


def statsd_line(name: str, labels: Labels, value: str) -> str:
    """Format a statsd line; label values are appended to the name."""
    return f"{_clean('.'.join([name, *(label for _, label in labels)]))}:{value}"


def dogstatsd_line(tags: Sequence[str]) -> Line:
    """Return a function that formats a metric as a DogStatsD line.

    Each line is tagged with the metric's labels and with the fixed ``tags``.
    """

    def line(name: str, labels: Labels, value: str) -> str:
        shown = [*tags, *(f"{_tag(key)}:{_tag(label)}" for key, label in labels)]
        return f"{_clean(name)}:{value}" + (f"|#{','.join(shown)}" if shown else "")

    return line


def _clean(name: str) -> str:
    return "".join("_" if letter in ": |@#\n" else letter for letter in name)


def _tag(text: str) -> str:
    return "".join("_" if letter in "|,#\n" else letter for letter in text)


def lines(interval: Interval, line: Line) -> Iterator[str]:
    """Yield the statsd lines for all metrics that were collected in ``interval``.

    The function ``line`` formats one metric name, its labels and its value as a line.
    """
    for (name, labels), value in interval.gauges:
        yield line(name, labels, f"{number(value)}|g")
    for series in interval.counters:
        yield line(*series.key, f"{number(series.total)}|c")
    for series in interval.samples:
        share = len(series.kept) / series.count
        rate = "" if share == 1 else f"|@{share:.6f}"
        for value in series.kept:
            yield line(*series.key, f"{number(value)}|ms{rate}")


class Sink(Protocol):
    """An external destination for metrics, located at ``address``."""

    address: str

    async def send(self, interval: Interval) -> None:
        """Send the metrics of an interval; raises ``OSError``."""
        ...

    def close(self) -> None:
        """Close the sink's connection, if it has one."""
        ...


class UdpSink:
    """Sends metrics over UDP to statsd or DogStatsD.

    The function ``line`` formats each metric for the chosen protocol.
    """

    def __init__(self, address: str, line: Line = statsd_line) -> None:
        self.address = address
        self._line = line

    async def send(self, interval: Interval) -> None:
        """Send the metrics of an interval.

        Raises ``OSError`` if the host name does not resolve.
        """
        await statsd.send(self.address, lines(interval, self._line))

    def close(self) -> None:
        """Do nothing, because no socket stays open between sends."""


class TcpSink:
    """Sends statsd lines to statsite over TCP, reconnecting as needed."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._transport: asyncio.Transport | None = None

    async def send(self, interval: Interval) -> None:
        """Send an interval's metrics; raise ``OSError`` if the connection fails."""
        if self._transport is None or self._transport.is_closing():
            loop = asyncio.get_running_loop()
            async with asyncio.timeout(CONNECT_S):
                self._transport, _ = await loop.create_connection(
                    asyncio.Protocol, *statsd.address_of(self.address)
                )
            enable_keepalive(self._transport.get_extra_info("socket"))
        if self._transport.get_write_buffer_size() > BACKLOG_BYTES:
            return
        for data in statsd.datagrams(lines(interval, statsd_line)):
            self._transport.write(data)

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.abort()
