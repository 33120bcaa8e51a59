"""This process's resource usage, and the standard Prometheus ``process_*`` metrics."""

from __future__ import annotations

import math
from typing import NamedTuple

import psutil

from pyconsul_support.platform.host import open_files, open_files_limit
from pyconsul_support.runtime.prometheus import Metric


class Usage(NamedTuple):
    """The resources that this process uses."""

    cpu_s: float
    open_files: int
    resident_bytes: int
    started_at: float
    virtual_bytes: int


def process_usage() -> Usage | None:
    """Return this process's usage, or ``None`` if it cannot be read.

    Reading it needs a free file descriptor.
    """
    try:
        process = psutil.Process()
        cpu_s = sum(process.cpu_times()[:2])
        memory = process.memory_info()
        return Usage(
            cpu_s, open_files(process), memory.rss, process.create_time(), memory.vms
        )
    except OSError, psutil.Error:
        return None


def process_metrics() -> list[Metric]:
    """Return this process's Prometheus metrics, if its usage can be read."""
    if (usage := process_usage()) is None:
        return []
    cpu_s, files, memory, started_at, virtual = usage
    most = open_files_limit() or math.inf
    return [
        Metric("process_cpu_seconds_total", "counter", "CPU time in seconds", cpu_s),
        Metric("process_max_fds", "gauge", "Maximum open file descriptors", most),
        Metric("process_open_fds", "gauge", "Open file descriptors", files),
        Metric("process_resident_memory_bytes", "gauge", "Resident memory", memory),
        Metric("process_start_time_seconds", "gauge", "Unix start time", started_at),
        Metric("process_virtual_memory_bytes", "gauge", "Virtual memory", virtual),
    ]
