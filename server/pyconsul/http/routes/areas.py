"""Handlers for ``/v1/operator/area``: network areas."""

from __future__ import annotations

from typing import Any

from pyconsul.acl.permissions import (
    OPERATOR_READ,
    OPERATOR_WRITE,
)
from pyconsul.http.bodies.decoding import (
    BOOL,
    STRING,
    Shape,
    decode,
    decode_as,
    decode_list,
    list_of,
)
from pyconsul.http.reads import (
    call,
    read,
    read_options,
    value_builder,
    write_options,
)
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.types.areas import (
    Area,
    AreaJoinRequest,
    AreaQuery,
    AreaRequest,
)
from pyconsul.types.errors import BadRequestError, NotFoundError

_AREA = Shape({"PeerDatacenter": STRING, "RetryJoin": list_of(STRING), "UseTLS": BOOL})


def add_routes(routes: Routes) -> None:
    """Add the network area routes."""
    routes.add(
        "operator/area",
        GET=list_areas,
        POST=create,
        acl=OPERATOR_READ,
        write_acl=OPERATOR_WRITE,
    )
    """
    GET /v1/operator/area
    Lists the [network areas](how-to/operate/network-areas.md).
    Shared: blocking, consistency, dc
    Example: /v1/operator/area

    POST /v1/operator/area
    Creates a network area and returns its `ID`. Without `UseTLS`, the area uses TLS if
    the server has `verify_incoming` for RPC.
    Shared: dc
    Body: _AREA
    Example: /v1/operator/area {"PeerDatacenter": "dc2"}
    """
    routes.add(
        "operator/area/",
        GET=of_area,
        PUT=change,
        DELETE=delete,
        acl=OPERATOR_READ,
        write_acl=OPERATOR_WRITE,
    )
    """
    GET /v1/operator/area/{id}
    Returns a network area in an array.
    Shared: blocking, consistency, dc
    Example: /v1/operator/area/$AREA_ID

    PUT /v1/operator/area/{id}
    Changes `UseTLS`, the only field of an area that can be updated.
    Shared: dc
    Example: /v1/operator/area/$AREA_ID {"UseTLS": true}

    DELETE /v1/operator/area/{id}
    Leaves a network area and deletes it. An area that is declared in the server's
    configuration cannot be deleted.
    Shared: dc
    Example: /v1/operator/area/$AREA_ID

    GET /v1/operator/area/{id}/members
    Lists the servers in a network area.
    Shared: consistency, dc
    Example: /v1/operator/area/$AREA_ID/members

    PUT /v1/operator/area/{id}/join
    Joins servers of the peer datacenter. The body is an array of addresses, and the
    response has `Joined` and `Error` for each.
    Shared: dc
    Example: /v1/operator/area/$AREA_ID/join ["$PEER_ADDRESS"]
    """


def list_areas(request: Request) -> HandlerResult:
    """List all network areas, or only the area whose ID is in the path."""
    args = AreaQuery(id=request.argument, **read_options(request))
    return read(request, "Area.List", args, value_builder(_area_dicts))


def _area_dicts(areas: list[Area]) -> list[dict[str, Any]]:
    return [
        {
            "ID": area.id,
            "PeerDatacenter": area.peer_datacenter,
            "RetryJoin": area.retry_join,
            "UseTLS": area.use_tls,
        }
        for area in areas
    ]


def create(request: Request) -> HandlerResult:
    """Create a network area."""
    area = decode_as(request.body, _AREA, Area)
    default_tls = "UseTLS" not in decode(request.body, _AREA)
    return _apply(request, "create", area, default_tls=default_tls)


def change(request: Request) -> HandlerResult:
    """Update a network area, or join servers to it if the path ends in ``/join``."""
    area_id, _, action = request.argument.partition("/")
    if action == "join":
        return _join(request, area_id)
    if action:
        raise NotFoundError("")
    fields = decode(request.body, _AREA)
    if "UseTLS" not in fields:
        raise BadRequestError(
            "Invalid area: UseTLS must be set; it is the only field that can be updated"
        )
    return _apply(request, "update", Area(id=area_id, use_tls=fields["UseTLS"]))


def delete(request: Request) -> HandlerResult:
    """Delete a network area."""
    return _apply(request, "delete", Area(id=request.argument))


def _apply(
    request: Request, op: str, area: Area, *, default_tls: bool = False
) -> HandlerResult:
    args = AreaRequest(
        op=op, area=area, default_tls=default_tls, **write_options(request)
    )
    return call(request, "Area.Apply", args, lambda area_id: {"ID": area_id})


def _join(request: Request, area_id: str) -> HandlerResult:
    addresses = decode_list(request.body, STRING)
    args = AreaJoinRequest(id=area_id, addresses=addresses, **write_options(request))
    return call(request, "Area.Join", args)


def of_area(request: Request) -> HandlerResult:
    """Return a network area, or its members if the path ends in ``/members``."""
    area_id, _, what = request.argument.partition("/")
    if not what:
        return list_areas(request)
    if what != "members":
        raise NotFoundError("")
    args = AreaQuery(id=area_id, **read_options(request))
    return call(request, "Area.Members", args)
