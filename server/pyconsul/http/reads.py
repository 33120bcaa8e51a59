"""Query parameters shared by most endpoints, and the handling of read requests.

``read_options`` and ``write_options`` return keyword arguments for the request records
in ``types/messages.py``. ``read`` makes the RPC and converts its reply to a response
with index headers.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from pyconsul.calls.query_cache import CacheResult
from pyconsul.http.bodies.encoding import body_response, encode, json_response
from pyconsul.http.bodies.json_stream import JsonStream, array_stream
from pyconsul.http.bodies.numbers import NumberError, parse_uint
from pyconsul.http.errors import error_response
from pyconsul.http.response_cache import ANY_CONTACT, FROM_AGENT_CACHE
from pyconsul.http.routing import HandlerResult, Request, Response, token_of
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.timeslice import LazyValue, SlicedWork
from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.errors import (
    BadRequestError,
    ConsulError,
)
from pyconsul.types.messages import NO_SOURCE, QueryOptions, QuerySource, Reply, Row
from pyconsul_support.bounded import memoize

FILTERED_HEADER = b"X-Consul-Results-Filtered-By-Acls: true\r\n"
"""The response header that reports that ACLs removed items from a list. It is never
sent to anonymous callers.
"""

_MS = 1_000_000
_QUERY = "PreparedQuery."
_COALESCED_METHODS = ("KVS.Get", "Catalog.", "Health.")
"""Prefixes of the RPC methods whose identical blocking queries can share a response.

