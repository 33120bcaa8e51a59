"""Handlers for a server's change history and the health timeline."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Any

from pyconsul.calls.methods import rpc_acl
from pyconsul.http.reads import read, read_options, value_builder
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gotime import time_text
from pyconsul.types.messages import Reply
from pyconsul.types.timeline.records import (
    FLAP_CHANGES_MIN,
    Change,
    Changes,
    ChangesRequest,
    Timeline,
    TimelineRequest,
)
from pyconsul_support.formats.durations import parse_duration

_PAGE_CHANGES = 1000
_TIME_MAX = (1 << 63) - 1


def add_routes(routes: Routes) -> None:
    """Add the routes of the change history."""
    routes.add("internal/ui/changes", GET=changes, acl=rpc_acl("Internal.Changes"))
    """
    GET /v1/internal/ui/changes
    Returns the server's history of recent catalog, health and KV changes. This endpoint
    is a pyconsul extension.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/changes
    """
    routes.add("internal/ui/timeline", GET=timeline, acl=rpc_acl("Internal.Timeline"))
    """
    GET /v1/internal/ui/timeline
    Returns one page of the [changes](how-to/operate/timeline.md) of a period, newest
    first, and the `Gaps` for which there is no history. The header
    `X-Consul-Server-Time` has the present time on the clock of these times. This
    endpoint is a pyconsul extension.
    ?since: A duration before now, or an RFC 3339 time. The default is `24h`.
    ?service: Omits the checks and registrations that do not concern this service.
    ?category: Lists only `health`, `deployments`, `kv` or `elections`.
    ?cursor: The `Cursor` of the previous response, which is empty on the last page.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/timeline?since=1h
    """


def changes(request: Request) -> HandlerResult:
    """Return the queried server's history of recent catalog, health and KV changes."""
    args = ChangesRequest(shows_overrides=True, **read_options(request))
    return read(request, "Internal.Changes", args, _changes)


def timeline(request: Request) -> HandlerResult:
    """Return one page of the changes of a period."""
    cursor = request.query.get("cursor") or "0"
    is_number = cursor.isascii() and cursor.isdecimal() and len(cursor) < 20
    if not is_number or int(cursor) > _TIME_MAX:
        raise BadRequestError(
            "Invalid cursor: pass the Cursor of the previous response"
        )
    since, ago = _since(request.query.get("since") or "24h")
    args = TimelineRequest(
        **read_options(request),
        since=since,
        ago=ago,
        shows_overrides=True,
        wants_now=True,
        until=int(cursor),
        service=request.query.get("service"),
        category=request.query.get("category"),
        limit=_PAGE_CHANGES,
    )
    return read(request, "Internal.Timeline", args, _timeline)


def _since(text: str) -> tuple[int, int]:
    """Return the Unix nanoseconds of a time or duration, and the duration or 0.

    Only an older server uses the time that this agent's clock gives to a duration.
    """
    try:
        if "T" not in text:
            if (duration := parse_duration(text, days=True)) > 0:
                return max(time.time_ns() - duration, 0), duration
        elif (moment := datetime.fromisoformat(text)).tzinfo is not None:
            # A float would round the time of a change to after that change.
            seconds = int(moment.replace(microsecond=0).timestamp())
            since = seconds * SECOND + moment.microsecond * 1000
            return min(max(since, 0), _TIME_MAX), 0
    except ValueError:
        pass
    raise BadRequestError(
        "Invalid since: use a duration such as 90m, or a time such as "
        "2026-01-05T14:00:00Z"
    )


def _change_dict(change: Change) -> dict[str, Any]:
    return {
        "Time": time_text(change.at),
        "Kind": change.kind,
        "State": change.state,
        "Name": change.name,
        "Node": change.node,
        "Service": change.service,
        "After": change.after // SECOND,
    }


def _changes_dict(history: Changes) -> dict[str, Any]:
    return {
        "Started": time_text(history.started),
        "Changes": [_change_dict(change) for change in history.changes],
    }


def _timeline_dict(page: Timeline) -> dict[str, Any]:
    return {
        "Changes": [
            _change_dict(change)
            | {
                "CheckID": change.check_id,
                "Previous": change.previous,
                "Version": change.version,
                "Count": change.count,
                "FirstTime": time_text(change.first_at or change.at),
                "Flapping": change.run >= FLAP_CHANGES_MIN,
                "Prefix": change.is_prefix,
            }
            for change in page.changes or ()
        ],
        "Gaps": [
            {
                "Start": time_text(gap.start) if gap.start else None,
                "End": time_text(gap.end) if gap.end else None,
                "Reason": gap.reason,
                "Category": gap.category,
            }
            for gap in page.gaps or ()
        ],
        "Cursor": str(page.next_until or ""),
    }


_changes = value_builder(_changes_dict)
_timeline_body = value_builder(_timeline_dict)


def _timeline(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
    page: Timeline = reply.value
    if page.now:
        headers += f"X-Consul-Server-Time: {time_text(page.now)}\r\n".encode()
    return _timeline_body(request, reply, headers)
