"""Prepared queries that look in other datacenters when nothing healthy is here."""

from __future__ import annotations

import logging
from asyncio import Future
from collections.abc import Iterator

from msgspec.structs import replace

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
    """Yield the datacenters to try, in order; ``known`` begins with the own.

    First the nearest, then those listed. The own one, unknown ones and those that
    were among the nearest are left out; one that is listed twice is tried twice.
    """
    nearest = known[1 : 1 + failover.nearest_n]
    yield from nearest
    for name in failover.datacenters or ():
        if name in known[1:] and name not in nearest:
            yield name


async def look_elsewhere(
    server: FederationContext,
    query: PreparedQuery,
    args: PreparedQueryExecuteRequest,
    here: QueryResult,
) -> QueryResult:
    """Return what the first datacenter with a healthy instance has.

    Without any: the last empty answer. Each datacenter tried counts, also one
    that does not answer.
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
            reply = server.call("PreparedQuery.ExecuteRemote", request)
            if isinstance(reply, Future):
                reply = await reply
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
