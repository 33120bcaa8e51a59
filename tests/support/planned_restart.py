"""Restart a cluster's leader with SIGTERM, and measure the pause of writes."""

from __future__ import annotations

import itertools
import signal
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import polling

DEFAULT_TIMINGS = {
    "performance": {"raft_multiplier": 5},
    "autopilot": {"cleanup_dead_servers": False, "server_stabilization_time": "1s"},
}


def restart_leader(cluster) -> float:
    """Return the longest pause in seconds. No write through a follower may fail."""
    leader, stopped, prefix = cluster.leader(), threading.Event(), uuid.uuid4().hex
    times = {node: [] for node in cluster.servers if node is not leader}

    def write(node):
        is_last = False
        while not is_last:
            is_last = stopped.wait(0.01)
            assert node.put(f"/v1/kv/{prefix}/{uuid.uuid4().hex}", b"") is True
            times[node].append(time.monotonic())

    with ThreadPoolExecutor() as pool:
        writers = pool.map(write, times)
        try:
            polling.until(lambda: min(map(len, times.values())) > 10)
            leader.signal(signal.SIGTERM)
            assert leader.process.wait(60) == 1
        finally:
            stopped.set()
        list(writers)
    leader.start()
    count = sum(map(len, times.values()))
    leader.eventually(f"/v1/kv/{prefix}/?keys", lambda keys: len(keys) == count)
    return max(b - a for one in times.values() for a, b in itertools.pairwise(one))
