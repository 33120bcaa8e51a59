"""The pytest plugin that sets how often a check is repeated.

``make test``, ``make test-full`` and CI use the smallest sizes, ``make test-all``
passes ``--thorough``, and ``make soak`` passes ``--scale=full``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import pytest

_FULL = math.inf
_factor = 1.0
_is_thorough = False
_was_read = False


def is_thorough() -> bool:
    """Return whether this run has ``--thorough`` or a larger ``--scale``."""
    global _was_read
    _was_read = True
    return _is_thorough


def scaled(default: int, full: int, *, quick: int | None = None) -> int:
    """Return a number of seeds, examples or repetitions for this run.

    If ``quick`` is given, only a thorough run uses ``default``.
    """
    if not is_thorough() and quick is not None:
        return quick
    return full if _factor == _FULL else math.ceil(default * _factor)


def sampled[T](variants: Iterable[T], *positions: int) -> list[T]:
    """Return the variants at these positions, or all of them in a thorough run."""
    every = list(variants)
    return every if is_thorough() else [every[at] for at in positions]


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
    parser.addoption(
        "--thorough",
        action="store_true",
        help="add the seeds, variants and repetitions of `make test-all`",
    )


def pytest_configure(config: pytest.Config) -> None:
    global _factor, _is_thorough
    if _was_read:
        raise pytest.UsageError("a conftest.py called scaled() before --scale was read")
    _factor = config.getoption("scale")
    _is_thorough = config.getoption("thorough") or _factor > 1
    config.addinivalue_line(
        "markers", "repetition(of): a variant of that test, which needs --thorough"
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if _factor > 1:  # The timeouts assume the default sizes.
            item.add_marker(pytest.mark.timeout(0), append=False)
        elif not _is_thorough and item.get_closest_marker("repetition"):
            item.add_marker(pytest.mark.skip(reason="needs --thorough"))
