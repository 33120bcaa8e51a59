"""The Raft metrics of a server."""

from __future__ import annotations

import os
import shutil
import time
from collections import deque

from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.telemetry import report_limit
from pyconsul.net.raft.driver import RaftDriver

_MARKS_MAX = 1024
_SATURATION_PERIOD_S = 1.0
"""The minimum period in seconds for measuring the ``raft.thread.*.saturation`` metrics.

It applies even if the metrics are scraped more often.
"""


class LogAge:
    """Estimates the age of the oldest Raft log entry, because entries have no
    timestamp.

    The estimate is a lower bound. An entry that was written before this process started
    is treated as written at startup.
    """

    def __init__(self) -> None:
        self._marks: deque[tuple[int, float]] = deque()
        """Log indexes in ascending order, each with a time at which it existed."""

    def observe(self, first: int, last: int, now: float) -> float:
        """Record the log's ``first`` and ``last`` index; return the first entry's age
        in seconds.
        """
        marks = self._marks
        while marks and marks[-1][0] > last:
            marks.pop()
        if not marks or marks[-1][0] < last:
            marks.append((last, now))
        while marks and marks[0][0] < first:
            marks.popleft()
        if len(marks) > _MARKS_MAX:
            self._marks = deque(list(marks)[::2])
        return now - marks[0][1] if marks else 0.0


class RaftGauges:
    """Registers a Raft driver's timers and counters, and collects its gauges."""

    def __init__(self, metrics: Metrics, driver: RaftDriver, data_dir: str) -> None:
        self._driver = driver
        self._data_dir = data_dir
        self._elections = 0
        self._log_age = LogAge()
        self._busy = self._busy_times()
        self._candidate = metrics.counter("raft.state.candidate")
        gained = metrics.counter("raft.state.leader")
        lost = metrics.counter("raft.state.follower")
        driver.on_leader_change.append(lambda leads: (gained if leads else lost).add())
        driver.waiting.on_commit = metrics.samples("raft.commitTime").add
        meters = driver.meters
        meters.on_applied = metrics.samples("raft.fsm.apply").add_many
        meters.on_contact = metrics.samples("raft.leader.lastContact").add
        meters.on_log_written = metrics.samples("raft.leader.dispatchLog").add
        meters.on_snapshot_installed = metrics.samples("raft.rpc.installSnapshot").add

    def __call__(self, metrics: Metrics) -> None:
        """Set the Raft gauges, and count the events since the last call."""
        driver = self._driver
        metrics.gauge("server.isLeader", int(driver.is_leader))
        metrics.gauge("raft.has_leader", int(bool(driver.leader_address)))
        metrics.gauge("raft.log.stalled", int(driver.is_stalled))
        self._collect_disk(metrics)
        self._collect_saturation(metrics)
        core = driver.core
        if core is None:
            return
        log, stats = core.log, driver.stats()
        metrics.gauge("raft.applied_index", log.applied)
        metrics.gauge("raft.commit_index", log.committed)
        metrics.gauge("raft.last_index", log.last_index)
        metrics.gauge("raft.last_log_index", log.last_index)
        metrics.gauge("raft.term", core.term)
        metrics.gauge("raft.fsm.pending", int(stats["fsm_pending"]))
        metrics.gauge("raft.peers", int(stats["num_peers"]) + 1)
        if core.elections > self._elections:
            self._candidate.add_many(core.elections - self._elections, 1.0)
        self._elections = core.elections
        if (restore_s := driver.meters.last_restore_s) is not None:
            metrics.gauge("raft.fsm.lastRestoreDuration", restore_s * 1000)
        age_s = self._log_age.observe(log.first_index, log.last_index, time.monotonic())
        if driver.is_leader:
            metrics.gauge("raft.leader.oldestLogAge", int(age_s * 1000))
        else:
            metrics.samples("raft.follower.lastContact").add(driver.last_contact_ms())

    def _busy_times(self) -> tuple[float, float, float]:
        return time.monotonic(), time.thread_time(), self._driver.meters.apply_s

    def _collect_saturation(self, metrics: Metrics) -> None:
        now = self._busy_times()
        elapsed, loop, fsm = (a - b for a, b in zip(now, self._busy, strict=True))
        if elapsed >= _SATURATION_PERIOD_S:
            self._busy = now
            metrics.samples("raft.thread.main.saturation").add(min(loop / elapsed, 1))
            metrics.samples("raft.thread.fsm.saturation").add(min(fsm / elapsed, 1))

    def _collect_disk(self, metrics: Metrics) -> None:
        if not self._data_dir:
            return
        try:
            disk = shutil.disk_usage(os.path.join(self._data_dir, "raft"))
        except OSError:
            return
        report_limit(metrics, "raft_disk_bytes", disk.used, disk.used + disk.free)
