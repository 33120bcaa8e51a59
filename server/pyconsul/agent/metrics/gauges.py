"""Gauges for the process, gossip pools and Raft, polled once per interval."""

from __future__ import annotations

import asyncio
import gc
import os
import resource
import time
from collections.abc import Callable, Mapping
from typing import Protocol

from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.telemetry import Collector, limit
from pyconsul.lib.request_queue import DELAYED_MAX, request_queue
from pyconsul.serf.member import MemberEvent, UserEvent


class PoolView(Protocol):
    """The parts of a gossip pool that its gauges read."""

    @property
    def incoming_streams(self) -> int:
        """The number of inbound gossip streams that are being served."""
        ...

    def stats(self) -> Mapping[str, str]:
        """Return the pool's statistics, with string values."""
        ...


class Process:
    """Collects this process's memory, CPU and garbage collection metrics."""

    def __init__(self, metrics: Metrics) -> None:
        self._pauses = metrics.samples("runtime.gc_pause_ns")
        self._started = 0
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
            self._pauses.add(time.perf_counter_ns() - self._started)

    def __call__(self, metrics: Metrics) -> None:
        """Set the process gauges."""
        usage = resource.getrusage(resource.RUSAGE_SELF)
        gauge = metrics.gauge
        gauge("runtime.alloc_bytes", resident_bytes())
        gauge("runtime.sys_bytes", usage.ru_maxrss * 1024)
        gauge("runtime.cpu_seconds", usage.ru_utime + usage.ru_stime)
        collections = [row["collections"] for row in gc.get_stats()]
        gauge("runtime.total_gc_runs", sum(collections))
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return
        gauge("runtime.num_goroutines", len(asyncio.all_tasks(loop)))
        limit(metrics, "delayed_requests", len(request_queue(loop)), DELAYED_MAX)
        most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        limit(metrics, "open_files", _open_files(), max(most, 0))


def resident_bytes() -> int:
    """Return this process's resident memory in bytes."""
    try:
        with open("/proc/self/statm", "rb") as file:
            return int(file.read().split()[1]) * resource.getpagesize()
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def _open_files() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))
    except OSError:
        return 0


def pool_gauges(name: str, pool: PoolView, streams_max: int) -> Collector:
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
        limit(metrics, f"gossip_{name}_streams", pool.incoming_streams, streams_max)

    return collect


class MemberCounts:
    """Counts the membership events and user events of the LAN pool."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics
        self._events = metrics.counter("serf.events")

    def __call__(self, event: MemberEvent | UserEvent) -> None:
        """Add a gossip membership event or user event to the corresponding counter."""
        if isinstance(event, UserEvent):
            self._events.add()
            return
        name = "left" if event.kind == "leave" else event.kind
        series = self._metrics.counter(f"serf.member.{name}")
        series.add(len(event.members))


class RaftGauges:
    """Collects Raft metrics from the statistics that ``pyconsul info`` shows."""

    def __init__(
        self,
        stats: Callable[[], Mapping[str, str]],
        is_leader: Callable[[], bool],
        contact_ms: Callable[[], int],
    ) -> None:
        self._stats = stats
        self._is_leader = is_leader
        self._contact_ms = contact_ms
        self._applied = -1

    def __call__(self, metrics: Metrics) -> None:
        """Set the Raft gauges and count the entries applied since the last call."""
        leads = self._is_leader()
        metrics.gauge("server.isLeader", int(leads))
        stats = self._stats()

        def value(key: str) -> float:
            text = stats.get(key, "")
            return float(text) if text.isdigit() else 0.0

        for name in ("applied_index", "commit_index", "last_log_index", "term"):
            metrics.gauge(f"raft.{name}", value(name))
        metrics.gauge("raft.last_index", value("last_log_index"))
        metrics.gauge("raft.fsm.pending", value("fsm_pending"))
        metrics.gauge("raft.peers", value("num_peers") + 1)
        applied = int(value("applied_index"))
        if 0 <= self._applied < applied:
            metrics.counter("raft.apply").add(applied - self._applied)
        self._applied = applied
        if not leads:
            metrics.samples("raft.follower.lastContact").add(self._contact_ms())

    @staticmethod
    def on_leader_change(metrics: Metrics) -> Callable[[bool], None]:
        """Return a callback that counts this server's leadership gains and losses.

        The counters are ``raft.state.leader`` and ``raft.state.follower``.
        """
        gained = metrics.counter("raft.state.leader")
        lost = metrics.counter("raft.state.follower")
        return lambda leads: (gained if leads else lost).add()


def member_gauges(members: Callable[[], list[Mapping[str, str]]]) -> Collector:
    """Return a metrics collector that reports the numbers of live servers and clients.

    ``members`` returns the gossip tags of each live member.
    """

    def collect(metrics: Metrics) -> None:
        tags = members()
        servers = sum(one.get("role") == "consul" for one in tags)
        metrics.gauge("members.servers", servers)
        metrics.gauge("members.clients", len(tags) - servers)

    return collect
