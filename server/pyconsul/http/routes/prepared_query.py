"""Handlers for ``/v1/query``: prepared queries."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import msgspec

from pyconsul.acl.permissions import (
    requires,
)
from pyconsul.calls.methods import rpc_acl
from pyconsul.http.bodies.decoding import (
    build,
    decode,
)
from pyconsul.http.bodies.encoding import (
    body_response,
    json_response,
    node_dict,
    stored_check_dict,
    stored_service_dict,
)
from pyconsul.http.bodies.record_shapes import Nested, shape_of
from pyconsul.http.reads import (
    meta_fields,
    parse_bool,
    read,
    read_options,
    value_builder,
    write_options,
)
from pyconsul.http.routing import (
    TEXT,
    HandlerResult,
    Request,
    Response,
    Routes,
    header_line,
    text_response,
)
from pyconsul.lib.futures import then
from pyconsul.types.errors import RELAY_PREFIX, ConsulError
from pyconsul.types.messages import DCSpecificRequest, QuerySource, Reply
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryExecuteRequest,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QueryDns,
    QueryFailover,
    QueryResult,
    QueryTemplate,
    ServiceQuery,
)
from pyconsul.types.records import CheckServiceNode
from pyconsul.types.tagged_addresses import wan_health_entry

_FAILOVER = shape_of(QueryFailover, {}, go_type="structs.QueryDatacenterOptions")
_NESTED: Nested = {
    QueryTemplate: shape_of(QueryTemplate, {}, go_type="structs.QueryTemplateOptions"),
    ServiceQuery: shape_of(
        ServiceQuery, {QueryFailover: _FAILOVER}, go_type="structs.ServiceQuery"
    ),
    QueryDns: shape_of(QueryDns, {}, go_type="structs.QueryDNSOptions"),
}
_QUERY = shape_of(PreparedQuery, _NESTED, go_type="structs.PreparedQuery")
_ACTIONS = {
    "execute": "PreparedQuery.Execute",
    "explain": "PreparedQuery.Explain",
}


def add_routes(routes: Routes) -> None:
    """Add the prepared query routes."""
    routes.add(
        "query",
        GET=all_queries,
        POST=create,
        acl=rpc_acl("PreparedQuery.List"),
        write_acl=rpc_acl("PreparedQuery.Apply"),
    )
    """
    GET /v1/query
    Lists the [prepared queries](how-to/use/prepared-queries.md).
    Shared: blocking, consistency, dc
    Example: /v1/query

    POST /v1/query
    Creates a prepared query and returns its `ID`. It needs a `Name` or a `Session`,
    unless it is a template.
    Shared: dc
    Body: _QUERY
    Example: /v1/query {"Name": "nearest-orders", "Service": {"Service": "orders",
        "Failover": {"NearestN": 2}}}
    """
    routes.add(
        "query/",
        GET=one,
        PUT=update,
        DELETE=delete,
        other=_other,
        acl=requires(
            conditional="query:read node:read service:read",
            note="`/execute` filters by node and service; "
            "named queries need `query:read`",
        ),
        write_acl=rpc_acl("PreparedQuery.Apply"),
    )
    """
    GET /v1/query/{id}
    Returns the definition of a prepared query in an array, or status 404.
    Shared: blocking, consistency, dc
    Example: /v1/query/$QUERY_ID

    PUT /v1/query/{id}
    Replaces a prepared query.
    Shared: dc
    Body: _QUERY
    Example: /v1/query/$QUERY_ID
        {"Name": "orders", "Service": {"Service": "orders", "OnlyPassing": true}}

    DELETE /v1/query/{id}
    Deletes a prepared query.
    Shared: dc
    Example: /v1/query/$QUERY_ID

    GET /v1/query/{id_or_name}/execute
    Runs a prepared query and returns the healthy instances, in random order by default.
    ?near: Sorts by round-trip time from this node. `_agent` means this agent, and `_ip`
        means the node with the client's IP address.
    ?limit: The maximum number of instances.
    ?connect: `true` returns only proxies and mesh-native instances.
    Shared: cached, consistency, dc
    Example: /v1/query/$QUERY_ID/execute?limit=3

    GET /v1/query/{id_or_name}/explain
    Returns the definition of the prepared query that matches the name or ID. For a
    query template, the variables are filled in.
    ?near: Accepted as for `execute`. It has no effect.
    ?limit: Accepted as for `execute`. It has no effect.
    ?connect: Accepted as for `execute`. It has no effect.
    Shared: consistency, dc
    Example: /v1/query/$QUERY_ID/explain
    """


def _body(request: Request) -> PreparedQuery:
    fields = decode(request.body, _QUERY)
    # The state store assigns the indexes, so ignore any in the request.
    fields.pop("CreateIndex", None)
    fields.pop("ModifyIndex", None)
    return build(fields, PreparedQuery)


def query_dict(query: PreparedQuery) -> dict[str, Any]:
    """Return the API representation of a prepared query definition."""
    return msgspec.to_builtins(query)


def _query_dicts(queries: list[PreparedQuery]) -> list[dict[str, Any]]:
    return [query_dict(query) for query in queries]


_queries = value_builder(_query_dicts)


def all_queries(request: Request) -> HandlerResult:
    """List all prepared queries."""
    args = DCSpecificRequest(**read_options(request))
    return read(request, "PreparedQuery.List", args, _queries)


def _apply(request: Request, op: str, query: PreparedQuery) -> HandlerResult:
    args = PreparedQueryRequest(op=op, query=query, **write_options(request))

    def done(reply: Reply) -> Response:
        if op == "create":
            return json_response(request, {"ID": reply.value})
        return Response(200)

    return then(request.app.caller.call("PreparedQuery.Apply", args), done)


def create(request: Request) -> HandlerResult:
    """Create a prepared query and return its ID."""
    return _apply(request, "create", _body(request))


def _not_found(request: Request, headers: bytes) -> Response:
    is_remote = request.query.get("dc") not in ("", request.app.options.datacenter)
    text = (RELAY_PREFIX if is_remote else "") + "Query not found"
    return Response(404, text.encode(), TEXT, headers)


def _action(request: Request) -> str:
    """Return the action in a prepared query URL: ``execute``, ``explain`` or ``""``.

    The action is the last path segment. The path ``/v1/query/execute`` executes the
    query that is named ``execute``.
    """
    last = request.path.rpartition("/")[2]
    return last if last in _ACTIONS else ""


def _other(request: Request) -> Response:
    """Respond to ``OPTIONS``, or return a 405 for an unsupported HTTP method.

    Unlike on other routes, the ``Allow`` header of the 405 does not list ``OPTIONS``.
    """
    allowed = "GET" if _action(request) else "GET,PUT,DELETE"
    if request.method == "OPTIONS":
        return body_response(request, b"{}", header_line("Allow", "OPTIONS," + allowed))
    refused = text_response(405, f"method {request.method} not allowed")
    refused.headers = header_line("Allow", allowed)
    return refused


def update(request: Request) -> HandlerResult:
    """Replace a prepared query. The ID in the path overrides the ID in the body."""
    if _action(request):
        return _other(request)
    query = _body(request) if request.body else PreparedQuery()
    query = msgspec.structs.replace(query, id=request.argument)
    return _apply(request, "update", query)


def delete(request: Request) -> HandlerResult:
    """Delete a prepared query."""
    if _action(request):
        return _other(request)
    return _apply(request, "delete", PreparedQuery(id=request.argument))


def one(request: Request) -> HandlerResult:
    """Return a prepared query's definition, or execute or explain the query.

    A path that ends in ``/execute`` or ``/explain`` selects that action.
    """
    action = _action(request)
    if action:
        return _execute_or_explain(
            request, request.argument.removesuffix("/" + action), action
        )

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        if not reply.value:
            return _not_found(request, headers)
        return json_response(request, _query_dicts(reply.value), headers)

    args = PreparedQuerySpecificRequest(
        query_id=request.argument, **read_options(request)
    )
    return read(request, "PreparedQuery.Get", args, respond)


def _execute_or_explain(request: Request, name: str, action: str) -> HandlerResult:
    options = read_options(request)
    options.pop("min_query_index", None)  # execute and explain never block
    app = request.app.options
    args = PreparedQueryExecuteRequest(
        query_id_or_name=name,
        limit=_limit(request),
        connect=_connect(request),
        source=QuerySource(
            datacenter=request.query.get("dc") or app.datacenter,
            segment=app.segment,
            node=request.query.get("near"),
            ip=_client_ip(request),
        ),
        agent=QuerySource(
            datacenter=app.datacenter, segment=app.segment, node=app.node_name
        ),
        **options,
    )
    if args.require_consistent:
        consistency = "consistent"
    else:
        consistency = "stale" if args.allow_stale else "leader"

    def respond(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value is None:
            return _not_found(request, headers)
        if action == "explain":
            body: dict[str, Any] = {"Query": query_dict(reply.value)}
        else:
            result: QueryResult = reply.value
            options = request.app.options
            is_local = result.datacenter in ("", options.datacenter)
            is_remote = bool(result.peer_name) or not is_local
            body = _result_dict(result, is_remote and options.translate_wan_addrs)
        body |= meta_fields(reply, consistency)
        return json_response(request, body, headers)

    return read(
        request,
        _ACTIONS[action],
        args,
        respond,
        discovery=True,
        cacheable=action == "execute",
    )


def _client_ip(request: Request) -> str:
    """Return the client's IP address, preferring ``X-Forwarded-For``."""
    forwarded = request.header(b"x-forwarded-for").partition(",")[0].strip()
    try:
        return str(ip_address(forwarded))
    except ValueError:
        return request.remote.partition("%")[0]


