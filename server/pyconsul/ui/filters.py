"""How templates say times, sizes and states."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Any

from markupsafe import Markup

STATES = ("critical", "warning", "passing", "unknown")
"""Worst first."""

_STEPS = ((120, 1, "s"), (7200, 60, "min"), (172800, 3600, "h"), (1209600, 86400, "d"))


def worst(states: Iterable[str]) -> str:
    """Return the worst of some states; ``unknown`` for none."""
    return min(states, key=rank, default="unknown")


def rank(state: str) -> int:
    """Return the place of a state among ``STATES``; maintenance is critical."""
    return STATES.index(state) if state in STATES else 0


def span(seconds: float) -> str:
    """Return a length of time in one unit: ``12 min``."""
    for limit, unit, name in _STEPS:
        if seconds < limit:
            return f"{max(int(seconds), 0) // unit} {name}"
    return f"{int(seconds) // 604800} wk"


def ago(then: float, now: float) -> Markup:
    """Return how long ago something was, with the exact time."""
    exact = datetime.fromtimestamp(then, UTC)
    return Markup('<time datetime="{}" title="{}">{}</time>').format(
        exact.strftime("%Y-%m-%dT%H:%M:%SZ"),
        exact.strftime("%Y-%m-%d %H:%M:%S UTC"),
        span(now - then),
    )


def size(count: int) -> str:
    """Return a number of bytes: ``390 kB``."""
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count} {unit}"
        count //= 1000
    return f"{count} GB"


def counted(count: int, one: str, many: str = "") -> str:
    """Return a number with its noun: ``1 node``, ``2,000 nodes``."""
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def ms(seconds: float) -> str:
    """Return a round trip in milliseconds, with two digits that matter."""
    value = seconds * 1000
    return f"{value:.1f} ms" if value < 10 else f"{value:.0f} ms"


FILTERS: dict[str, Callable[..., Any]] = {
    "ago": ago,
    "counted": counted,
    "ms": ms,
    "size": size,
    "span": span,
}
