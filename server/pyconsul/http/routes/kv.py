"""Handlers for ``/v1/kv/``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

from pyconsul.acl.permissions import (
    KEY_WRITE,
    requires,
)
from pyconsul.http.bodies.encoding import (
    FALSE,
    TRUE,
    body_response,
    encode,
    entry_json,
    wants_pretty,
)
from pyconsul.http.bodies.json_stream import JsonStream
from pyconsul.http.bodies.numbers import NumberError, parse_uint
from pyconsul.http.reads import (
    ResponseBuilder,
    checked_write_options,
    read,
    read_options,
    stream_builder,
)
from pyconsul.http.routing import JSON, PLAIN, HandlerResult, Request, Response, Routes
from pyconsul.lib.futures import then
from pyconsul.state.tables.kv import HIDDEN_PREFIX
from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.errors import BadRequestError, InternalKeyError
from pyconsul.types.kv.pages import check_limit, cut_page
from pyconsul.types.messages import KeyListRequest, KeyRequest, KVSRequest, Reply, Row
from pyconsul.types.records import DirEntry

_KEYS_PER_BATCH = 1000  # key names encoded per batch

_MAX_CACHED_VALUE = 16 << 10
"""Maximum size in bytes of a KV value whose JSON encoding is cached. Larger values are
encoded on each read, so that they are not stored twice.
"""

_RAW = b"Content-Security-Policy: sandbox\r\n"
_TTL_SET = b"X-Consul-Ttl-Supported: true\r\n"
"""Tells a client that the agent did not ignore ``?ttl``, as Consul does."""
_INT_MAX = (1 << 63) - 1


def add_routes(routes: Routes, *, max_value: int) -> None:
    """Add the KV routes. ``max_value`` is the value size limit in bytes."""
    routes.add(
        "kv/",
        body_limit=max_value,
        body_option="kv_max_value_size",
        GET=get,
        PUT=put,
        DELETE=delete,
        acl=requires(
            "key:read", note="`?keys` and `?recurse` filter their results instead"
        ),
        write_acl=KEY_WRITE,
    )
    """
    GET /v1/kv/{key}
    Returns an array with the key's entry, whose `Value` is base64-encoded. The status
    is 404 if nothing matches.
    ?raw: Returns only the value, without encoding.
    ?recurse: Returns all entries whose keys start with `key`.
    ?keys: Returns only the names of the keys that start with `key`.
    ?separator: With `keys`, truncates each name after this string and omits duplicates,
        like a directory listing.
    ?seperator: An old spelling of `separator`.
    ?limit: With `keys` or `recurse`, returns a [page](how-to/use/kv.md#paging)
        of at most this many items. If more follow, the header `X-Consul-Next` is set.
    ?after: Starts the page after this key. `X-Consul-Next` has the URL-encoded value.
    Shared: blocking, consistency, dc
    Example: /v1/kv/app/database-url?raw

    PUT /v1/kv/{key}
    Stores the body as the key's value. Returns `true` on success, or `false` if a
    `cas`, `acquire` or `release` condition is not met. Use at most one of `cas`,
    `acquire` and `release`.
    ?flags: An unsigned 64-bit integer to store with the key.
    ?ttl: Deletes the key after this [duration](how-to/use/kv.md#key-ttls), such
        as `30s`. A write without it makes the key permanent.
    ?cas: Writes only if the key's `ModifyIndex` equals this value. 0 means that the key
        must not exist.
    ?acquire: The ID of a session that acquires the key's lock with this write. The
        write fails if another session holds the lock or a lock delay applies.
    ?release: The ID of a session that releases the key's lock with this write. The
        session must hold the lock.
    Shared: dc
    Example: /v1/kv/app/port?cas=0 8080

    DELETE /v1/kv/{key}
    Deletes a key. Deleting a missing key succeeds.
    ?recurse: Deletes all keys that start with `key`.
    ?cas: Deletes only if the key's `ModifyIndex` equals this value. It cannot be
        combined with `recurse`.
    Shared: dc
    Example: /v1/kv/tmp/?recurse
    """


def public_key(key: str) -> str:
    """Return ``key`` unchanged, or raise ``InternalKeyError`` if it is internal.

    Keys under ``HIDDEN_PREFIX`` are reserved and cannot be accessed through the KV API.
    """
    if key.startswith(HIDDEN_PREFIX):
        raise InternalKeyError(HIDDEN_PREFIX)
    return key


def get(request: Request) -> HandlerResult:
    """Read a key, the entries under a prefix (``?recurse``) or names (``?keys``)."""
    options = read_options(request)
    query = request.query
    key = public_key(request.argument)
    if query:
        if "keys" in query:
            separator = query.get("separator") or query.get("seperator")
            page, respond = _paging(request, _names)
            names = KeyListRequest(prefix=key, seperator=separator, **options, **page)
            return read(request, "KVS.ListKeys", names, respond)
        if "recurse" in query:
            page, respond = _paging(request, _tree)
            tree = KeyRequest(key=key, **options, **page)
            return read(request, "KVS.List", tree, respond)
    if not key:
        raise BadRequestError("Missing key name")
    return read(request, "KVS.Get", KeyRequest(key=key, **options), _entry)


def number_parameter(request: Request, name: str) -> int:
    """Return a positive integer parameter, or 0 if it is absent."""
    if name not in request.query:
        return 0
    try:
        number = parse_uint(request.query.get(name))
    except NumberError:
        number = 0
    if not 0 < number <= _INT_MAX:
        raise BadRequestError(f"Invalid {name}: use a positive integer")
    return number


def duration_parameter(request: Request, name: str) -> int:
    """Return a positive duration parameter in nanoseconds, or 0 if it is absent."""
    if name not in request.query:
        return 0
    try:
        duration = parse_duration(request.query.get(name), days=True)
    except DurationError:
        duration = 0
    if duration <= 0:
        raise BadRequestError(f"Invalid {name}: use a duration such as 30s or 24h")
    return duration


def next_header(cursor: str) -> bytes:
    """Return the header line with the next page's cursor, if there is a next page."""
    encoded = quote(cursor, errors="surrogateescape").encode()
    return encoded and b"X-Consul-Next: %b\r\n" % encoded


def _paging(
    request: Request, respond: ResponseBuilder
) -> tuple[dict[str, Any], ResponseBuilder]:
    """Return the RPC arguments and the response builder of a listing or its page."""
    if "limit" not in request.query and "after" not in request.query:
        return {}, respond
    limit, after = number_parameter(request, "limit"), request.query.get("after")
    check_limit(limit)
    return {"limit": limit, "after": after}, partial(_page, respond, after, limit)


def _page(
    respond: ResponseBuilder,
    after: str,
    limit: int,
    request: Request,
    reply: Reply,
    headers: bytes,
) -> HandlerResult:
    items, cursor = cut_page(reply.value or [], after, limit)
    return respond(request, Reply(items), headers + next_header(cursor))


def _entry(request: Request, reply: Reply, headers: bytes) -> Response:
    row = reply.value
    if row is None:
        return Response(404, headers=headers)
    entry: DirEntry = row.record
    if request.query and "raw" in request.query:
        return Response(200, entry.value, PLAIN, headers + _RAW)
    text = _json(row)
    if wants_pretty(request):
        return body_response(request, b"[" + text + b"]", headers)
    return Response(200, b"[%b]" % text, JSON, headers)


def _json(row: Row) -> bytes:
    entry: DirEntry = row.record
    return (
        entry_json(entry)
        if len(entry.value) > _MAX_CACHED_VALUE
        else row.json(entry_json)
    )


def _join(rows: Sequence[Row]) -> bytes:
    return b",".join([_json(row) for row in rows])


_list = stream_builder(lambda rows: JsonStream(rows, _join))
_name_list = stream_builder(
    lambda names: JsonStream(
        names, lambda some: encode(some)[1:-1], batch=_KEYS_PER_BATCH
    )
)


def _tree(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
    if not reply.value:
        return Response(404, headers=headers)
    return _list(request, reply, headers)


def _names(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
    if not reply.value and request.argument:
        return Response(404, headers=headers)
    return _name_list(request, reply, headers)


def put(request: Request) -> HandlerResult:
    """Write a key, conditionally with ``?cas``, ``?acquire`` or ``?release``."""
    options = checked_write_options(request)
    query = request.query
    if not request.argument:
        raise BadRequestError("Missing key name")
    operation, session, index, flags, ttl = "set", "", 0, 0, 0
    if query:
        _exclusive(request, "cas", "acquire", "release")
        ttl = duration_parameter(request, "ttl")
        if "flags" in query:
            flags = parse_uint(query.get("flags"))
        if "cas" in query:
            operation, index = "cas", parse_uint(query.get("cas"))
        elif "acquire" in query:
            operation, session = "lock", query.get("acquire")
        elif "release" in query:
            operation, session = "unlock", query.get("release")
    entry = DirEntry(
        key=request.argument,
        value=request.body,
        flags=flags,
        session=session,
        modify_index=index,
        ttl=ttl,
    )
    return _apply(request, operation, entry, options)


def delete(request: Request) -> HandlerResult:
    """Delete a key, or all keys under a prefix with ``?recurse``."""
    options = checked_write_options(request)
    query = request.query
    _exclusive(request, "recurse", "cas")
    operation, index = "delete", 0
    if "recurse" in query:
        operation = "delete-tree"
    elif not request.argument:
        raise BadRequestError("Missing key name")
    elif "cas" in query:
        operation, index = "delete-cas", parse_uint(query.get("cas"))
    entry = DirEntry(key=request.argument, modify_index=index)
    return _apply(request, operation, entry, options)


def _apply(
    request: Request, operation: str, entry: DirEntry, options: dict[str, Any]
) -> HandlerResult:
    public_key(entry.key)
    args = KVSRequest(op=operation, dir_ent=entry, **options)

    # Plain writes and deletes succeed or raise. Only conditional ones return false.
    if entry.ttl or wants_pretty(request):
        headers = _TTL_SET if entry.ttl else b""
        return then(
            request.app.caller.call("KVS.Apply", args),
            lambda reply: body_response(
                request, FALSE if reply.value is False else TRUE, headers
            ),
        )
    return then(request.app.caller.call("KVS.Apply", args), _done)


_DONE, _NOT_DONE = Response(200, TRUE, JSON), Response(200, FALSE, JSON)


def _done(reply: Reply) -> Response:
    return _NOT_DONE if reply.value is False else _DONE


def _exclusive(request: Request, *names: str) -> None:
    query = request.query
    if query and sum(name in query for name in names) > 1:
        raise BadRequestError(f"Conflicting flags: {query.encode()}\n")
