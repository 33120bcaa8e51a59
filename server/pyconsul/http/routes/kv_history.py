"""Handlers for ``/v1/kv-history/``.

The routes are separate from ``/v1/kv/``, because Consul ignores unknown parameters and
would return the current value.
"""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.permissions import OPERATOR_READ, requires
from pyconsul.calls.watch import await_call
from pyconsul.http.bodies.decoding import TIME, DecodeError
from pyconsul.http.bodies.encoding import entry_fields, json_response
from pyconsul.http.bodies.numbers import NumberError, parse_uint
from pyconsul.http.reads import call, read, read_options, value_builder, write_options
from pyconsul.http.routes.kv import (
    duration_parameter,
    next_header,
    number_parameter,
    public_key,
)
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.state.tables.kv_versions import written
from pyconsul.types.durations import format_duration
from pyconsul.types.errors import BadRequestError, ConsulError, PermissionDeniedError
from pyconsul.types.gotime import time_text
from pyconsul.types.kv.history import (
    INCOMPLETE,
    SET,
    Differences,
    DiffQuery,
    HistoryQuery,
    HistoryUsage,
    KeyChange,
    KeyChanges,
    Point,
    PointQuery,
    PurgeRequest,
    Retention,
    RetentionRequest,
    RollbackRequest,
    RollbackResult,
)
from pyconsul.types.messages import Caller, DCSpecificRequest, Reply
from pyconsul.types.records import DirEntry, Stamp

_PAGE_ITEMS = 1000
_INT_MAX = (1 << 63) - 1
_READ = requires("key:read", note="`?recurse` filters its results instead")
_ADMINISTER = requires("operator:write key:write")


def add_routes(routes: Routes) -> None:
    """Add the routes of KV history."""
    routes.add("kv-history/prefixes", GET=prefixes, acl=OPERATOR_READ)
    """
    GET /v1/kv-history/prefixes
    Lists the prefixes that have a [history](how-to/use/kv.md#history-and-rollback),
    with their bounds and sizes, and the point at which each history starts.
    Shared: blocking, consistency, dc
    Example: /v1/kv-history/prefixes
    """
    routes.add("kv-history/prefix/", PUT=enable, DELETE=disable, acl=_ADMINISTER)
    """
    PUT /v1/kv-history/prefix/{prefix}
    Starts the history of a prefix, or changes the given bounds.
    ?max-versions: The earlier values to keep for each key. The default is 20.
    ?max-age: How long to keep a value after it was replaced. The default is `720h`.
    ?max-bytes: The size of the whole history. The default and maximum is 256 MiB.
    Shared: dc
    Example: /v1/kv-history/prefix/app/?max-versions=50

    DELETE /v1/kv-history/prefix/{prefix}
    Stops the history of a prefix, and deletes it.
    Shared: dc
    Example: /v1/kv-history/prefix/retired/
    """
    routes.add(
        "kv-history/changes/",
        GET=changes,
        DELETE=purge,
        acl=_READ,
        write_acl=_ADMINISTER,
    )
    """
    GET /v1/kv-history/changes/{key}
    Lists a key's writes and deletions, newest first, each with its `Index`, `Time` and
    `AccessorID`.
    Shared: history, blocking, consistency, dc
    Example: /v1/kv-history/changes/app/?recurse

    DELETE /v1/kv-history/changes/{key}
    Purges a key's earlier values, and returns their number as `Purged`.
    ?recurse: Selects all keys that start with `key`.
    Shared: dc
    Example: /v1/kv-history/changes/app/password
    """
    routes.add("kv-history/entries/", GET=entries, acl=_READ)
    """
    GET /v1/kv-history/entries/{key}
    Returns an array with the key's earlier entry, which is empty if the key did not
    exist. The request fails if the history no longer has a selected value.
    ?at: A Raft index or an RFC 3339 time.
    Shared: history, blocking, consistency, dc
    Example: /v1/kv-history/entries/app/?recurse&at=2100-01-01T00:00:00Z
    """
    routes.add("kv-history/diff/", GET=diff, acl=_READ)
    """
    GET /v1/kv-history/diff/{key}
    Lists the keys whose value, flags or TTL differ between two points, with the `Old`
    and `New` entries. `Unknown` is true if the history no longer has one of them.
    ?from: A Raft index or an RFC 3339 time.
    ?to: The second point. The default is the present.
    Shared: history, blocking, consistency, dc
    Example: /v1/kv-history/diff/app/?recurse&from=2100-01-01T00:00:00Z
    """
    routes.add("kv-history/point/", GET=locate, acl=_READ)
    """
    GET /v1/kv-history/point/{key}
    Returns the `Time` of a point on the servers' clock, and an `Index` at which the key
    has the same value. Use that index in the other requests.
    ?at: A duration before now, such as `10m`, or an RFC 3339 time.
    ?now: The present time on your clock. If the servers' clock differs, the request
        fails unless the result is the same whichever clock is right.
    ?recurse: Selects all keys that start with `key`.
    Shared: blocking, consistency, dc
    Example: /v1/kv-history/point/app/?recurse&at=1ms
    """
    routes.add("kv-history/rollback/", PUT=rollback, acl=requires("key:write"))
    """
    PUT /v1/kv-history/rollback/{key}
    Restores a key's earlier value, or deletes the key if it did not exist. Returns the
    numbers of `Written`, `Deleted` and `Skipped` keys. `Locked`, if present, counts the
    keys that were left unchanged because a session holds or held them, and `LockedKeys`
    names up to 10. If the rollback stops after some keys, the error says so, and the
    same request completes it.
    ?at: A Raft index or an RFC 3339 time.
    ?recurse: Selects all keys that start with `key`.
    ?force: Also changes and deletes the keys that a session holds, and re-creates the
        deleted keys that one held.
    ?skip-unknown: Leaves a key unchanged if the history no longer has its value.
        Otherwise such a key fails the request before anything is written.
    Shared: dc
    Example: /v1/kv-history/rollback/app/?recurse&at=2100-01-01T00:00:00Z
    """


