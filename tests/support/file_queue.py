"""The pytest plugin that makes a process one of ``tests/run_tests.py``'s workers.

The worker takes one file at a time from a queue that it shares with the others, and
collects only that file. For each file, it leaves a result with the time it took.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--queue", type=Path, help="the directory of the shared queue")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Worker(config.getoption("--queue")))


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, running or reaped."""
    total = 0.0
    own = psutil.Process()
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            total += sum(process.cpu_times()[:4])
    return total


class Worker:
    def __init__(self, queue: Path) -> None:
        self._queue = queue
        self._counts: Counter[str] = Counter()
        self._failures: dict[str, str] = {}
        self._directories: dict[Path, pytest.Collector] = {}

    def _claims(self) -> Iterator[tuple[int, str]]:
        """Yield the number and name of each file or test that is still free."""
        for number, job in enumerate(json.loads((self._queue / "jobs").read_text())):
            try:
                with (self._queue / f"{number}.claim").open("x") as claim:
                    claim.write(str(os.getpid()))
            except FileExistsError:
                continue
            yield number, job

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> bool:
        return True

    @pytest.hookimpl(wrapper=True)
    def pytest_collect_directory(
        self, path: Path
    ) -> Generator[None, pytest.Collector, pytest.Collector]:
        # A conftest's fixtures belong to the first node of its directory.
        return self._directories.setdefault(path, (yield))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for number, job in self._claims():
            self._counts, self._failures = Counter(), {}
            began, cpu = time.monotonic(), cpu_seconds()
            items = list(session.perform_collect([job]))
            # With the session as the last successor, its fixtures outlive the file.
            for item, following in zip(items, [*items[1:], session], strict=False):
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
                if session.shouldfail or session.shouldstop:
                    break
            result = {
                "wall": time.monotonic() - began,
                "cpu": max(cpu_seconds() - cpu, 0),
                "counts": self._counts,
                "failures": self._failures,
            }
            (self._queue / f"{number}.partial").write_text(json.dumps(result))
            (self._queue / f"{number}.partial").rename(self._queue / f"{number}.result")
            if session.shouldfail or session.shouldstop:
                break
        return True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._record(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._record(report)

    def _record(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        self._counts[report.outcome] += 1
        if report.failed:
            output = "".join(f"\n-- {name}\n{text}" for name, text in report.sections)
            earlier = self._failures.get(report.nodeid, "")
            self._failures[report.nodeid] = f"{earlier}{report.longreprtext}{output}\n"
        elif report.skipped and isinstance(report.longrepr, tuple):
            self._counts[report.longrepr[2]] += 1
