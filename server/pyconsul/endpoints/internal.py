"""The ``Internal`` endpoints: catalog dumps for the UI, and user events."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.catalog_totals import health_totals
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.catalog import RECORD_OF_ROW, can_read_instance, scoped
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.datacenters import (
    FederationContext,
)
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.filter import compile_filter
from pyconsul.filter.schema import CHECK_SERVICE_NODE, NODE_INFO
from pyconsul.lib.timeslice import (
    LazyFilter,
    LazyValue,
    SlicedWork,
    await_sliced,
    for_each,
    resolved,
    value_or_lazy,
)
from pyconsul.serf.consul import EVENT_PREFIX
from pyconsul.state.affected_instances import affected_dump
from pyconsul.state.memdb.watch import Read
from pyconsul.state.service_neighbours import read_neighbours
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    TooLargeError,
    multi_error,
)
from pyconsul.types.internal import NodeInfo, ServiceDump
from pyconsul.types.mesh import ServiceInfo
from pyconsul.types.messages import (
    DCSpecificRequest,
    NodeSpecificRequest,
    Reply,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.operator import (
    EventFireRequest,
)

_KIND = "Service.Kind"


@scoped
def node_dump(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Internal.NodeDump``: return all nodes with their services and checks."""
    if args.only_counts and not args.filter and _reads_all(authz):
        return server.state.catalog_usage(args.scope)
    return _visible(server.state.node_dump(args.scope), args.filter, authz)


@scoped
def node_info(server: Context, args: NodeSpecificRequest, authz: Authorizer) -> Read:
    """``Internal.NodeInfo``: return one node with its services and checks.

    The result is a list, which is empty if the node is unknown or unreadable.
    """
    return _visible(server.state.node_info(args.node_key), args.filter, authz)


def _reads_all(authz: Authorizer) -> bool:
    """Return whether no row is hidden, which otherwise only a scan can tell."""
    return authz.allows_all or authz.reads_whole_catalog()


def _visible(read: Read, expression: str, authz: Authorizer) -> Read:
    def readable(info: NodeInfo) -> NodeInfo | None:
        return _filter_node_info(info, authz) if authz.node_read(info.node) else None

    selects = compile_filter(expression, NODE_INFO) if expression else None

    def work(dump: list[NodeInfo] | LazyValue[list[NodeInfo]]) -> SlicedWork[Any]:
        infos = yield from _readable(dump, readable, authz)
        return (yield from selects.select(infos)) if selects else infos

    return _with_value(read, work(read.value), authz)


def _readable[T](
    dump: list[T] | LazyValue[list[T]],
    readable: Callable[[T], T | None],
    authz: Authorizer,
) -> SlicedWork[list[T]]:
    items = yield from resolved(dump)
    if authz.allows_all:
        return items
    found: list[T | None] = []
    yield from for_each(items, lambda item: found.append(readable(item)))
    return [item for item in found if item is not None]


def _with_value(read: Read, work: SlicedWork[Any], authz: Authorizer) -> Read:
    if isinstance(read.value, LazyValue) and not authz.allows_all:
        read.value = _FilteredDump(work, authz)
        read.filtered = True  # The server corrects this when the filter has run.
    else:
        read.value = value_or_lazy(work)
    return read


class _FilteredDump(LazyFilter[Any]):
    """A large dump, whose ACL filter runs after the reply's metadata is built."""

    def __init__(self, work: SlicedWork[Any], authz: Authorizer) -> None:
        self.removed_any = authz.read_denied
        super(LazyFilter, self).__init__(self._run(work, authz))

    def _run(self, work: SlicedWork[Any], authz: Authorizer) -> SlicedWork[Any]:
        while True:
            authz.read_denied = False  # Other requests use it between the steps.
            try:
                next(work)
            except StopIteration as end:
                return end.value
            finally:
                self.removed_any |= authz.read_denied
            yield


def _filter_node_info(info: NodeInfo, authz: Authorizer) -> NodeInfo:
    return replace(
        info,
        services=[s for s in info.services if authz.service_read(s.service)],
        checks=[
            check
            for check in info.checks
            if not check.service_name or authz.service_read(check.service_name)
        ],
    )


@scoped
def service_dump(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Internal.ServiceDump``: return all service instances.

    The reply also lists the services that are linked to each gateway. With
    ``only_affected``, it has what ``state/affected_instances.py`` selects instead, and
    with ``only_around``, what ``state/service_neighbours.py`` selects.
    """
    if args.only_affected and not args.filter:
        return _affected(server, args, authz)
    selects = compile_filter(args.filter, CHECK_SERVICE_NODE) if args.filter else None
    kinds = None
    if selects and selects.excludes(_KIND, "") and _reads_all(authz):
        # Each mesh gateway watches the instances of its own kind.
        stored = server.state.catalog(args.scope).lookup.kind_counts
        kinds = [kind for kind in stored if not selects.excludes(_KIND, kind)]
    gateways: list[GatewayService] = []
    if args.only_around:
        catalog = server.state.catalog(args.scope)
        read = read_neighbours(catalog, args.only_around, authz)
    else:
        read = server.state.service_dump(args.scope, kinds)
        gateways = read.depend_on(server.state.all_gateway_services(args.scope))
    if not authz.allows_all:
        gateways = [
            link
            for link in gateways
            if authz.service_read(link.service) and authz.service_read(link.gateway)
        ]

    def readable(row: Row) -> Row | None:
        return row if can_read_instance(authz, row.record) else None

    def work(dump: list[Row] | LazyValue[list[Row]]) -> SlicedWork[ServiceDump]:
        rows = yield from _readable(dump, readable, authz)
        if selects:
            rows = yield from selects.select(rows, RECORD_OF_ROW)
        return ServiceDump(rows, gateways)

    return _with_value(read, work(read.value), authz)


def _affected(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    catalog = server.state.catalog(args.scope)
    failing: list[Row] = server.state.checks_not_passing(None, args.scope).value
    dump = value_or_lazy(affected_dump(catalog, failing, authz))
    return catalog.table_read(dump, "nodes", "services", "checks")


def gateway_service_dump(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Internal.GatewayServiceDump``: return the instances of a gateway's services.

    If a service that is linked to the gateway has no instances, the result has one
    entry for it. That entry describes only the link between the gateway and the
    service.
    """
    if not args.service_name:
        raise ConsulError("Must provide gateway name")
    if not (authz.allows_all or authz.service_read(args.service_name)):
        raise PermissionDeniedError
    read = server.state.gateway_services(args.service_name)
    linked: list[GatewayService] = read.value
    services: list[ServiceInfo] = []
    for link in linked:
        if not (authz.allows_all or authz.service_read(link.service)):
            continue
        key = service_key(link.service)
        instances = read.depend_on(server.state.check_service_nodes(key))
        services += [
            ServiceInfo(
                node=row.record.node,
                service=row.record.service,
                checks=row.record.checks,
                gateway_service=link,
            )
            for row in instances
            if authz.allows_all or can_read_instance(authz, row.record)
        ] or [ServiceInfo(gateway_service=link)]
    read.value = services
    return read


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
    "Internal.GatewayServiceDump": gateway_service_dump,
    "Internal.NodeDump": node_dump,
    "Internal.NodeInfo": node_info,
    "Internal.ServiceDump": service_dump,
}