def parse_point(text: str, name: str) -> Point:
    """Parse a Raft index or an RFC 3339 time; raises ``BadRequestError``."""
    try:
        if text.isdecimal():
            point = Point(index=parse_uint(text))
        else:
            # A query string turns the plus sign of a time zone into a space.
            point = Point(time=TIME(text.replace(" ", "+"), name))
    except DecodeError, NumberError:
        point = Point()
    if not 0 < point.index + point.time <= _INT_MAX:
        raise BadRequestError(
            f"Invalid {name}: use a Raft index or a time such as 2030-01-31T12:00:00Z"
        )
    return point


def _point(request: Request, name: str) -> Point:
    return parse_point(request.query.get(name), name)


def _selection(request: Request) -> dict[str, Any]:
    return {"key": public_key(request.argument), "recurse": "recurse" in request.query}


def _page(request: Request) -> dict[str, Any]:
    return {
        **_selection(request),
        **read_options(request),
        "limit": number_parameter(request, "limit") or _PAGE_ITEMS,
        "after": request.query.get("after"),
    }


"""
Shared parameters: history
?recurse: Selects the KV history of all keys that start with `key`.
?limit: The most items in a page of KV history. The default and maximum is 1000. A page
    also ends after 2 MiB.
?after: Continues a page of KV history, with the `X-Consul-Next` header of the last one.
"""


def _stamp_dict(stamp: Stamp) -> dict[str, Any]:
    return {
        "Index": stamp.index,
        "Time": time_text(stamp.time) if stamp.time else None,
        "AccessorID": stamp.accessor_id,
    }


# -- selected prefixes


def _retention_dict(retention: Retention) -> dict[str, Any]:
    return {
        "Prefix": retention.prefix,
        "MaxVersions": retention.max_versions,
        "MaxAge": format_duration(retention.max_age),
        "MaxBytes": retention.max_bytes,
    }


def _usage_dict(usage: HistoryUsage) -> dict[str, Any]:
    return {
        **_retention_dict(usage.retention),
        "Bytes": usage.size,
        "SinceIndex": usage.since.index,
        "SinceTime": time_text(usage.since.time),
    }


_usage = value_builder(lambda usage: [*map(_usage_dict, usage)])


def prefixes(request: Request) -> HandlerResult:
    """List the prefixes that have a history."""
    args = DCSpecificRequest(**read_options(request))
    return read(request, "KVS.HistoryPrefixes", args, _usage)


def enable(request: Request) -> HandlerResult:
    """Start a prefix's history, or change its bounds."""
    retention = Retention(
        prefix=public_key(request.argument),
        max_versions=number_parameter(request, "max-versions"),
        max_age=duration_parameter(request, "max-age"),
        max_bytes=number_parameter(request, "max-bytes"),
    )
    args = RetentionRequest(retention=retention, **write_options(request))
    return call(request, "KVS.HistoryConfigure", args, _retention_dict)


def disable(request: Request) -> HandlerResult:
    """Stop and delete a prefix's history."""
    retention = Retention(prefix=public_key(request.argument))
    args = RetentionRequest(retention=retention, disable=True, **write_options(request))
    return call(request, "KVS.HistoryConfigure", args, lambda _: True)


# -- reads


def changes(request: Request) -> HandlerResult:
    """List the changes of a key or prefix."""
    return read(request, "KVS.History", HistoryQuery(**_page(request)), _changes)


