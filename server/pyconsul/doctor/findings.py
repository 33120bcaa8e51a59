"""The inputs and results of a check, and helpers that word the results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

Severity = Literal["ok", "warning", "critical", "unknown"]
SEVERITIES: tuple[Severity, ...] = ("critical", "warning", "unknown", "ok")
"""The severities, worst first."""
NAMES_SHOWN = 8
DEFAULT_EXPIRY_S = 30 * 86400.0


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem that ``pyconsul doctor`` found, and how to fix it.

    The severity ``unknown`` means that something could not be checked.
    """

    severity: Severity
    message: str
    fix: str = ""
    nodes: tuple[str, ...] = ()
    is_advice: bool = False
    """Whether the finding is about a missing precaution, and not about a failure."""
    affects_status: bool = True
    """Whether the finding counts for the overall status, or only for its check."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Thresholds:
    """The current Unix time, and the limits for certificate expiry and backup age."""

    now: float
    expiry_s: float = DEFAULT_EXPIRY_S
    backup_age_s: float = 0.0
    """The maximum age in seconds of the latest backup.

    With 0, it is derived from the snapshot agent's interval.
    """


def name_list(names: Iterable[str], most: int = NAMES_SHOWN) -> str:
    """Join the first names in sorted order, and count the others."""
    ordered = sorted(names)
    more = len(ordered) - most
    return ", ".join(ordered[:most]) + (f" and {more} more" if more > 0 else "")


def on_nodes(
    severity: Severity, nodes: Iterable[str], message: str, fix: str
) -> Iterator[Finding]:
    """Yield one ``pyconsul doctor`` finding for a problem that affects ``nodes``.

    The node names are appended to ``message``, and ``fix`` says how to solve the
    problem. Nothing is yielded if ``nodes`` is empty.
    """
    if ordered := tuple(sorted(nodes)):
        yield Finding(severity, f"{message}: {name_list(ordered)}.", fix, ordered)


def duration(seconds: float) -> str:
    """Format a duration in its largest sensible unit."""
    for unit, size in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size:.0f} {unit}"
    return "1 second" if round(seconds) == 1 else f"{seconds:.0f} seconds"