These methods qualify because their responses are built in the same event loop iteration
that reads the state store.
"""
_INDEXED_ERROR_METHODS = (
    "Catalog.",
    "Health.",
    "Session.",
    "Coordinate.",
    "Intention.List",
    "Internal.",
    "DiscoveryChain.",
    _QUERY,
)
"""Prefixes of the RPC methods whose error responses also have ``X-Consul-Index`` and
related headers (observed in Consul 1.8).
"""
_TRUE = ("1", "t", "T", "TRUE", "true", "True")
_FALSE = ("0", "f", "F", "FALSE", "false", "False")

ResponseBuilder = Callable[[Request, Reply, bytes], HandlerResult]
"""A response builder, called with the request, the RPC reply and the encoded
``X-Consul-*`` header lines.
"""


_log = logging.getLogger("http")
_SCOPES = (
    ("peer", "Only catalog and health reads can select a cluster peer"),
    ("sameness-group", "Only health reads of a service can select a sameness group"),
)
_READ_PARAMETERS = frozenset(
    ("dc", "ns", "index", "wait", "filter", *dict(_SCOPES))
) | {"stale", "max_stale", "consistent", "leader", "cached"}
_OPTION_HEADERS = frozenset((b"x-consul-namespace", b"cache-control"))


def _has_options(request: Request) -> bool:
    """Return whether a request has a parameter or a header that this module parses.

    Most requests have none apart from the token, and skip the parsing.
    """
    return not (
        _READ_PARAMETERS.isdisjoint(request.query)
        and _OPTION_HEADERS.isdisjoint(request.headers)
    )


def check_edition(request: Request) -> None:
    """Reject a request that specifies a namespace, which is an Enterprise feature.

    This function also logs a warning if a write or a KV read specifies a peer or a
    sameness group. As in Consul, such a request uses local data.
    """
    if (
        request.query
        and _ignores_scope(request)
        and (problem := _foreign_scope(request))
    ):
        _warn_of_scope(problem)
    if request.query and request.query.get("ns"):
        raise BadRequestError(
            'Invalid query parameter: "ns" - Namespaces are a Consul Enterprise feature'
        )
    if request.headers.get(b"x-consul-namespace"):
        raise BadRequestError(
            'Invalid header: "X-Consul-Namespace" - '
            "Namespaces are a Consul Enterprise feature"
        )


def _foreign_scope(request: Request, supported: Container[str] = ()) -> str:
    """Return an error message if a request selects an unsupported scope, else ``""``.

    The scopes are cluster peers and sameness groups. ``supported`` has the parameters
    of the endpoint's scopes.
    """
    for name, reason in _SCOPES if request.query else ():
        if request.query.get(name) and name not in supported:
            return f'Invalid query parameter: "{name}" - {reason}'
    return ""


def _ignores_scope(request: Request) -> bool:
    return request.method != "GET" or request.path.startswith("/v1/kv/")


def _check_scope(request: Request, supported: Container[str]) -> None:
    """Raise ``BadRequestError`` if a read selects a scope other than ``supported``.

    The client would otherwise silently get local data. KV reads are not rejected, for
    the same reason as writes (see ``check_edition``).
    """
    if not _ignores_scope(request) and (problem := _foreign_scope(request, supported)):
        raise BadRequestError(problem)


@memoize()
def _warn_of_scope(problem: str) -> None:
    """Warn that a request's peer or sameness group is being ignored.

    Each distinct ``problem`` is logged once.
    """
    _log.warning(
        "a write or KV read is applied to local data despite this: %s", problem
    )


def write_options(request: Request) -> dict[str, Any]:
    """Return the ``datacenter`` and ``token`` arguments of a write request."""
    check_edition(request)
    return {"datacenter": request.query.get("dc"), "token": token_of(request)}


def checked_write_options(request: Request) -> dict[str, Any]:
    """Return the ``datacenter`` and ``token`` arguments of a write request.

    Unlike ``write_options``, also raise ``BadRequestError`` if a read parameter such as
    ``?index`` or ``?stale`` is invalid.
    """
    if not _has_options(request):
        return {"datacenter": "", "token": token_of(request)}
    read_options(request)
    return write_options(request)


def read_options(
    request: Request,
    *,
    discovery: bool = False,
    filtered: bool = False,
    peered: bool = False,
    grouped: bool = False,
) -> dict[str, Any]:
    """Parse a read request's token, datacenter, consistency and blocking options.

    If ``discovery`` is true, the ``discovery_max_stale`` setting applies, as it does
    for catalog and health endpoints. If ``filtered`` is true, the ``?filter`` parameter
    is accepted. If ``peered`` is true, ``?peer`` is accepted. If ``grouped`` is also
    true, so is ``?sameness-group``.
    """
    options: dict[str, Any] = {"token": token_of(request)}
    max_stale = request.app.options.discovery_max_stale if discovery else 0
    if not (max_stale or _has_options(request)):
        return options
    check_edition(request)
    query = request.query
    if b"cache-control" in request.headers:
        cache_control(request)
    scopes = ("peer", "sameness-group") if grouped else ("peer",) if peered else ()
    _check_scope(request, scopes)
    if grouped and "sameness-group" in query:
        options["sameness_group"] = query.get("sameness-group")
    if peered and "peer" in query:
        options["peer_name"] = query.get("peer")
    options["datacenter"] = query.get("dc")
    stale, consistent = "stale" in query, "consistent" in query
    cached = "cached" in query and request.app.options.use_cache
    given = _max_stale(query.get("max_stale"))
    if given <= 0 and not (stale or consistent or cached or "leader" in query):
        given = max_stale
    if given > 0:
        stale = True
        options["max_stale_duration"] = given
    if stale and consistent:
        raise BadRequestError(
            "Cannot specify ?stale with ?consistent, conflicting semantics."
        )
    if consistent and cached:
        raise BadRequestError(
            "Cannot specify ?cached with ?consistent, conflicting semantics."
        )
    options["allow_stale"] = stale
    options["require_consistent"] = consistent
    options |= wait_options(request)
    if filtered:
        options["filter"] = query.get("filter")
    return options


"""
Shared parameters: dc
?dc: The datacenter to use. The default is the agent's datacenter.

Shared parameters: peer
?peer: Reads the data that was imported from this
    [cluster peer](reference/imported-services.md) instead of the local data.

