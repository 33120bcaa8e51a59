"""The pytest plugin that measures each test file, and selects and orders the files."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from functools import cache
from hashlib import sha256
from pathlib import Path

import psutil
import pytest

TIMES = Path(__file__).parents[1] / "times.tsv"
UNKNOWN_S = 30.0
"""A new file starts early, in case it is long."""
SHOWN_CPU_S = 5.0
IMPORT_S = 0.1
"""The typical time to collect a file, which is not recorded."""
FAST_CPU_S = 0.4
FAST_WALL_S = 4.0
"""This excludes files that mostly wait. It allows for a recording on a busy machine."""
QUICK = ("tests/unit/", "tests/simulation/", "tests/smoke/")
ALWAYS_FAST = (
    "tests/smoke/",
    "tests/unit/repository/test_layering.py",
    "tests/unit/toolkit/test_settings_replay.py",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-times", action="store_true", help=f"update {TIMES.name}")
    parser.addoption("--shuffle", type=int, metavar="SEED", help="use a random order")
    parser.addoption("--shard", metavar="I/N", help="run one of N shares of the files")
    parser.addoption(
        "--part",
        choices=("fast", "rest", "new"),
        help="run the files of `make test`, all others, or those without a time",
    )


def pytest_configure(config: pytest.Config) -> None:
    # A file's tests share fixtures, so one worker runs them all. These are not in
    # addopts, because the Windows tests use the same settings without pytest-xdist.
    if config.getoption("dist", "no") == "load":
        config.option.dist = "loadfile"
        config.option.loadscopereorder = False
    config.pluginmanager.register(FileTimes())


@cache
def quick_times() -> dict[str, tuple[float, float]]:
    return {
        name: times
        for name, times in recorded_times().items()
        if name.startswith(QUICK) and (TIMES.parents[1] / name).exists()
    }


@cache
def slow_files() -> set[str]:
    """Return the files that ``make test`` leaves out. Each directory keeps one."""
    times = quick_times()
    by_cost = sorted(times, key=lambda name: -times[name][1])
    cheapest = {Path(name).parent: name for name in by_cost}
    return {
        name
        for name, (wall, cpu) in times.items()
        if (cpu > FAST_CPU_S or wall > FAST_WALL_S) and not name.startswith(ALWAYS_FAST)
    } - set(cheapest.values())


def is_in_part(name: str, part: str | None) -> bool:
    if part == "new":
        return name not in quick_times()
    return part is None or (name in slow_files()) == (part == "rest")


@cache
def shards(count: int, part: str | None) -> dict[str, int]:
    """Give each file, longest first, to the shard that has the least work so far."""
    times, loads, assigned = quick_times(), [0.0] * count, {}
    for name in sorted(times, key=times.get, reverse=True):
        if is_in_part(name, part):
            assigned[name] = at = loads.index(min(loads))
            loads[at] += times[name][0] + IMPORT_S
    return assigned


def pytest_ignore_collect(collection_path: Path, config: pytest.Config):
    """Ignore the files of other parts and shards."""
    shard, part = config.option.shard, config.option.part
    if not (shard or part) or not collection_path.match("test_*.py"):
        return None
    name = os.path.relpath(collection_path, config.rootpath)
    own, count = map(int, (shard or "0/1").split("/"))
    assigned = shards(count, part).get(name, len(collection_path.name) % count)
    return assigned != own or not is_in_part(name, part) or None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    if (seed := config.getoption("shuffle")) is not None:
        # Two tests keep their relative order in any selection, which helps to bisect.
        def rank(name: str) -> bytes:
            return sha256(f"{seed} {name}".encode()).digest()

        items.sort(key=lambda item: (rank(file_of(item.nodeid)), rank(item.nodeid)))
    elif hasattr(config, "workerinput"):
        times = recorded_times()
        items.sort(key=lambda item: -times.get(file_of(item.nodeid), (UNKNOWN_S,))[0])


def file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]


def recorded_times() -> dict[str, tuple[float, float]]:
    """Return the wall and CPU seconds of each file, as last recorded."""
    rows = (line.split("\t") for line in TIMES.read_text().splitlines()[1:])
    return {name: (float(wall), float(cpu)) for name, wall, cpu in rows}


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, running or reaped."""
    total = 0.0
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


class FileTimes:
    """Adds a file's CPU time to its last report, which reaches the main process."""

    def __init__(self) -> None:
        self._wall: Counter[str] = Counter()
        self._cpu: Counter[str] = Counter()
        self._reported_s = 0.0
        self._is_last = False

    def pytest_collection_finish(self) -> None:
        self._reported_s = cpu_seconds()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None):
        self._is_last = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown" and self._is_last:
            before, self._reported_s = self._reported_s, cpu_seconds()
            report.cpu_s = max(self._reported_s - before, 0)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._wall[file_of(report.nodeid)] += report.duration
        self._cpu[file_of(report.nodeid)] += getattr(report, "cpu_s", 0)

    def pytest_terminal_summary(self, terminalreporter, config: pytest.Config) -> None:
        for name, cpu in self._cpu.most_common():
            if cpu >= SHOWN_CPU_S:
                wall = self._wall[name]
                terminalreporter.line(f"CPU {cpu:5.1f} s, wall {wall:5.1f} s  {name}")
        if config.getoption("record_times") and not hasattr(config, "workerinput"):
            self._record(config.rootpath)

    def _record(self, root: Path) -> None:
        measured = {name: (wall, self._cpu[name]) for name, wall in self._wall.items()}
        rows = [
            f"{name}\t{wall:.1f}\t{cpu:.1f}\n"
            for name, (wall, cpu) in sorted((recorded_times() | measured).items())
            if (root / name).exists()
        ]
        TIMES.write_text("".join(["file\twall_s\tcpu_s\n", *rows]))
