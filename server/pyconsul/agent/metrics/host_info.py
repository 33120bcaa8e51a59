"""Host information for ``/v1/agent/host``, with Consul's field names.

Values come from ``/proc``. Unavailable values are 0 or empty.
"""

from __future__ import annotations

import contextlib
import os
import platform
import time
import uuid
from pathlib import Path
from typing import Any

_HOST_IDS = (
    "/sys/class/dmi/id/product_uuid",
    "/etc/machine-id",
    "/var/lib/dbus/machine-id",
)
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


def machine_view(folder: str, proc: Path = Path("/proc")) -> dict[str, Any]:
    """Return the ``/v1/agent/host`` response, with disk usage for ``folder``."""
    return {
        "Memory": _memory(memory_sizes(proc)),
        "CPU": _processors(_lines(proc / "cpuinfo")),
        "Host": _host(proc),
        "Disk": _disk(folder, _lines(proc / "self" / "mountinfo")),
        "CollectionTime": time.time_ns(),
        "Errors": None,
    }


def memory_sizes(proc: Path = Path("/proc")) -> dict[str, int]:
    """Return the values in ``/proc/meminfo`` by name, with sizes converted to bytes."""
    found: dict[str, int] = {}
    for line in _lines(proc / "meminfo"):
        name, _, rest = line.partition(":")
        number, _, unit = rest.strip().partition(" ")
        if number.isdigit():
            found[name] = int(number) * (1024 if unit == "kB" else 1)
    return found


def host_identity() -> str:
    """Return this host's DMI product UUID or machine ID, or ``""`` if it has none."""
    for path in _HOST_IDS:
        with (
            contextlib.suppress(OSError, UnicodeDecodeError, ValueError),
            open(path, encoding="ascii") as file,
        ):
            return str(uuid.UUID(file.read(128).strip()))
    return ""


def _memory(sizes: dict[str, int]) -> dict[str, Any]:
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


def _processors(lines: list[str]) -> list[dict[str, Any]]:
    found: list[dict[str, str]] = []
    for line in lines:
        name, _, value = line.partition(":")
        if name.strip() == "processor":
            found.append({})
        if found:
            found[-1][name.strip()] = value.strip()
    # Other architectures use a different or shorter /proc/cpuinfo format.
    found = found or [{} for _ in range(os.cpu_count() or 1)]
    return [_processor(number, one) for number, one in enumerate(found)]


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


def _host(proc: Path) -> dict[str, Any]:
    uptime = time.clock_gettime(time.CLOCK_BOOTTIME)
    system: dict[str, str] = {}
    with contextlib.suppress(OSError):
        system = platform.freedesktop_os_release()
    name = system.get("ID", "")
    return {
        "hostname": platform.node(),
        "uptime": int(uptime),
        "bootTime": int(time.time() - uptime),
        "procs": sum(entry.name.isdigit() for entry in os.scandir(proc)),
        "os": platform.system().lower(),
        "platform": name,
        "platformFamily": system.get("ID_LIKE", name).partition(" ")[0],
        "platformVersion": system.get("VERSION_ID", ""),
        "kernelVersion": platform.release(),
        "kernelArch": platform.machine(),
        "virtualizationSystem": "",
        "virtualizationRole": "",
        "hostid": host_identity(),
    }


def _disk(folder: str, mounts: list[str]) -> dict[str, Any]:
    disk = os.statvfs(folder)
    used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
    free = disk.f_bavail * disk.f_frsize
    inodes_used = disk.f_files - disk.f_ffree
    return {
        "path": folder,
        "fstype": _file_system(os.stat(folder).st_dev, mounts),
        "total": disk.f_blocks * disk.f_frsize,
        "free": free,
        "used": used,
        # Relative to the space available to unprivileged users, as in ``df``.
        "usedPercent": _percent(used, used + free),
        "inodesTotal": disk.f_files,
        "inodesUsed": inodes_used,
        "inodesFree": disk.f_ffree,
        "inodesUsedPercent": _percent(inodes_used, disk.f_files),
    }


def _file_system(device: int, mounts: list[str]) -> str:
    """Return a device's file system type from ``/proc/self/mountinfo`` lines."""
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in mounts:
        mounted, _, rest = line.partition(" - ")
        if mounted.split()[2:3] == [wanted]:
            return rest.partition(" ")[0]
    return ""


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text("utf-8", "replace").splitlines()
    except OSError:
        return []


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return 0.0


def _percent(part: float, whole: float) -> float:
    return 100.0 * part / whole if whole else 0.0
