"""Find the datacenters that a keyring operation must reach, and a route to each.

Network areas connect only pairs of datacenters, so the server that receives the
operation asks its neighbours for theirs, and so on. The datacenters in between relay
each request, and check its token.
"""

from __future__ import annotations

import asyncio
from asyncio import Future

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.federation.areas import remembered_servers, stored_areas
from pyconsul.endpoints.federation.datacenters import FederationContext
from pyconsul.serf.consul import runs_consul
from pyconsul.serf.member import Status
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    is_unknown_method,
)
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.types.operator import KeyringRelayRequest, Link, Neighbor

_HOPS_MAX = 16
_LINKS = {link.value: link for link in Link}
Route = tuple[str, ...]
"""The datacenters from this one, exclusive, to the destination."""


class Federation(msgspec.Struct):
    """The datacenters that are connected to this one through any others."""

    routes: dict[str, Route] = msgspec.field(default_factory=dict[str, Route])
    """The route to one datacenter of each WAN pool other than this server's."""
    links: dict[str, Link] = msgspec.field(default_factory=dict[str, Link])
    """Every other datacenter, with the most usable link that leads to it."""
    errors: dict[str, ConsulError] = msgspec.field(
        default_factory=dict[str, ConsulError]
    )
    """The datacenters that did not respond on any route."""


async def survey(server: FederationContext, token: str) -> Federation:
    """Search the federation breadth first, so that each route is a shortest one."""
    own, found = server.options.datacenter, Federation()
    reached, covered = {own}, {own}
    level: list[tuple[Route, list[Neighbor]]] = [((), _own_neighbors(server))]
    while level:
        routes: list[Route] = []
        for route, neighbors in level:
            name = route[-1] if route else own
            if name not in covered:
                found.routes[name] = route
                covered.add(name)
            for neighbor in neighbors:
                other, link = (
                    neighbor.datacenter,
                    _LINKS.get(neighbor.link, Link.UNKNOWN),
                )
                if link in (Link.WAN, Link.CONSUL):
                    covered.add(other)
                if other != own:
                    known = found.links.get(other, link)
                    found.links[other] = min(link, known, key=list(Link).index)
                if link in (Link.WAN, Link.AREA) and other not in reached:
                    routes.append((*route, other))
        routes = list(dict.fromkeys(routes))
        results = await asyncio.gather(*(_try(server, one, token) for one in routes))
        level = []
        for route, result in zip(routes, results, strict=True):
            if route[-1] in reached:
                continue
            if isinstance(result, ConsulError):
                found.errors.setdefault(route[-1], result)
            else:
                found.errors.pop(route[-1], None)
                reached.add(route[-1])
                level.append((route, result))
    return found


async def _try(
    server: FederationContext, route: Route, token: str
) -> list[Neighbor] | ConsulError:
    try:
        return await _neighbors(server, route, token)
    except ConsulError as error:
        return error


def keyring_neighbors(
    server: FederationContext, args: KeyringRelayRequest, authz: Authorizer
) -> Future[Reply]:
    """``Internal.Neighbors``: list the neighbours of a route's destination."""
    if not authz.keyring_read():
        raise PermissionDeniedError

    async def respond() -> Reply:
        return Reply(await _neighbors(server, tuple(args.route), args.token))

    return asyncio.create_task(respond())


def next_hop(route: Route, token: str) -> KeyringRelayRequest:
    """Return the request for the first datacenter of a route."""
    if len(route) > _HOPS_MAX:
        raise ConsulError(f"it is more than {_HOPS_MAX} network areas away")
    return KeyringRelayRequest(datacenter=route[0], route=list(route[1:]), token=token)


async def _neighbors(
    server: FederationContext, route: Route, token: str
) -> list[Neighbor]:
    if not route:
        return _own_neighbors(server)
    request = next_hop(route, token)
    try:
        return (await await_call(server, "Internal.Neighbors", request)).value
    except ConsulError as error:
        if request.route or not is_unknown_method(error):
            raise
    query = EmptyRequest(datacenter=request.datacenter)
    names = (await await_call(server, "Catalog.ListDatacenters", query)).value
    return [Neighbor(datacenter=name, link=Link.UNKNOWN) for name in names]


def _own_neighbors(server: FederationContext) -> list[Neighbor]:
    cluster = server.cluster
    links: dict[str, Link] = dict.fromkeys(cluster.areas.declared, Link.UNJOINED)
    for area in stored_areas(server.state):
        peer, pool = area.peer_datacenter, cluster.areas.pools.get(area.id)
        members = () if pool is None else pool.members()
        seen = {one.status for one in members if one.tags.get("dc") == peer}
        # After a restart, only the stored addresses show that the peer had joined.
        has_joined = seen - {Status.LEFT} or remembered_servers(server.state, area.id)
        links[peer] = Link.AREA if has_joined else Link.UNJOINED
    for member in () if cluster.wan is None else cluster.wan.members():
        name = member.tags.get("dc", "")
        if name and member.status is Status.ALIVE:
            only_consul = links.get(name, Link.CONSUL) is Link.CONSUL
            is_consul = only_consul and runs_consul(member.tags)
            links[name] = Link.CONSUL if is_consul else Link.WAN
    links.pop(server.options.datacenter, None)
    return [Neighbor(datacenter=name, link=links[name]) for name in sorted(links)]
