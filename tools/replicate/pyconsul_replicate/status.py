"""``pyconsul-replicate status``: print a running instance's status as text."""

from __future__ import annotations

import time

import msgspec

from pyconsul_replicate.report import Counters
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.status_command import format_status


class _Row(Counters, kw_only=True):
    """One job in ``/status``."""

    name: str
    lag: float = msgspec.field(name="lag_seconds")
    """The lag in seconds, by the clock of the running instance."""


def fetch(address: str, *, as_json: bool = False) -> str:
    """Fetch and format the status of the instance at ``address``; raises ToolError."""
    return format_status(
        address, list[_Row], _overview, "a pyconsul-replicate", as_json=as_json
    )


def _overview(rows: list[_Row]) -> str:
    return "".join(_lines(row, time.time()) for row in rows)


def _lines(row: _Row, now: float) -> str:
    if not row.leading:
        state = "cannot stand by" if row.failure else "stands by"
    elif row.lag:
        state = f"{row.lag:.0f} s behind"
    else:
        state = "up to date" if row.following else "copying"
    ago = (
        f"{max(0.0, now - row.last_success):.0f} s ago" if row.last_success else "none"
    )
    lines = [
        f"{row.name}: {state}",
        f"{row.source_keys} keys, {row.written} written, {row.deleted} deleted, "
        f"{row.errors} errors, last good pass {ago}",
    ]
    for count, what in (
        (row.refused_deletes, "deletes refused"),
        (row.waiting_deletes, "deletes in their grace period"),
        (row.skipped_locked, "locked keys left alone"),
        (row.unwritable_keys, "keys cannot be written"),
        (row.open_conflicts, "conflicts open"),
        (row.decided_conflicts, "conflicts decided"),
    ):
        if count:
            lines.append(f"{count} {what}")
    if row.partly_hidden:
        lines.append("ACLs hide some keys")
    if row.last_error and (
        row.lag or row.problem or row.refused_deletes or row.open_conflicts
    ):
        lines.append(f"last error: {row.last_error}")
    return "\n  ".join(map(printable, lines)) + "\n"
