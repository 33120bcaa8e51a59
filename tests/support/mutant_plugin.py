"""The pytest plugin of ``tests/mutate.py``, which passes its request in a file.

With a mutant, the plugin selects the tests that reach it. Without one, it records
which lines each test runs.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Generator
from pathlib import Path

import pytest

_request = json.loads(Path(os.environ["PYCONSUL_MUTATION"]).read_text())


class Recorder:
    """Writes the duration of each passing test, and the tests that run each line."""

    def __init__(self, paths: list[str], output: str) -> None:
        import coverage

        self._output = Path(output)
        self._seconds: dict[str, float] = {}
        self._failed: set[str] = set()
        self._coverage = coverage.Coverage(data_file=None, include=paths)
        self._coverage.set_option(
            "run:disable_warnings", ["no-data-collected", "already-imported"]
        )
        self._coverage.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, bool, bool]:
        self._coverage.switch_context(item.nodeid)
        began = time.monotonic()
        result = yield
        self._seconds[item.nodeid] = time.monotonic() - began
        return result

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        self._coverage.stop()
        data = self._coverage.get_data()
        lines = {path: data.contexts_by_lineno(path) for path in data.measured_files()}
        seconds = {k: v for k, v in self._seconds.items() if k not in self._failed}
        self._output.write_text(json.dumps({"seconds": seconds, "lines": lines}))


if "source" in _request:

    def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in _request["tests"] if name in by_name]

else:
    _recorder = Recorder(_request["paths"], _request["output"])

    def pytest_configure(config: pytest.Config) -> None:
        config.pluginmanager.register(_recorder)
