"""The ``Internal`` endpoints for user events and the totals of the catalog."""

from __future__ import annotations

import asyncio
from asyncio import Future

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.catalog_totals import health_totals
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.federation.datacenters import FederationContext
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.lib.timeslice import await_sliced
from pyconsul.serf.consul import EVENT_PREFIX
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    TooLargeError,
    multi_error,
)
from pyconsul.types.messages import DCSpecificRequest, Reply
from pyconsul.types.operator import EventFireRequest


def event_fire(
    server: ClusterContext, args: EventFireRequest, authz: Authorizer
) -> Reply:
    """``Internal.EventFire``: broadcast a user event to the LAN gossip pools."""
    if not authz.event_write(args.name):
        raise PermissionDeniedError
    try:
        server.cluster.broadcast_event(EVENT_PREFIX + args.name, args.payload)
    except TooLargeError as error:
        # Report a generic error, in Consul's multi-error format for one segment.
        problem = f'error broadcasting event to segment "": {error}'
        raise ConsulError(multi_error([problem])) from None
    return Reply(True)


def catalog_overview(
    server: FederationContext, args: DCSpecificRequest, authz: Authorizer
) -> Future[Reply]:
    """``Internal.CatalogOverview``: count what the token can read, by health."""

    async def count() -> Reply:
        query = replace(args, min_query_index=0)
        dump = await await_call(server, "Internal.NodeDump", query)
        return Reply(await await_sliced(health_totals(dump.value)))

    return asyncio.create_task(count())


HANDLERS = {
    "Internal.CatalogOverview": catalog_overview,
    "Internal.EventFire": event_fire,
}