Shared parameters: blocking
?index: Makes the request a
    [blocking query](getting-started/concepts.md#blocking-queries), which waits until
    the result has changed since the response that had this `X-Consul-Index`.
?wait: The longest time that a blocking query waits, such as `30s`. The default is
    `default_query_time`, and the maximum is `max_query_time`.

Shared parameters: consistency
?stale: Selects the stale
    [consistency mode](getting-started/concepts.md#consistency-modes).
?consistent: Selects the consistent mode. It cannot be combined with `stale` or
    `cached`.
?leader: Selects the default consistency mode, in which the leader serves the read, even
    if `discovery_max_stale` is set.
?max_stale: Selects the stale mode. If the responding server's data is older than this
    duration, a catalog, health or prepared query read is repeated on the leader. Other
    reads go to the leader only if the server knows a leader but lags behind it.

Shared parameters: cached
?cached: Serves the response from the
    [agent cache](how-to/use/services.md#agent-cache-cached).
"""


def _max_stale(text: str) -> int:
    try:
        return parse_duration(text) if text else 0
    except DurationError:
        raise BadRequestError(f'Invalid max_stale value "{text}"') from None


def wait_options(request: Request) -> dict[str, Any]:
    """Parse the ``index`` and ``wait`` parameters of a blocking query."""
    options: dict[str, Any] = {}
    query = request.query
    index = query.get("index")
    if index:
        try:
            options["min_query_index"] = parse_uint(index)
        except NumberError:
            raise BadRequestError("Invalid index") from None
    wait = query.get("wait")
    if wait:
        try:
            options["max_query_time"] = max(parse_duration(wait), 0)
        except DurationError:
            raise BadRequestError("Invalid wait time") from None
    if request.remaining_wait_s:
        options["max_query_time"] = int(request.remaining_wait_s * 1e9)
    return options


def cache_control(request: Request) -> int | None:
    """Return the maximum age in seconds that the ``Cache-Control`` header allows.

    Return ``None`` if it sets no maximum. Raise ``BadRequestError`` if the header is
    invalid.
    """
    ages: list[int] = []
    for part in request.header(b"cache-control").lower().split(","):
        name, given, value = part.strip().partition("=")
        if name == "must-revalidate" and not given:
            ages.append(0)
        elif name in ("max-age", "stale-if-error") and given:
            digits = value[1:] if value[:1] in ("-", "+") else value
            if not (digits.isascii() and digits.isdigit()):
                raise BadRequestError("Invalid Cache-Control header.")
            digits = digits.lstrip("0") or "0"
            if name == "max-age" and (digits == "0" or value[0] != "-"):
                ages.append(int(digits[:10]))  # ten digits are over 30 years
    return min(ages, default=None)


def node_meta(request: Request) -> dict[str, str] | None:
    """Return the ``?node-meta`` filters, or ``None`` if there are none."""
    if "node-meta" not in request.query:
        return None
    pairs = request.query.all("node-meta")
    return {name: value for name, _, value in (p.partition(":") for p in pairs)}


"""
Shared parameters: node-meta
?node-meta: Selects the nodes that have this metadata, as `KEY:VALUE`. If it is
    repeated, all pairs must match.
"""


def source_of(request: Request) -> QuerySource:
    """Return the node that ``?near`` names, for sorting results by RTT from that node.

    The value ``_agent`` means this agent's node.
    """
    near = request.query.get("near") if "near" in request.query else ""
    if not near:
        return NO_SOURCE
    options = request.app.options
    return QuerySource(
        datacenter=request.query.get("dc") or options.datacenter,
        segment=options.segment,
        node=options.node_name if near == "_agent" else near,
    )


"""
Shared parameters: near
?near: Sorts the results by estimated round-trip time from this node. `_agent` means
    this agent's node. If the node is unknown or has no coordinate, the results keep
    their usual order.
"""


def parse_bool(text: str) -> bool | None:
    """Parse a boolean as Go does, or return ``None`` if it is invalid."""
    return True if text in _TRUE else False if text in _FALSE else None


def meta_headers(reply: Reply, mode: bytes | None = None) -> bytes:
    """Return the encoded ``X-Consul-*`` header lines for the reply of a read RPC.

    They report the index, whether a leader is known, and the time since the last leader
    contact. If ``mode`` is given, it is reported as the effective consistency mode.
    """
    lines = (
        b"X-Consul-Index: %d\r\n"
        b"X-Consul-Knownleader: %b\r\nX-Consul-Lastcontact: %d\r\n"
        b"X-Consul-Query-Backend: %b\r\n"
    ) % (
        reply.index or 1,
        b"true" if reply.known_leader else b"false",
        reply.last_contact_ms,
        reply.backend,
    )
    if reply.filtered:
        lines += FILTERED_HEADER
    if mode is None:
        return lines
    return b"%bX-Consul-Effective-Consistency: %b\r\n" % (lines, mode)


def _mode(args: QueryOptions) -> bytes:
    if args.require_consistent:
        return b"consistent"
    return b"stale" if args.allow_stale else b"leader"


def read(
    request: Request,
    method: str,
    args: QueryOptions,
    respond: ResponseBuilder,
    *,
    discovery: bool = False,
    cacheable: bool = False,
) -> HandlerResult:
    """Call the read RPC ``method`` and return the HTTP response for its reply.

    ``respond`` builds the response. The result is a future if the response is
    not ready yet. If ``discovery`` is true, the response gets the
    ``X-Consul-Effective-Consistency`` header. If ``cacheable`` is true, a request with
    ``?cached`` is served from the agent cache.
    """
    if cacheable and "cached" in request.query and request.app.options.use_cache:
        return read_cached(request, method, args, respond, discovery)
    if args.max_stale_duration and (discovery or method.startswith(_QUERY)):
        return _read_bounded(request, method, args, respond, discovery)
    failed = _failed if method.startswith(_INDEXED_ERROR_METHODS) else None
    try:
        reply = request.app.caller.call(method, args)
    except ConsulError as error:
        if failed is None:
            raise
        return _indexed_error_response(error)
    if isinstance(reply, Reply):
        return _finish(request, args, respond, discovery, reply)
    if args.min_query_index and method.startswith(_COALESCED_METHODS):
        _allow_coalescing(request, args)
    return then(reply, partial(_finish, request, args, respond, discovery), failed)


def _failed(error: BaseException) -> Response | BaseException:
    return _indexed_error_response(error) if isinstance(error, ConsulError) else error


def _indexed_error_response(error: ConsulError) -> Response:
    response = error_response(error)
    response.headers = meta_headers(Reply(None, known_leader=False))
    return response


def _allow_coalescing(request: Request, args: QueryOptions) -> None:
    """Mark a blocking query so that identical requests can share its response.

    The response can be shared until the query times out. Queries with the ``stale`` or
    ``consistent`` mode are not marked.
    """
    if not (args.allow_stale or args.require_consistent):
        options = request.app.options
        wait = args.max_query_time or options.default_query_time
        request.coalesce_s = min(wait, options.max_query_time) / 1e9


def _read_bounded(
    request: Request,
    method: str,
    args: QueryOptions,
    respond: ResponseBuilder,
    discovery: bool,
) -> HandlerResult:
    """Make a stale read, and repeat it on the leader if the reply is too stale.

    A reply is too stale if the age of the server's state (``LastContact``)
    exceeds ``args.max_stale_duration``. The parameters are the same as for ``read``.
    """

    def check_staleness(reply: Reply) -> HandlerResult:
        if reply.last_contact_ms * _MS <= args.max_stale_duration:
            return _finish(request, args, respond, discovery, reply)
        leader_args = replace(args, allow_stale=False, max_stale_duration=0)
        return read(request, method, leader_args, respond, discovery=discovery)

    return then(request.app.caller.call(method, args), check_staleness)


def _finish(
    request: Request,
    args: QueryOptions,
    respond: ResponseBuilder,
    discovery: bool,
    reply: Reply,
) -> HandlerResult:
    request.coalesce_s = 0.0
    headers = meta_headers(reply, _mode(args) if discovery else None)
    response = respond(request, reply, headers)
    if not isinstance(response, Response):
        return response  # still being encoded; the next request gets it immediately
    if (
        reply.cells
        and reply.cacheable
        and reply.known_leader
        and not args.min_query_index
        and not args.require_consistent
    ):
        response.cells = (*reply.cells, *reply.index_cells)
        if args.allow_stale:
            bound = args.max_stale_duration
            response.max_contact_ms = bound // _MS if bound else ANY_CONTACT
    return response


def read_cached(
    request: Request,
    method: str,
    args: QueryOptions,
    respond: ResponseBuilder,
    discovery: bool = False,
) -> HandlerResult:
    """Serve a request that has ``?cached`` from the agent's cache of RPC replies.

    The cache keeps serving results while the servers are unavailable. The function
    ``respond`` builds the response. If ``discovery`` is true, the response
    gets the ``X-Consul-Effective-Consistency`` header.
    """
    options = request.app.options
    if args.min_query_index:
        wait = args.max_query_time or options.default_query_time
        args = replace(args, max_query_time=min(wait, options.max_query_time))
    max_age_s = cache_control(request)

    def finish(cached: CacheResult) -> HandlerResult:
        reply, age_s = cached
        headers = meta_headers(reply, _mode(args) if discovery else None)
        if age_s is None:
            return respond(request, reply, headers + b"X-Cache: MISS\r\n")
        response = respond(
            request, reply, headers + b"X-Cache: HIT\r\nAge: %d\r\n" % age_s
        )
        if (
            isinstance(response, Response)
            and cached.is_current
            and not args.min_query_index
        ):
            response.cells = reply.cells
            response.max_contact_ms = FROM_AGENT_CACHE
        return response

    cache = request.app.agent_cache
    return then(
        cache.get(method, args, max_age_s=max_age_s, stale_if_error=True), finish
    )


def by_datacenter(near: ResponseBuilder, far: ResponseBuilder) -> ResponseBuilder:
    """Return a response builder that chooses between LAN and WAN addresses.

    ``far`` builds the response with WAN addresses. It is used if
    ``translate_wan_addrs`` is set and ``?dc`` names another datacenter. Otherwise
    ``near`` builds the response with LAN addresses.
    """

    def respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        options = request.app.options
        if options.translate_wan_addrs and request.query:
            datacenter = request.query.get("dc")
            if datacenter and datacenter != options.datacenter:
                return far(request, reply, headers)
        return near(request, reply, headers)

    return respond


def stream_builder(make: Callable[[Any], JsonStream[Any]]) -> ResponseBuilder:
    """Return a response builder that encodes a large RPC result incrementally.

    ``make`` converts the result to a ``JsonStream``, which encodes JSON in small
    batches. Blocking queries that receive the same RPC reply share that stream.
    """

    def respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        encoded: tuple[object, JsonStream[Any]] | None = reply.encoded
        if encoded is None or encoded[0] is not make:
            encoded = (make, make(reply.value))
            reply.encoded = encoded
        return encoded[1].respond(request, headers)

    return respond


def sliced_stream_builder(
    make: Callable[[Any], SlicedWork[JsonStream[Any]]],
) -> ResponseBuilder:
    """Return a ``stream_builder`` for a function ``make`` that needs time slices."""

    def respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        encoded: tuple[object, LazyValue[JsonStream[Any]]] | None = reply.encoded
        if encoded is None or encoded[0] is not make:
            encoded = (make, LazyValue(make(reply.value)))
            reply.encoded = encoded
        made = encoded[1].make()
        if isinstance(made, JsonStream):
            return made.respond(request, headers)
        return then_shielded(made, lambda stream: stream.respond(request, headers))

    return respond


def rows_builder(encoder: Callable[[Any], bytes]) -> ResponseBuilder:
    """Return a response builder that encodes a list of state store rows as JSON.

    ``encoder`` encodes one record, and each row caches its encoding.
    """

    def write(rows: Sequence[Row]) -> bytes:
        return b",".join([row.json(encoder) for row in rows])

    return stream_builder(lambda rows: JsonStream(rows, write))


def array_builder(convert: Callable[[Any], Any]) -> ResponseBuilder:
    """Return a response builder that encodes a list result as a JSON array.

    ``convert`` turns each item into a JSON-serializable value.
    """
    return stream_builder(lambda items: array_stream(items, convert))


def value_builder(convert: Callable[[Any], Any]) -> ResponseBuilder:
    """Return a response builder that encodes a small RPC result as JSON in one step.

    ``convert`` turns the result into a JSON-serializable value.
    """

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        encoded: tuple[object, bytes] | None = reply.encoded
        if encoded is None or encoded[0] is not convert:
            encoded = (convert, encode(convert(reply.value)))
            reply.encoded = encoded
        return body_response(request, encoded[1], headers)

    return respond


def _unchanged(value: Any) -> Any:
    return value


def headerless_builder(convert: Callable[[Any], Any] = _unchanged) -> ResponseBuilder:
    """Return a JSON response builder for reads whose index Consul does not report."""
    return lambda request, reply, _: json_response(request, convert(reply.value))


def call(
    request: Request,
    method: str,
    args: Any,
    convert: Callable[[Any], Any] = _unchanged,
) -> HandlerResult:
    """Make an RPC and respond with ``convert(result)`` as JSON, without an index."""
    return then(
        request.app.caller.call(method, args),
        lambda reply: json_response(request, convert(reply.value)),
    )


def meta_fields(reply: Reply, consistency: str) -> dict[str, Any]:
    """Return the query metadata that some responses repeat in their JSON body."""
    return {
        "Index": reply.index or 1,
        "LastContact": reply.last_contact_ms,
        "KnownLeader": reply.known_leader,
        "ConsistencyLevel": consistency,
        "NotModified": False,
        "Backend": 0,
        "ResultsFilteredByACLs": reply.filtered,
    }


def required_argument(request: Request, missing: str) -> str:
    """Return the path after the route's prefix, or raise the error ``missing``."""
    if not request.argument:
        raise BadRequestError(missing)
    return request.argument


def switch_parameter(request: Request, name: str) -> bool:
    """Parse an optional boolean query parameter, which is true without a value."""
    query = request.query
    return name in query and (not query.get(name) or bool_parameter(request, name))


def bool_parameter(request: Request, name: str) -> bool:
    """Parse a required boolean query parameter, or raise ``BadRequestError``."""
    if name not in request.query:
        raise BadRequestError(f"Missing value for {name}")
    text = request.query.get(name)
    value = parse_bool(text)
    if value is None:
        raise BadRequestError(f'Invalid value for {name}: "{text}"')
    return value
