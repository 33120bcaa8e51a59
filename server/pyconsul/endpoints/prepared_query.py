"""The ``PreparedQuery`` endpoints, which manage and execute stored service queries."""

from __future__ import annotations

import asyncio
import uuid
from asyncio import Future
from functools import partial
from random import Random

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites, query_owners
from pyconsul.calls.weights import by_weight
from pyconsul.config.definitions import validate_meta
from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.prepared_query_failover import (
    FederationContext,
    execute_failover,
)
from pyconsul.endpoints.rtt_sort import sort_items
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.lengths import check_name
from pyconsul.lib.regex_check import cost_problem
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables import prepared_queries, query_templates
from pyconsul.types.catalog_keys import LOCAL, Scope, node_key
from pyconsul.types.durations import (
    DNS_TTL_S_MAX,
    SECOND,
    DurationError,
    parse_duration,
)
from pyconsul.types.errors import (
    INVALID_GROUP,
    BadRequestError,
    CommandError,
    ConsulError,
    PermissionDeniedError,
)
from pyconsul.types.gomsgpack import pack, to_plain
from pyconsul.types.messages import DCSpecificRequest, QueryOptions, QuerySource, Reply
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QueryFailover,
    QueryResult,
    ServiceQuery,
)
from pyconsul.types.records import FAILED_STATUSES, CheckServiceNode
from pyconsul_support.limits import Limit

TEMPLATE_VARIABLES_MAX = Limit(1_000, "query_template_variables")
"""Variables such as `${name.full}` in a new prepared query template; the write is
rejected.

A template is parsed without interruption each time that its query runs. Real templates
have a few variables.
"""
_APPLY_ERROR_PREFIX = "raft apply failed: "
_REDACTED = "<hidden>"
_NEAREST = 10
"""The number of nearest results that are searched for an instance on the source node.

When the results of a prepared query are sorted by RTT from a node, an instance that
runs on that node is moved to the front.
"""
_random = Random()


