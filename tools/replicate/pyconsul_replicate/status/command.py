"""``pyconsul-replicate status``: print a running instance's status as text."""

from __future__ import annotations

import json
import time

import msgspec

from pyconsul_replicate.report import Counters
from pyconsul_support.runtime.exits import FAILED, OK, ToolError
from pyconsul_support.system.terminal import printable
from pyconsul_toolkit.status_command import fetch_status


class _Row(Counters, kw_only=True):
    """One job in ``/status``."""

    name: str
    lag: float = msgspec.field(name="lag_seconds")
    """The lag in seconds, by the clock of the running instance."""
    fault: str = ""
    """What holds back the job's changes."""


def show(address: str, *, as_json: bool = False) -> int:
    """Print the status of the instance at ``address``, and return the exit status."""
    document = fetch_status(address)
    try:
        rows = msgspec.convert(document, list[_Row])
    except msgspec.ValidationError as error:
        raise ToolError(FAILED, f"{address}: not a pyconsul-replicate") from error
    if as_json:
        print(json.dumps(document, indent=2))
    else:
        print("".join(_lines(row, time.time()) for row in rows), end="")
    return FAILED if any(row.fault for row in rows) else OK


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
    if row.fault:
        lines.append(f"unhealthy: {row.fault}")
    if row.last_error and row.lag and row.last_error != row.fault:
        lines.append(f"last error: {row.last_error}")
    return "\n  ".join(map(printable, lines)) + "\n"
