"""Gauges for the process and the gossip pools, polled once per interval."""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable, Mapping

from pyconsul.agent.metrics.process import process_usage
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.telemetry import Collector, report_limit
from pyconsul.lib.input_accounts import input_budget
from pyconsul.lib.request_queue import DELAYED_MAX, request_queue
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.member import MemberEvent, UserEvent
from pyconsul_support.platform.host import open_files_limit, peak_resident_bytes


class Process:
    """Collects this process's memory, CPU and garbage collection metrics."""

    def __init__(self, metrics: Metrics) -> None:
        self._pauses = metrics.samples("runtime.gc_pause_ns")
        self._started = self._paused_ns = 0
        self._callback = self._collected
        gc.callbacks.append(self._callback)

    def close(self) -> None:
        """Stop measuring garbage collection pauses."""
        if self._callback in gc.callbacks:
            gc.callbacks.remove(self._callback)

    def _collected(self, phase: str, info: Mapping[str, int]) -> None:
        if phase == "start":
            self._started = time.perf_counter_ns()
        elif self._started:
            pause_ns = time.perf_counter_ns() - self._started
            self._pauses.add(pause_ns)
            self._paused_ns += pause_ns

    def __call__(self, metrics: Metrics) -> None:
        """Set the process gauges."""
        gauge = metrics.gauge
        current = process_usage()
        if current:
            gauge("runtime.alloc_bytes", current.resident_bytes)
        gauge("runtime.sys_bytes", peak_resident_bytes())
        gauge("runtime.cpu_seconds", time.process_time())
        gauge("runtime.total_gc_pause_ns", self._paused_ns)
        collections = [row["collections"] for row in gc.get_stats()]
        gauge("runtime.total_gc_runs", sum(collections))
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        gauge("runtime.num_goroutines", len(asyncio.all_tasks(loop)))
        report_limit(metrics, "delayed_requests", len(request_queue(loop)), DELAYED_MAX)
        budget = input_budget(loop)
        report_limit(metrics, "input_bytes", budget.size, budget.max_bytes)
        anonymous = budget.anonymous_size, budget.max_anonymous_bytes
        report_limit(metrics, "input_anonymous_bytes", *anonymous)
        files = current.open_files if current else 0
        report_limit(metrics, "open_files", files, open_files_limit())


def pool_gauges(name: str, pool: GossipPool, streams_max: int) -> Collector:
    """Return a function that sets the metrics of a gossip pool, such as its size.

    ``name`` is the value of the metrics' ``network`` label. ``streams_max`` is the
    pool's limit on inbound gossip streams, which is also reported.
    """
    labels = (("network", name),)

    def collect(metrics: Metrics) -> None:
        stats = pool.stats()

        def value(key: str) -> float:
            return float(stats.get(key, 0))

        metrics.gauge("memberlist.health.score", value("health_score"), labels)
        for state in ("members", "failed", "left"):
            metrics.gauge(f"serf.{state}", value(state), labels)
        for queue, shown in (("event", "Event"), ("intent", "Intent")):
            depth = metrics.samples(f"serf.queue.{shown}", labels)
            depth.add(value(f"{queue}_queue"))
        metrics.samples("serf.queue.Query", labels).add(value("query_queue"))
        queued = metrics.samples("memberlist.queue.broadcasts", labels)
        queued.add(pool.queued_broadcasts)
        report_limit(
            metrics, f"gossip_{name}_streams", pool.incoming_streams, streams_max
        )

    return collect


class MemberCounts:
    """Counts the membership events and user events of the LAN pool."""

    def __init__(self, metrics: Metrics) -> None:
        self._changes = {
            kind: metrics.counter(f"serf.member.{'left' if kind == 'leave' else kind}")
            for kind in ("join", "leave", "failed", "update", "reap")
        }
        self._events = metrics.counter("serf.events")

    def __call__(self, event: MemberEvent | UserEvent) -> None:
        """Add a gossip membership event or user event to the corresponding counter."""
        if isinstance(event, UserEvent):
            self._events.add()
        else:
            self._changes[event.kind].add(len(event.members))


def member_gauges(alive: Callable[[], tuple[int, int]], datacenter: str) -> Collector:
    """Return a metrics collector that reports the numbers of live servers and clients.

    ``alive`` returns those two numbers.
    """

    def collect(metrics: Metrics) -> None:
        servers, clients = alive()
        # Scripts and statsd dashboards read the series without labels.
        for labels in ((), (("datacenter", datacenter),)):
            metrics.gauge("members.servers", servers, labels)
            metrics.gauge("members.clients", clients, labels)

    return collect