def apply(
    server: Context, args: PreparedQueryRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``PreparedQuery.Apply``: create, update or delete a query and return its ID."""
    query = args.query
    writes = RecordWrites(authz, server.pending)
    if not writes.prepared_query(query):
        raise PermissionDeniedError
    if args.op == "create":
        if query.id:
            raise ConsulError("ID must be empty when creating a new prepared query")
        # The leader generates the ID, because applying a command must be deterministic.
        query = replace(query, id=str(uuid.uuid4()))
    elif args.op in ("update", "delete"):
        if _find_query(server, query.id) is None:
            raise ConsulError(
                f"Cannot modify non-existent prepared query: '{query.id}'"
            )
    else:
        raise ConsulError(f"Unknown prepared query operation: {args.op}")
    if args.op != "delete":
        stored = _find_query(server, query.id)
        if stored is None or stored.name != query.name:
            check_name("Name", query.name)
        _check(query)
        _check_template(query)
    claims = writes.claims if args.op == "update" else {}  # A new ID is still secret.
    command = commands.encode_prepared_query(replace(args, query=query))
    return then_shielded(
        server.pending.track(server.log.propose(command), claims),
        lambda _: Reply(query.id),
        refusal=_APPLY_ERROR_PREFIX,
    )


def _redacted(query: PreparedQuery, authz: Authorizer) -> PreparedQuery:
    """Return a query with its token redacted unless the caller has ``acl:write``."""
    if not query.token or authz.acl_write():
        return query
    return replace(query, token=_REDACTED)


def _find_query(server: Context, query_id: str) -> PreparedQuery | None:
    try:
        queries: list[PreparedQuery] = server.state.prepared_query(query_id).value
        return queries[0] if queries else None
    except ConsulError as error:
        raise ConsulError(f"Prepared Query lookup failed: {error}") from None


def _check_template(query: PreparedQuery) -> None:
    """Raise ``ConsulError`` if the query's template is invalid.

    Invalid templates must stay out of the Raft log, because a later RE2 version might
    accept them when the log is replayed.
    """
    if query.template.type:
        if TEMPLATE_VARIABLES_MAX.is_below(pack(to_plain(query.service)).count(b"${")):
            raise ConsulError(
                f"Bad Template: more than {TEMPLATE_VARIABLES_MAX} variables "
                "(limit query_template_variables)"
            )
        if problem := cost_problem(query.template.regexp):
            raise ConsulError(f"Bad Regexp: {problem}")
        try:
            query_templates.check(query)
        except CommandError as error:
            raise ConsulError(f"{_APPLY_ERROR_PREFIX}{error}") from None


def _check(query: PreparedQuery) -> None:
    if not (query.name or query.session or query.template.type):
        raise _invalid("Must be bound to a session")
    if query.token == _REDACTED:
        # The client submitted a definition that it read without acl:write.
        raise _invalid(
            f"Bad Token '{query.token}', it looks like a query definition "
            "with a redacted token was submitted"
        )
    if not query.service.service:
        raise _invalid("Must provide a Service name to query")
    failover = query.service.failover
    _check_failover(failover)
    if query.service.sameness_group and (query.service.peer or _fails_over(failover)):
        raise _invalid("SamenessGroup cannot be set with Failover or Peer")
    try:
        validate_meta(query.service.node_meta, reserved=False)
    except BadRequestError as error:
        raise _invalid(f"Invalid NodeMeta filter: {error}") from None
    ttl = query.dns.ttl
    if ttl:
        try:
            duration = parse_duration(ttl)
        except DurationError as error:
            raise _invalid(f"Bad DNS TTL '{ttl}': {error}") from None
        if duration < 0:
            raise _invalid(f"DNS TTL '{duration}', must be >=0")
        if duration > DNS_TTL_S_MAX * SECOND:
            raise _invalid(f"DNS TTL '{ttl}', must be at most {DNS_TTL_S_MAX}s")


def _fails_over(failover: QueryFailover) -> bool:
    return bool(failover.datacenters or failover.nearest_n or failover.targets)


def _check_failover(failover: QueryFailover) -> None:
    if failover.nearest_n < 0:
        raise _invalid(f"Bad NearestN '{failover.nearest_n}', must be >= 0")
    if failover.targets and (failover.nearest_n or failover.datacenters):
        raise _invalid("Targets cannot be populated with NearestN or Datacenters")
    if any(target.peer and target.datacenter for target in failover.targets or ()):
        raise _invalid("A failover target cannot have both Peer and Datacenter")


def _invalid(reason: str) -> ConsulError:
    return ConsulError(f"Invalid prepared query: {reason}")


def _may_read(query: PreparedQuery, authz: Authorizer) -> bool:
    return authz.acl_write() or any(map(authz.query_read, query_owners(query)))


def _readable(query: PreparedQuery, authz: Authorizer) -> PreparedQuery:
    """Return a prepared query for a response, with its token redacted if necessary.

    Raises ``PermissionDeniedError`` if the caller may not read the query.
    """
    if query_owners(query) and not _may_read(query, authz):
        raise PermissionDeniedError
    return _redacted(query, authz)


def list_queries(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``PreparedQuery.List``: return the readable queries, sorted by ID."""
    read = server.state.prepared_queries()
    queries: list[PreparedQuery] = read.value
    read.value = [
        _redacted(query, authz) for query in queries if _may_read(query, authz)
    ]
    return read


def get(server: Context, args: PreparedQuerySpecificRequest, authz: Authorizer) -> Read:
    """``PreparedQuery.Get``: return the prepared query with an ID, in a list.

    The list is empty if the query is unknown.
    """
    read = server.state.prepared_query(args.query_id)
    read.value = [_readable(query, authz) for query in read.value]
    return _index_if_missing(read, args)


def _index_if_missing(read: Read, args: QueryOptions) -> Read:
    """Give a missing query the index 1, because on the wire it is an error.

    A client that has seen the query gets the table's index, which ends its wait.
    """
    if not read.value and args.min_query_index <= 1:
        read.index = read.changed_index = 1
    return read


def explain(
    server: Context, args: PreparedQueryExecuteRequest, authz: Authorizer
) -> Read:
    """``PreparedQuery.Explain``: return the prepared query that a name selects.

    A query template is returned with its variables filled in. The result is ``None`` if
    no query matches.
    """
    query = server.state.resolve_query(args.query_id_or_name, args.agent.segment)
    readable = None if query is None else _readable(query, authz)
    read = server.state.table(prepared_queries.SCHEMA).as_read(readable)
    return _index_if_missing(read, args)


def execute(
    server: FederationContext, args: PreparedQueryExecuteRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``PreparedQuery.Execute``: run a query, with failover to datacenters and peers.

    Returns the matching instances, or ``None`` for an unknown query. This is never a
    blocking query.
    """
    query = server.state.resolve_query(args.query_id_or_name, args.agent.segment)
    if query is None:
        return Reply(None, 1)
    return then(
        _authorizer(server, query, authz), partial(_execute, server, query, args)
    )


def _execute(
    server: FederationContext,
    query: PreparedQuery,
    args: PreparedQueryExecuteRequest,
    authz: Authorizer,
) -> Reply | Future[Reply]:
    def ordered(nodes: list[CheckServiceNode]) -> list[CheckServiceNode]:
        return by_weight(nodes, _random) if args.weighted else nodes

    skipped = 0
    if query.service.sameness_group:
        query, nodes, skipped = _first_member(server, query, args.connect, authz)
    else:
        nodes = _matching_instances(server, query, args.connect, authz)
    if not nodes and _fails_over(query.service.failover):
        here = _result(server, query, nodes, args.limit)
        failover_result = execute_failover(server, query, args, here)
        return then(
            asyncio.ensure_future(failover_result),
            lambda result: Reply(replace(result, nodes=ordered(result.nodes)), 1),
        )
    nodes = ordered(nodes)
    if not query.service.peer:  # Imported nodes have no coordinates.
        nodes = _sorted(server, _sort_origin(server, query.service, args), nodes)
    result = _result(server, query, nodes, args.limit)
    return Reply(replace(result, failovers=skipped) if skipped else result, 1)


def _first_member(
    server: Context, query: PreparedQuery, connect: bool, authz: Authorizer
) -> tuple[PreparedQuery, list[CheckServiceNode], int]:
    """Find the first member of a query's sameness group with matching instances.

    Return the query for that member, its instances and the number of earlier members.
    """
    name = query.service.sameness_group
    group = server.state.sameness_group(name).value
    if group is None:
        raise BadRequestError(f'{INVALID_GROUP}"{name}" does not exist')
    nodes, skipped = list[CheckServiceNode](), 0
    for at, peer in enumerate(group.clusters()):
        query, skipped = replace(query, service=replace(query.service, peer=peer)), at
        if nodes := _matching_instances(server, query, connect, authz):
            break
    return query, nodes, skipped


def execute_remote(
    server: Context, args: PreparedQueryExecuteRemoteRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``PreparedQuery.ExecuteRemote``: run a query that another datacenter sent.

    The other datacenter calls this during failover. The instances are returned in
    random order.
    """

    def run(authz: Authorizer) -> Reply:
        nodes = _matching_instances(server, args.query, args.connect, authz)
        return Reply(_result(server, args.query, nodes, args.limit), 1)

    return then(_authorizer(server, args.query, authz), run)


def _authorizer(
    server: Context, query: PreparedQuery, caller: Authorizer
) -> Authorizer | Future[Authorizer]:
    """Return the authorizer with which a prepared query is executed.

    The query's own ACL token applies if it has one, and otherwise the caller's token
    applies. In a secondary datacenter, the token might have to be looked up in the
    primary.
    """
    if not query.token:
        return caller
    return server.resolver.prepare(query.token) or server.resolver.resolve(query.token)


def _matching_instances(
    server: Context, query: PreparedQuery, connect: bool, authz: Authorizer
) -> list[CheckServiceNode]:
    """Return the readable instances that match a query, in random order."""
    wanted = query.service
    scope = Scope(wanted.peer) if wanted.peer else LOCAL
    authz = authz.in_scope(scope)
    rows = server.state.check_service_nodes(
        scope.service_key(wanted.service), connect=wanted.connect or connect
    ).value
    if (wanted.connect or connect) and not authz.service_read(wanted.service):
        return []
    nodes = [row.record for row in rows if matches_query(wanted, row.record)]
    nodes = [
        instance
        for instance in nodes
        if authz.allows_all or can_read_instance(authz, instance)
    ]
    _random.shuffle(nodes)
    return nodes


def _result(
    server: Context, query: PreparedQuery, nodes: list[CheckServiceNode], limit: int
) -> QueryResult:
    return QueryResult(
        service=query.service.service,
        nodes=nodes[:limit] if limit > 0 else nodes,
        dns=query.dns,
        datacenter="" if query.service.peer else server.options.datacenter,
        peer_name=query.service.peer,
    )


def matches_query(wanted: ServiceQuery, instance: CheckServiceNode) -> bool:
    """Return whether a service instance passes a prepared query's filters."""
    ignored = wanted.ignore_check_ids or ()
    states = {c.status for c in instance.checks if c.check_id not in ignored}
    if not states.isdisjoint(FAILED_STATUSES):
        return False
    if wanted.only_passing and states - {"passing"}:
        return False
    for pairs, meta in (
        (wanted.node_meta, instance.node.meta),
        (wanted.service_meta, instance.service.meta),
    ):
        if any((meta or {}).get(key) != text for key, text in (pairs or {}).items()):
            return False
    tags = {tag.lower() for tag in instance.service.tags or ()}
    for tag in wanted.tags or ():
        name = tag.lower()
        if (name[1:] in tags) if name.startswith("!") else (name not in tags):
            return False
    return True


def _sort_origin(
    server: Context, wanted: ServiceQuery, args: PreparedQueryExecuteRequest
) -> QuerySource:
    """Return the node from which distances are measured to sort a query's results.

    The request ``args`` can name the node. Otherwise the ``near`` setting of the
    prepared query ``wanted`` names it. The name ``_agent`` selects the requesting
    agent, and ``_ip`` selects the node that has the client's IP address.
    """
    source = args.source
    near = source.node or wanted.near
    if near == "_agent":
        return args.agent
    if near == "_ip":
        rows = server.state.nodes_at(source.ip).value
        near = next(
            (
                r.record.node
                for r in rows
                if source.ip and r.record.address == source.ip
            ),
            "",
        )
    return replace(source, node=near)


def _sorted(
    server: Context, source: QuerySource, nodes: list[CheckServiceNode]
) -> list[CheckServiceNode]:
    """Return service instances sorted by their RTT from the node that ``source`` names.

    If an instance on that node is among the first ``_NEAREST`` results, it is moved to
    the front.
    """
    if not source.node or source.datacenter not in ("", server.options.datacenter):
        return nodes
    nodes = list(sort_items(server, source, nodes, lambda instance: instance.node.node))
    own = node_key(source.node)
    for at, instance in enumerate(nodes[:_NEAREST]):
        if node_key(instance.node.node) == own:
            nodes[0], nodes[at] = nodes[at], nodes[0]
            break
    return nodes


HANDLERS = {
    "PreparedQuery.Apply": apply,
    "PreparedQuery.Execute": execute,
    "PreparedQuery.ExecuteRemote": execute_remote,
    "PreparedQuery.Explain": explain,
    "PreparedQuery.Get": get,
    "PreparedQuery.List": list_queries,
}
