"""The pytest plugin for ``--strict-skips``, with which an unlisted skip fails.

``make test`` installs few packages, so it skips a test that imports another one. CI has
them all, and fails such a skip.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ALLOWED = Path(__file__).parents[1] / "allowed_skips.txt"
NO_PACKAGE = re.compile(
    r"(?m)^E +ModuleNotFoundError: No module named '(?!pyconsul)(\w+)'$"
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        help=f"fail a skipped test unless {ALLOWED.name} has its reason",
    )


def check(report, config: pytest.Config):
    is_fast = config.getoption("part", None) == "fast"
    if (
        is_fast
        and report.failed
        and (missing := NO_PACKAGE.search(report.longreprtext))
    ):
        report.outcome = "skipped"
        reason = f'{missing[1]} is not installed; run "make test-full"'
        report.longrepr = str(config.rootpath / report.fspath), 1, reason
    # An expected failure also counts as skipped, but it has no such tuple.
    is_skip = report.skipped and isinstance(report.longrepr, tuple)
    if is_skip and config.getoption("strict_skips"):
        reason = report.longrepr[2]
        lines = ALLOWED.read_text().splitlines()
        if not any(line in reason for line in lines if line and line[0] != "#"):
            report.outcome = "failed"
            report.longrepr = f"{reason} (this reason is not in tests/{ALLOWED.name})"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    return check((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    return check((yield), collector.config)
