"""The pytest plugin for ``--scale``, which sets the size of generated tests."""

from __future__ import annotations

import math

import pytest

_FULL = math.inf
_factor = 1.0
_was_read = False


def scaled(default: int, full: int) -> int:
    """Return a number of seeds, examples or repetitions for this run."""
    global _was_read
    _was_read = True
    return full if _factor == _FULL else math.ceil(default * _factor)


def soak_only() -> pytest.MarkDecorator:
    """Return a mark that skips a test unless the run has ``--scale=full``."""
    return pytest.mark.skipif(not scaled(0, 1), reason="needs --scale=full")


def factor(text: str) -> float:
    number = _FULL if text == "full" else float(text)
    if not number > 0:
        raise ValueError(text)
    return number


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--scale",
        type=factor,
        default=1.0,
        metavar="FACTOR|full",
        help="multiply the seeds and repetitions, or use those of `make soak`",
    )


def pytest_configure(config: pytest.Config) -> None:
    global _factor
    if _was_read:
        raise pytest.UsageError("a conftest.py called scaled() before --scale was read")
    _factor = config.getoption("scale")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Remove the timeouts of a larger run, because they assume the default sizes."""
    if _factor > 1:
        for item in items:
            item.add_marker(pytest.mark.timeout(0), append=False)