def _limit(request: Request) -> int:
    text = request.query.get("limit")
    if not text:
        return 0
    digits = text.removeprefix("-") if text.startswith("-") else text.removeprefix("+")
    problem = ""
    if not (digits.isascii() and digits.isdigit()):
        problem = "invalid syntax"
    elif len(digits) > 18:
        problem = "value out of range"
    if problem:
        raise ConsulError(f'Bad limit: strconv.Atoi: parsing "{text}": {problem}')
    return int(text)


def _connect(request: Request) -> bool:
    text = request.query.get("connect")
    if not text:
        return False
    value = parse_bool(text)
    if value is None:
        raise ConsulError(
            "Error parsing 'connect' value: strconv.ParseBool: "
            f'parsing "{text}": invalid syntax'
        )
    return value


def _result_dict(result: QueryResult, wan: bool) -> dict[str, Any]:
    nodes = (
        [wan_health_entry(instance) for instance in result.nodes]
        if wan
        else result.nodes
    )
    return {
        "Service": result.service,
        "Nodes": [_node(instance) for instance in nodes],
        "DNS": {"TTL": result.dns.ttl},
        "Datacenter": result.datacenter,
        "PeerName": result.peer_name,
        "Failovers": result.failovers,
    }


def _node(instance: CheckServiceNode) -> dict[str, Any]:
    return {
        "Node": node_dict(instance.node),
        "Service": stored_service_dict(instance.service),
        "Checks": [stored_check_dict(check) for check in instance.checks] or None,
    }
