"""The standard Prometheus ``process_*`` metrics, on Linux."""

from __future__ import annotations

import math
import os
import resource
from functools import cache

from pyconsul_client.tool.prometheus import Metric

_TICKS = os.sysconf("SC_CLK_TCK")


def process_metrics() -> list[Metric]:
    """Return this process's Prometheus metrics, or ``[]`` if ``/proc`` cannot be
    read.
    """
    try:
        # The fields after the parenthesized name, starting with the state (proc(5)).
        with open("/proc/self/stat", "rb") as file:
            numbers = file.read().rpartition(b")")[2].split()
        files = len(os.listdir("/proc/self/fd"))
        began_s = _booted_s() + int(numbers[19]) / _TICKS
    except OSError:
        return []
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most == resource.RLIM_INFINITY:
        most = math.inf
    worked_s = (int(numbers[11]) + int(numbers[12])) / _TICKS
    memory = int(numbers[21]) * resource.getpagesize()
    return [
        Metric("process_cpu_seconds_total", "counter", "CPU time in seconds", worked_s),
        Metric("process_max_fds", "gauge", "Maximum open file descriptors", most),
        Metric("process_open_fds", "gauge", "Open file descriptors", files),
        Metric("process_resident_memory_bytes", "gauge", "Resident memory", memory),
        Metric("process_start_time_seconds", "gauge", "Unix start time", began_s),
    ]


@cache
def _booted_s() -> int:
    with open("/proc/stat", "rb") as file:
        return next(int(line.split()[1]) for line in file if line.startswith(b"btime"))
