"""Template filters for times, sizes and counts, and helpers that rank health states."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Any

from markupsafe import Markup

from pyconsul.types.records import HealthCheck, is_maintenance
from pyconsul_support.formats.host_port import join_host_port

STATES = ("critical", "warning", "maintenance", "passing", "unknown")
"""Health states, worst first."""

ZONE = Markup("<span data-zone>UTC</span>")
"""The name of the time zone of ``clock``, which the script also replaces."""

_STEPS = ((120, 1, "s"), (7200, 60, "min"), (172800, 3600, "h"), (1209600, 86400, "d"))


def worst(states: Iterable[str]) -> str:
    """Return the worst of the health ``states``, or ``unknown`` if there are none."""
    return min(states, key=rank, default="unknown")


def rank(state: str) -> int:
    """Return a health state's index in ``STATES``; any other ranks as critical."""
    return STATES.index(state) if state in STATES else 0


def check_state(check: HealthCheck) -> str:
    """Return a check's status, or ``maintenance`` for the check of that mode."""
    is_set = check.status == "critical" and is_maintenance(check.check_id)
    return "maintenance" if is_set else check.status


def format_span(seconds: float) -> str:
    """Format a duration in a single unit, such as ``12 min``."""
    for limit, unit, name in _STEPS:
        if seconds < limit:
            return f"{max(int(seconds), 0) // unit} {name}"
    return f"{int(seconds) // 604800} wk"


def ago(then: float, now: float) -> Markup:
    """Return an HTML ``<time>`` element that shows how long ago ``then`` was.

    Its tooltip shows the exact UTC time. Both arguments are Unix times in seconds.
    """
    exact = datetime.fromtimestamp(then, UTC)
    return Markup('<time datetime="{}" title="{}">{}</time>').format(
        exact.strftime("%Y-%m-%dT%H:%M:%SZ"),
        exact.strftime("%Y-%m-%d %H:%M:%S UTC"),
        format_span(now - then),
    )


def clock(then: float, now: float | None = None, seconds: bool = True) -> Markup:
    """Return an HTML ``<time>`` element with the UTC time of day of a Unix time.

    With ``now``, a time on another day also has its date. ``static/times.mjs`` writes
    the same formats in the reader's time zone.
    """
    exact = datetime.fromtimestamp(then, UTC)
    text = exact.strftime("%H:%M:%S" if seconds else "%H:%M")
    parts = ["seconds" if seconds else "minutes"]
    if now is not None:
        parts.append("date")
        today = datetime.fromtimestamp(now, UTC)
        if exact.date() != today.date():
            year = "" if exact.year == today.year else f", {exact.year}"
            text = f"{exact:%b} {exact.day}{year}, {text}"
    return Markup('<time datetime="{}" title="{}" data-clock="{}">{}</time>').format(
        exact.strftime("%Y-%m-%dT%H:%M:%SZ"),
        exact.strftime("%Y-%m-%d %H:%M:%S UTC"),
        " ".join(parts),
        text,
    )


def size(count: int) -> str:
    """Format a byte count, such as ``390 kB``."""
    for unit in ("B", "kB", "MB"):
        if count < 1000:
            return f"{count} {unit}"
        count //= 1000
    return f"{count} GB"


def counted(count: int, one: str, many: str = "") -> str:
    """Format a count with its noun: ``1 node``, ``2,000 nodes``."""
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def ms(seconds: float) -> str:
    """Format seconds as milliseconds, with one decimal below 10 ms."""
    value = seconds * 1000
    return f"{value:.1f} ms" if value < 10 else f"{value:.0f} ms"


def host_port(host: str, port: int) -> str:
    """Format an address with its port, which is omitted if it is 0."""
    return join_host_port(host, port) if port else host


FILTERS: dict[str, Callable[..., Any]] = {
    "check_state": check_state,
    "ago": ago,
    "clock": clock,
    "counted": counted,
    "host_port": host_port,
    "ms": ms,
    "size": size,
    "span": format_span,
}