def _changes(request: Request, reply: Reply, headers: bytes) -> Response:
    page: KeyChanges = reply.value
    items = [*map(_change_dict, page.changes)]
    return json_response(request, items, headers + next_header(page.next))


def _change_dict(change: KeyChange) -> dict[str, Any]:
    fields = {"Operation": change.operation, "Key": change.key}
    if change.operation == SET:
        content = {"Flags": change.flags, "Value": change.value or None}
    else:
        content = {"Count": change.count or 1}
    return {**fields, **_stamp_dict(change.stamp), **content}


def entries(request: Request) -> HandlerResult:
    """Read the earlier entries of a key or prefix."""
    args = DiffQuery(old=_point(request, "at"), old_only=True, **_page(request))
    return read(request, "KVS.Diff", args, _entries)


def _entries(request: Request, reply: Reply, headers: bytes) -> Response:
    page: Differences = reply.value
    for difference in page.differences:
        if difference.unknown:
            raise BadRequestError(
                f'The history no longer has the value of "{difference.key}" at that '
                "point; choose a later point"
            )
    items = [entry_fields(item.old) for item in page.differences if item.old]
    return json_response(request, items, headers + next_header(page.next))


def locate(request: Request) -> HandlerResult:
    """Return the Raft index that a time or a duration before now means."""
    is_time = ":" in request.query.get("at")
    args = PointQuery(
        time=_time(request, "at") if is_time else 0,
        ago=0 if is_time else duration_parameter(request, "at"),
        client_time=_time(request, "now") if "now" in request.query else 0,
        **_selection(request),
        **read_options(request),
    )
    return read(request, "KVS.HistoryPoint", args, _located)


def _time(request: Request, name: str) -> int:
    if not (time := _point(request, name).time):
        raise BadRequestError(
            f"Invalid {name}: use a time such as 2030-01-31T12:00:00Z"
        )
    return time


_located = value_builder(lambda at: {"Index": at.index, "Time": time_text(at.time)})


def diff(request: Request) -> HandlerResult:
    """List the keys that differ between two points."""
    new = _point(request, "to") if "to" in request.query else Point()
    args = DiffQuery(old=_point(request, "from"), new=new, **_page(request))
    return read(request, "KVS.Diff", args, _differences)


def _differences(request: Request, reply: Reply, headers: bytes) -> Response:
    page: Differences = reply.value
    items = [
        {
            "Key": difference.key,
            "Old": _version_dict(difference.old),
            "New": _version_dict(difference.new),
            "Unknown": difference.unknown,
        }
        for difference in page.differences
    ]
    return json_response(request, items, headers + next_header(page.next))


def _version_dict(entry: DirEntry | None) -> dict[str, Any] | None:
    if entry is None:
        return None
    content = {"Flags": entry.flags, "Value": entry.value or None}
    ttl = {"TTL": format_duration(entry.ttl)} if entry.ttl else {}
    return {**_stamp_dict(written(entry)), **content, **ttl}


# -- purge and rollback


def purge(request: Request) -> HandlerResult:
    """Delete the earlier values of a key or prefix."""
    args = PurgeRequest(**_selection(request), **write_options(request))
    return call(request, "KVS.HistoryPurge", args)


def rollback(request: Request) -> HandlerResult:
    """Restore the earlier values of a key or prefix."""
    args = RollbackRequest(
        at=_point(request, "at"),
        skip_unknown="skip-unknown" in request.query,
        force="force" in request.query,
        **_selection(request),
        **write_options(request),
    )

    async def respond() -> Response:
        result = await roll_back(request.app.caller, args)
        counts = {"Written": result.written, "Deleted": result.deleted}
        locked = {"Locked": result.locked, "LockedKeys": result.locked_keys or []}
        locked = locked if result.locked else {}
        return json_response(request, {**counts, "Skipped": result.skipped, **locked})

    return asyncio.ensure_future(respond())


async def roll_back(caller: Caller, args: RollbackRequest) -> RollbackResult:
    """Call ``KVS.Rollback`` until no key remains; an error says if any changed."""
    written = deleted = 0
    while True:
        try:
            result: RollbackResult = (
                await await_call(caller, "KVS.Rollback", args)
            ).value
        except ConsulError as error:
            is_rejected = isinstance(error, BadRequestError | PermissionDeniedError)
            if written or deleted:
                problem = (
                    f"{INCOMPLETE}: at least {written + deleted} keys were changed"
                )
            elif is_rejected or INCOMPLETE in str(error):
                raise
            else:
                problem = "the rollback may be incomplete"
            raise ConsulError(f"{problem}; repeat it: {error}") from None
        written, deleted = written + result.written, deleted + result.deleted
        if not result.remaining:
            return replace(result, written=written, deleted=deleted)
