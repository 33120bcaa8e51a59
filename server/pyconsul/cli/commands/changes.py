"""``pyconsul changes``: list the changes that the servers have recorded."""

from __future__ import annotations

import sys
import time
from datetime import datetime
from typing import cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, require_arguments, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import print_json, table
from pyconsul.types.errors import is_unknown_method
from pyconsul_client.commandline import SERVICE, Flag, Flags

_FAILING = "Error reading the changes"
_SKEW_MAX_S = 30
_REASONS = {
    "start": "the servers were not yet recording",
    "restart": "the server was not running",
    "lag": "the server was behind the leader",
    "snapshot": "a snapshot replaced the state",
    "limit": "they were dropped because of their age or the memory limit",
}


@command(
    "Usage: pyconsul changes [options]\n\n"
    "  Prints changes to checks, services, nodes, keys, locks and leadership, oldest\n"
    "  first. Without -since, it prints the most recent ones. The servers keep 24\n"
    "  hours, and a period without history is reported on standard error. The list\n"
    "  is filtered by your token's permissions.",
    Flag(
        "since",
        "Print all changes since a duration before now, such as 2h, or since a time "
        "as this command prints it or in RFC 3339 format.",
    ),
    Flag(
        "service",
        "Omit the checks and registrations that do not concern this service. Implies "
        "-since=24h.",
        SERVICE,
    ),
    server=True,
    listing=True,
)
def _changes(flags: Flags) -> int:
    require_arguments(flags, 0)
    client, as_json = AgentClient(flags), wants_json(flags)
    query = query_of(flags, "since", "service")
    if "since" in query:
        query["since"] = _with_zone(flags.text("since"))
    if query:
        changes, nothing = _timeline(client, query), "No changes were recorded."
    else:
        history = _get(client, "changes", {})
        changes = _records(history, "Changes")
        nothing = f"Nothing has changed since {_time(history.get('Started'))}."
    if as_json:
        return print_json(changes)
    if not changes:
        print(nothing)
        return 0
    rows = [("Time", "What", "State", "Node", "Service")]
    rows += [
        (
            _time(change["Time"]),
            f"{change['Kind']} {change['Name']}{'*' if change.get('Prefix') else ''}",
            _state(change),
            str(change["Node"] or "-"),
            str(change["Service"] or "-"),
        )
        for change in reversed(changes)
    ]
    table(rows)
    return 0


def _with_zone(since: str) -> str:
    """Add the local time zone to a time without one, such as ``_time`` returns."""
    if "-" not in since[1:]:  # It is a duration.
        return since
    try:
        moment = datetime.fromisoformat(since)
        return (
            since if moment.tzinfo and "T" in since else moment.astimezone().isoformat()
        )
    except ValueError, OverflowError:
        return since


def _get(client: AgentClient, name: str, query: dict[str, str | list[str]]) -> Record:
    unsupported = (
        f"{_FAILING}: the {{}} Consul or an older pyconsul, without this history"
    )
    try:
        response = client.get(
            f"/v1/internal/ui/{name}", query, failing=_FAILING, absent_ok=True
        )
    except CommandError as error:
        if is_unknown_method(error):
            raise CommandError(unsupported.format("servers run")) from None
        raise
    if response.status == 404:
        raise CommandError(unsupported.format("agent runs"))
    if "cursor" not in query and (now := response.headers.get("x-consul-server-time")):
        skew_s = datetime.fromisoformat(now).timestamp() - time.time()
        if abs(skew_s) > _SKEW_MAX_S:
            warning = f"all times are on the server's clock, which shows {_time(now)}."
            print(f"Warning: {warning}", file=sys.stderr)
    return response.record() or {}


def _timeline(client: AgentClient, query: dict[str, str | list[str]]) -> list[Record]:
    """Return the changes of all pages, and report the gaps."""
    page = _get(client, "timeline", query)
    for gap in _records(page, "Gaps"):
        print(f"Warning: {_describe_gap(gap)}", file=sys.stderr)
    changes = _records(page, "Changes")
    while cursor := page.get("Cursor"):
        page = _get(client, "timeline", query | {"cursor": str(cursor)})
        changes += _records(page, "Changes")
    return changes


def _records(response: Record, field: str) -> list[Record]:
    return cast("list[Record]", response.get(field) or [])


def _describe_gap(gap: Record) -> str:
    start, end = gap["Start"] and _time(gap["Start"]), gap["End"] and _time(gap["End"])
    period = f"from {start} to {end or 'now'}" if start else f"before {end or 'now'}"
    what = f"{gap['Category']} changes" if gap["Category"] else "changes"
    reason = str(gap["Reason"])
    return f"{what} {period} are missing: {_REASONS.get(reason, reason)}."


def _state(change: Record) -> str:
    """Return a change's state, with its version, its count and whether it flaps."""
    version, previous = change.get("Version"), change.get("Previous")
    notes: list[str] = []
    if version:
        is_upgrade = previous and previous != version
        notes.append(f"{previous} -> {version}" if is_upgrade else str(version))
    if change.get("Flapping"):
        notes.append("flapping")
    if (count := change.get("Count", 1)) != 1:
        notes.append(f"{count} times")
    return f"{change['State']} ({', '.join(notes)})" if notes else str(change["State"])


def _time(value: object) -> str:
    """Format a UTC timestamp in the local time zone, to the second."""
    if not value:
        return "the server started"
    whole = str(value).partition(".")[0].rstrip("Z") + "+00:00"
    return datetime.fromisoformat(whole).astimezone().strftime("%Y-%m-%d %H:%M:%S")
