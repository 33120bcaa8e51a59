"""The metrics that show whether an agent's event loop is overloaded."""

from __future__ import annotations

import asyncio
import math
import time

from pyconsul.agent.metrics.registry import Metrics
from pyconsul.lib.request_queue import request_queue

SAMPLE_INTERVAL_S = 0.1
STALL_S = 0.1
STALL_WINDOW_S = 60.0


class LoopMonitor:
    """Measures how late the event loop runs timers and how long it delays requests.

    The measured timer delay also applies to Raft heartbeats and gossip probes, because
    they run on timers.
    """

    def __init__(self, metrics: Metrics) -> None:
        """Start sampling; requires a running event loop."""
        self._loop = asyncio.get_running_loop()
        self._lag = metrics.samples("runtime.loop_lag")
        self._requests = request_queue(self._loop)
        self._requests.on_delayed = metrics.samples("runtime.request_delay").add
        self._stalled_at = -math.inf
        self._schedule()

    def has_stalled(self) -> bool:
        """Return whether a timer was ``STALL_S`` late within ``STALL_WINDOW_S``."""
        return time.perf_counter() - self._stalled_at < STALL_WINDOW_S

    def stop(self) -> None:
        """Stop sampling."""
        self._timer.cancel()
        self._requests.on_delayed = None

    def _schedule(self) -> None:
        due = time.perf_counter() + SAMPLE_INTERVAL_S
        self._timer = self._loop.call_later(SAMPLE_INTERVAL_S, self._sample, due)

    def _sample(self, due: float) -> None:
        now = time.perf_counter()
        self._lag.add(max(now - due, 0.0) * 1000)
        if now - due >= STALL_S:
            self._stalled_at = now
        self._schedule()
