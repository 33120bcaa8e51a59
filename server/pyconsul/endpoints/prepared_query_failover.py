"""Fail a prepared query over to other datacenters if it has no local instances."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from msgspec.structs import replace

from pyconsul.calls.watch import await_call
from pyconsul.endpoints.federation.datacenters import (
    FederationContext,
    known_datacenters,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    QueryFailover,
    QueryResult,
)

_log = logging.getLogger("server")


def targets(failover: QueryFailover, known: list[str]) -> Iterator[str]:
    """Yield the datacenters to try: the nearest ones, then the explicitly listed ones.

    ``known`` starts with the local datacenter. Listed names that are local, unknown or
    already among the nearest are skipped. A name that is listed twice is tried twice.
    """
    nearest = known[1 : 1 + failover.nearest_n]
    yield from nearest
    for name in failover.datacenters or ():
        if name in known[1:] and name not in nearest:
            yield name


async def execute_failover(
    server: FederationContext,
    query: PreparedQuery,
    args: PreparedQueryExecuteRequest,
    here: QueryResult,
) -> QueryResult:
    """Return the result from the first failover datacenter with a healthy instance.

    If none has one, return the last empty result. ``failovers`` counts every datacenter
    tried, including those that failed to respond.
    """
    found, tried = here, 0
    for name in targets(query.service.failover, known_datacenters(server)):
        tried += 1
        request = PreparedQueryExecuteRemoteRequest(
            datacenter=name,
            query=query,
            limit=args.limit,
            connect=args.connect,
            token=args.token,
            allow_stale=args.allow_stale,
            require_consistent=args.require_consistent,
        )
        try:
            reply = await await_call(server, "PreparedQuery.ExecuteRemote", request)
        except ConsulError as error:
            _log.warning(
                "Failed querying for service in datacenter: service=%s datacenter=%s "
                'error="%s"',
                query.service.service,
                name,
                error,
            )
            continue
        found = reply.value
        if found.nodes:
            break
    return replace(found, failovers=tried)
