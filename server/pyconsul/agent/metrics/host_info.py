"""Host information for ``/v1/agent/host``, with Consul's field names.

Consul reports memory and CPU details that psutil lacks, so those come from ``/proc``.
Unavailable values are 0 or empty.
"""

from __future__ import annotations

import os
import platform
import time
from pathlib import Path
from typing import Any

import psutil

from pyconsul_support.platform.host import distribution, inodes, machine_id

_MEMORY = {
    "active": "Active",
    "inactive": "Inactive",
    "buffers": "Buffers",
    "cached": "Cached",
    "writeback": "Writeback",
    "dirty": "Dirty",
    "writebacktmp": "WritebackTmp",
    "shared": "Shmem",
    "slab": "Slab",
    "pagetables": "PageTables",
    "swapcached": "SwapCached",
    "commitlimit": "CommitLimit",
    "committedas": "Committed_AS",
    "swaptotal": "SwapTotal",
    "swapfree": "SwapFree",
    "mapped": "Mapped",
    "vmalloctotal": "VmallocTotal",
    "vmallocused": "VmallocUsed",
    "hugepagestotal": "HugePages_Total",
    "hugepagesfree": "HugePages_Free",
    "hugepagesize": "Hugepagesize",
}


def host_report(directory: str) -> dict[str, Any]:
    """Return the ``/v1/agent/host`` response, with disk usage for ``directory``."""
    return {
        "Memory": _memory(),
        "CPU": _processors(),
        "Host": _host(),
        "Disk": {
            "path": directory,
            "fstype": _file_system(directory),
            **disk_usage(directory),
        },
        "CollectionTime": time.time_ns(),
        "Errors": None,
    }


def host_identity() -> str:
    """Return this host's DMI product UUID or machine ID, or ``""`` if it has none."""
    return machine_id()


def _memory() -> dict[str, Any]:
    sizes = {
        name: int(_number(value.partition(" ")[0])) * (1024 if "kB" in value else 1)
        for name, value in _proc_fields("meminfo")
    }
    if not hasattr(psutil, "PROCFS_PATH"):
        now = psutil.virtual_memory()
        sizes = {
            "MemTotal": now.total,
            "MemFree": now.free,
            "MemAvailable": now.available,
        }
    total, free = sizes.get("MemTotal", 0), sizes.get("MemFree", 0)
    used = total - free - sizes.get("Buffers", 0) - sizes.get("Cached", 0)
    return {
        "total": total,
        "available": sizes.get("MemAvailable", 0),
        "used": used,
        "usedPercent": _percent(used, total),
        "free": free,
        **{name: sizes.get(row, 0) for name, row in _MEMORY.items()},
    }


def _processors() -> list[dict[str, Any]]:
    cpus: list[dict[str, str]] = []
    for name, value in _proc_fields("cpuinfo"):
        if name == "processor":
            cpus.append({})
        if cpus:
            cpus[-1][name] = value
    # Other architectures use a different or shorter /proc/cpuinfo format.
    cpus = cpus or [{} for _ in range(os.cpu_count() or 1)]
    return [_processor(number, fields) for number, fields in enumerate(cpus)]


def _processor(number: int, fields: dict[str, str]) -> dict[str, Any]:
    return {
        "cpu": number,
        "vendorId": fields.get("vendor_id", ""),
        "family": fields.get("cpu family", ""),
        "model": fields.get("model", ""),
        "stepping": int(_number(fields.get("stepping", ""))),
        "physicalId": fields.get("physical id", ""),
        "coreId": fields.get("core id", ""),
        "cores": 1,
        "modelName": fields.get("model name", "") or platform.processor(),
        "mhz": _number(fields.get("cpu MHz", "")),
        "cacheSize": int(_number(fields.get("cache size", "").partition(" ")[0])),
        "flags": fields.get("flags", fields.get("Features", "")).split(),
        "microcode": fields.get("microcode", ""),
    }


def _host() -> dict[str, Any]:
    booted_at = psutil.boot_time()
    name, family, version = distribution()
    return {
        "hostname": platform.node(),
        "uptime": int(time.time() - booted_at),
        "bootTime": int(booted_at),
        "procs": len(psutil.pids()),
        "os": platform.system().lower(),
        "platform": name,
        "platformFamily": family,
        "platformVersion": version,
        "kernelVersion": platform.release(),
        "kernelArch": platform.machine(),
        "virtualizationSystem": "",
        "virtualizationRole": "",
        "hostid": host_identity(),
    }


def disk_usage(directory: str) -> dict[str, float]:
    """Return the bytes and inodes of the file system that holds ``directory``."""
    total, used, free, _ = psutil.disk_usage(directory)
    inodes_total, inodes_free = inodes(directory)
    inodes_used = inodes_total - inodes_free
    return {
        "total": total,
        "free": free,
        "used": used,
        # Relative to the space available to unprivileged users, as in ``df``.
        "usedPercent": _percent(used, used + free),
        "inodesTotal": inodes_total,
        "inodesUsed": inodes_used,
        "inodesFree": inodes_free,
        "inodesUsedPercent": _percent(inodes_used, inodes_total),
    }


def _file_system(directory: str) -> str:
    kinds = {
        Path(mount.mountpoint): mount.fstype
        for mount in psutil.disk_partitions(all=True)
    }
    path = Path(directory).resolve()
    return next((kinds[above] for above in (path, *path.parents) if above in kinds), "")


def _proc_fields(file: str) -> list[tuple[str, str]]:
    """Return the name and value on each line of a file in ``/proc``."""
    root: str | None = getattr(psutil, "PROCFS_PATH", None)
    if root is None:
        return []
    try:
        lines = Path(root, file).read_text("utf-8", "replace").splitlines()
    except OSError:
        return []
    rows = (line.partition(":") for line in lines)
    return [(name.strip(), value.strip()) for name, _, value in rows]


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0


def _percent(part: float, whole: float) -> float:
    return 100.0 * part / whole if whole else 0.0
