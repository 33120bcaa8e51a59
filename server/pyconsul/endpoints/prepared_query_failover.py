"""Fail a prepared query over to other datacenters or peers if it has no instances."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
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
    QueryFailoverTarget,
    QueryResult,
)

_log = logging.getLogger("server")
STAGGER_S = 0.5
"""Seconds without a response from a target until the next one is also queried."""
ORDER_S = 3.5
"""Seconds for which a later target's instances wait for the earlier targets.

A DNS resolver waits five seconds, and a lost datacenter needs longer to fail. This time
is enough to try a second server of a datacenter overseas.
"""


def targets(failover: QueryFailover, known: list[str]) -> Iterator[QueryFailoverTarget]:
    """Yield the datacenters and peers that a prepared query fails over to, in order.

    The ``NearestN`` closest datacenters come first, and the query's ``Datacenters``
    list follows. ``known`` has all known datacenters, nearest first, starting with the
    local datacenter. A name in ``Datacenters`` is skipped if it is local, unknown or
    among the closest datacenters. A name that is listed twice is tried twice.

    ``Targets`` is treated like ``Datacenters``. A peer's services are in the catalog of
    the local datacenter.
    """
    nearest = known[1 : 1 + failover.nearest_n]
    yield from (QueryFailoverTarget(datacenter=name) for name in nearest)
    listed = (
        QueryFailoverTarget(datacenter=name) for name in failover.datacenters or ()
    )
    for target in (*listed, *(failover.targets or ())):
        if target.peer:
            yield QueryFailoverTarget(peer=target.peer, datacenter=known[0])
        elif target.datacenter in known[1:] and target.datacenter not in nearest:
            yield target


async def execute_failover(
    server: FederationContext,
    query: PreparedQuery,
    args: PreparedQueryExecuteRequest,
    here: QueryResult,
) -> QueryResult:
    """Run a prepared query in its failover targets until one returns instances.

    ``here`` is the local datacenter's empty result. Returns the first result that has
    instances, or the last empty result if no datacenter has a healthy instance. The
    result's ``failovers`` field counts every target up to the chosen one, including
    datacenters that did not respond.

    A target that is silent for ``ORDER_S`` loses its precedence, but its result is
    still used if no other target has instances.
    """
    loop = asyncio.get_running_loop()
    ordered_until = loop.time() + ORDER_S
    waiting = deque(targets(query.service.failover, known_datacenters(server)))
    calls: list[asyncio.Task[QueryResult | None]] = []
    next_call_at = 0.0
    try:
        while True:
            now = loop.time()
            results = [call.result() if call.done() else None for call in calls]
            pending = [call for call in calls if not call.done()]
            found = next((i for i, r in enumerate(results) if r and r.nodes), None)
            if found is not None:
                if now >= ordered_until or all(c.done() for c in calls[:found]):
                    return replace(results[found] or here, failovers=found + 1)
                timeout_s = ordered_until - now
            elif waiting and (now >= next_call_at or not calls or calls[-1].done()):
                work = _execute_in(waiting.popleft(), server, query, args)
                calls.append(loop.create_task(work))
                next_call_at = now + STAGGER_S
                continue
            elif pending:
                timeout_s = next_call_at - now if waiting else None
            else:
                last = next(filter(None, reversed(results)), here)
                return replace(last, failovers=len(calls))
            await asyncio.wait(
                pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
    finally:
        for call in calls:
            call.cancel()


async def _execute_in(
    target: QueryFailoverTarget,
    server: FederationContext,
    query: PreparedQuery,
    args: PreparedQueryExecuteRequest,
) -> QueryResult | None:
    """Return a query's result in one target, or log the error and return ``None``."""
    request = PreparedQueryExecuteRemoteRequest(
        datacenter=target.datacenter,
        query=replace(query, service=replace(query.service, peer=target.peer)),
        limit=args.limit,
        connect=args.connect,
        token=args.token,
        allow_stale=args.allow_stale,
        require_consistent=args.require_consistent,
    )
    try:
        return (await await_call(server, "PreparedQuery.ExecuteRemote", request)).value
    except ConsulError as error:
        _log.warning(
            "Failed querying for service in datacenter: service=%s datacenter=%s "
            'error="%s"',
            query.service.service,
            target.datacenter,
            error,
        )
        return None
