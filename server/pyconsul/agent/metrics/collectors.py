"""Metrics collectors for the gossip pools and the HTTP and DNS servers.

A collector is a function that sets gauges. The agent calls each collector once per
metrics interval.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from pyconsul.acl.resolver import ResolverMeters
from pyconsul.agent.metrics.calls import MeteredCaller
from pyconsul.agent.metrics.gauges import (
    MemberCounts,
    member_gauges,
    pool_gauges,
)
from pyconsul.agent.metrics.registry import Metrics, Series
from pyconsul.agent.metrics.telemetry import Telemetry, report_limit
from pyconsul.dns.server import PENDING_MAX, TCP_CONNECTIONS_MAX, DnsServer
from pyconsul.gossip.messages import STREAMS_MAX
from pyconsul.http.routing import Request, Route
from pyconsul.http.wire.server import HttpServer
from pyconsul.http.wire.slow_clients import UNREAD
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.member import MemberEvent, UserEvent
from pyconsul.types.messages import Caller
from pyconsul_support.meters import LabelledMeters

ROUTES_MAX = 512
"""The maximum number of HTTP method and route pairs with their own metric series."""


class Collectors:
    """Registers the metrics of an agent's components with its ``Telemetry``."""

    def __init__(self, telemetry: Telemetry) -> None:
        self.collectors = telemetry.collectors
        """The functions that set gauges; each is called once per metrics interval."""
        self.on_interval = telemetry.on_interval
        self.metrics = telemetry.metrics
        self._members = MemberCounts(telemetry.metrics)
        self.dns_queries = 0
        """The number of DNS queries that the agent has served."""
        self.subscribers: Callable[[], int] = lambda: 0
        """Returns how many blocking queries wait for an identical query's result."""

    def metered(
        self, caller: Caller, name: str, *, all_failures: bool = False
    ) -> MeteredCaller:
        """Wrap ``caller`` to count its RPC calls in the metric ``name``."""
        return MeteredCaller(
            caller, self.metrics, name, time.perf_counter, all_failures=all_failures
        )

    def add_total(self, name: str, total: Callable[[], int]) -> None:
        """Register the counter ``name``, which follows a component's running total.

        Incrementing an integer costs a hot path less than recording a metric.
        """
        self._follow(self.metrics.counter(name), total, 1.0)

    def _follow(self, series: Series, total: Callable[[], int], value: float) -> None:
        seen = total()

        def collect(metrics: Metrics) -> None:
            nonlocal seen
            if (now := total()) > seen:
                series.add_many(now - seen, value)
            seen = now

        self.collectors.append(collect)

    def add_resolver(self, meters: ResolverMeters) -> None:
        """Register the metrics of ACL token resolution."""
        meters.miss_times = times = self.metrics.samples("acl.ResolveToken")
        self._follow(times, lambda: meters.hits, 0.0)
        self.add_total("acl.token.cache_hit", lambda: meters.hits)
        self.add_total("acl.token.cache_miss", lambda: meters.misses)

    def add_pools(
        self,
        pools: Mapping[str, GossipPool],
        alive: Callable[[], tuple[int, int]],
        datacenter: str,
    ) -> None:
        """Register gauges for the named gossip pools and datacenter member counts."""
        collectors = self.collectors
        for name, pool in pools.items():
            pool.meters = LabelledMeters(self.metrics, (("network", name),))
            collectors.append(pool_gauges(name, pool, STREAMS_MAX))
        collectors.append(member_gauges(alive, datacenter))

    def on_lan(self, event: MemberEvent | UserEvent) -> None:
        """Count a membership event or user event of the LAN pool in the metrics."""
        self._members(event)

    def add_http(self, http: HttpServer) -> None:
        """Register metrics for HTTP latency, connections and the response cache."""
        http.measure = RequestTimes(self.metrics)
        hot = http.app.response_cache
        self.subscribers = lambda: http.coalescer.subscribers

        def collect(metrics: Metrics) -> None:
            hot.report_hits()
            metrics.gauge("http.connections", http.connections)
            metrics.gauge("http.kept_answers", len(hot.entries))
            most = http.app.options.max_conns_per_client
            report_limit(metrics, "http_conns_per_client", http.most_connections, most)
            report_limit(
                metrics, "http_kept_answer_bytes", hot.size_bytes, hot.max_bytes
            )
            report_limit(metrics, "http_unread_bytes", http.write_backlog.size, UNREAD)
            for sink in http.audit.sinks if http.audit else ():
                labels = (("sink", sink.settings.name),)
                metrics.gauge("audit.queued_bytes", sink.queued_bytes, labels)
                metrics.gauge("audit.dropped", sink.dropped, labels)
                metrics.gauge("audit.failing", int(sink.is_failing), labels)

        self.collectors.append(collect)

    def add_dns(self, dns: DnsServer, node: str) -> None:
        """Register metrics for DNS latency, pending queries and the response cache."""
        labels = (("node", node),)
        names = self.metrics.samples("dns.domain_query", labels)
        reverse = self.metrics.samples("dns.ptr_query", labels)

        def measure(count: int, milliseconds: float, is_reverse: bool) -> None:
            self.dns_queries += count
            (reverse if is_reverse else names).add_many(count, milliseconds)

        dns.measure = measure

        def collect(metrics: Metrics) -> None:
            metrics.gauge("dns.kept_answers", len(dns.cache))
            report_limit(metrics, "dns_pending", dns.pending, PENDING_MAX)
            report_limit(metrics, "dns_tcp", dns.tcp_connections, TCP_CONNECTIONS_MAX)

        self.collectors.append(collect)


class RequestTimes:
    """Records HTTP request durations by method and route (``api.http``), in ms."""

    def __init__(
        self, metrics: Metrics, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self._metrics = metrics
        self._clock = clock
        self._series: dict[tuple[str, Route | None], Series] = {}

    def __call__(self, request: Request, began: float) -> None:
        """Record the duration of a request that started at ``began`` and ends now."""
        self.tally(request).add((self._clock() - began) * 1000)

    def tally(self, request: Request) -> Series:
        """Return the ``api.http`` metric series for this request's method and route.

        The series records the durations of all HTTP requests with that method and
        route.
        """
        key = (request.method, request.route)
        series = self._series.get(key)
        return self._new(key, request) if series is None else series

    def _new(self, key: tuple[str, Route | None], request: Request) -> Series:
        method = request.method if len(request.method) <= 16 else "other"
        path = "unknown"
        if request.route is not None and len(self._series) < ROUTES_MAX:
            path = request.path
            if request.argument and path.endswith(request.argument):
                path = path.removesuffix(request.argument)
            path = path.strip("/").replace("/", "_") + ("_" if path[-1:] == "/" else "")
        labels = (("method", method), ("path", path))
        series = self._metrics.samples("api.http", labels)
        if len(self._series) < ROUTES_MAX and method == request.method:
            self._series[key] = series
        return series
