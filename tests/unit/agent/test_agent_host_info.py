"""What ``/v1/agent/host`` tells of a machine."""

from __future__ import annotations

import os
from pathlib import Path

from pyconsul.agent.metrics.host_info import machine_view

MEMORY = """\
MemTotal:        1000 kB
MemFree:          400 kB
MemAvailable:     700 kB
Buffers:           50 kB
Cached:           300 kB
HugePages_Total:    2
Hugepagesize:    2048 kB
"""
PROCESSORS = """\
processor\t: 0
vendor_id\t: GenuineIntel
cpu family\t: 6
model name\t: Xeon: fast
cpu MHz\t\t: 2445.406
cache size\t: 512 KB
flags\t\t: fpu sse

processor\t: 1
vendor_id\t: GenuineIntel
"""


def test_memory_and_processors(tmp_path: Path) -> None:
    (tmp_path / "meminfo").write_text(MEMORY)
    (tmp_path / "cpuinfo").write_text(PROCESSORS)
    for name in ("1", "22", "sys"):
        (tmp_path / name).mkdir()
    found = machine_view("/", tmp_path)
    memory = found["Memory"]
    assert (memory["total"], memory["used"]) == (1_024_000, 256_000)
    assert (memory["usedPercent"], memory["available"]) == (25.0, 716_800)
    assert (memory["hugepagestotal"], memory["hugepagesize"]) == (2, 2 << 20)
    first, second = found["CPU"]
    assert (first["modelName"], first["mhz"]) == ("Xeon: fast", 2445.406)
    assert (first["cacheSize"], first["flags"]) == (512, ["fpu", "sse"])
    assert (second["cpu"], second["vendorId"]) == (1, "GenuineIntel")
    assert found["Host"]["procs"] == 2


def test_the_disk_is_told_as_df_tells_it(tmp_path: Path) -> None:
    device = tmp_path.stat().st_dev
    (tmp_path / "self").mkdir()
    (tmp_path / "self" / "mountinfo").write_text(
        "22 1 0:999 / /proc rw - proc proc rw\n"
        f"23 1 {os.major(device)}:{os.minor(device)} / / rw shared:1 - xfs /dev/a rw\n"
    )
    disk = machine_view(str(tmp_path), tmp_path)["Disk"]
    assert disk["fstype"] == "xfs"
    assert disk["used"] + disk["free"] <= disk["total"]
    share = 100 * disk["used"] / (disk["used"] + disk["free"])
    assert disk["usedPercent"] == share


def test_a_system_without_proc_has_a_view_too(tmp_path: Path) -> None:
    found = machine_view("/", tmp_path)
    assert found["Memory"]["total"] == 0
    assert len(found["CPU"]) == os.cpu_count()
