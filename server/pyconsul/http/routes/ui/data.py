"""Handlers for ``/v1/internal/ui/``: catalog summaries for web UIs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from pyconsul.acl.permissions import (
    BY_INSTANCE,
)
from pyconsul.http.bodies.encoding import (
    encode,
    sorted_map,
    stored_check_dict,
    stored_service_dict,
)
from pyconsul.http.bodies.json_stream import JsonStream, array_stream
from pyconsul.http.reads import (
    read,
    read_options,
    required_argument,
    sliced_stream_builder,
    stream_builder,
)
from pyconsul.http.routes.ui.overview import catalog_overview
from pyconsul.http.routing import HandlerResult, Request, Response, Routes
from pyconsul.lib.timeslice import SlicedWork, for_each, run_to_end
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.internal import NodeInfo, ServiceDump
from pyconsul.types.messages import DCSpecificRequest, NodeSpecificRequest, Reply, Row
from pyconsul.types.records import (
    FAILED_STATUSES,
    CheckServiceNode,
    HealthCheck,
    NodeService,
)

_SOURCE = "external-source"
_COUNTS = {
    "passing": "ChecksPassing",
    "warning": "ChecksWarning",
    **dict.fromkeys(FAILED_STATUSES, "ChecksCritical"),
}


def add_routes(routes: Routes) -> None:
    """Add the ``internal/ui`` routes."""
    routes.add("internal/ui/nodes", GET=nodes, acl=BY_INSTANCE)
    """
    GET /v1/internal/ui/nodes
    Lists the nodes with their services and checks.
    Shared: blocking, consistency, dc, peer
    Filter: NODE_INFO
    Example: /v1/internal/ui/nodes
    """
    routes.add("internal/ui/node/", GET=node, acl=BY_INSTANCE)
    """
    GET /v1/internal/ui/node/{node}
    Returns a node with its services and checks, or status 404.
    Shared: blocking, consistency, dc, peer
    Example: /v1/internal/ui/node/db-node
    """
    routes.add("internal/ui/services", GET=services, acl=BY_INSTANCE)
    """
    GET /v1/internal/ui/services
    Summarizes the instances and health of each service.
    Shared: blocking, consistency, dc, peer
    Filter: CHECK_SERVICE_NODE
    Example: /v1/internal/ui/services
    """
    routes.add("internal/ui/catalog-overview", GET=catalog_overview, acl=BY_INSTANCE)
    """
    GET /v1/internal/ui/catalog-overview
    Counts the nodes, service instances and checks by health.
    Shared: blocking, consistency, dc
    Example: /v1/internal/ui/catalog-overview
    """


_Part = tuple[bytes, Any, bytes]
"""A fragment of a JSON response: ``(prefix bytes, record or None, suffix bytes)``. The
response is the encoded fragments joined by commas.
"""


def _parts(info: NodeInfo) -> list[_Part]:
    """Return the JSON fragments that describe a node with its services and checks.

    The caller encodes a few fragments at a time, because a node can have many services.
    """
    fields = {
        "ID": info.id,
        "Node": info.node,
        "Address": info.address,
        "TaggedAddresses": sorted_map(info.tagged_addresses),
        "Meta": sorted_map(info.meta),
    }
    parts: list[_Part] = [(encode(fields)[:-1], None, b"")]
    parts += _members(b'"Services":[', info.services, b"]")
    parts += _members(b'"Checks":[', info.checks, b"]}")
    return parts


def _members(opening: bytes, records: Sequence[Any], closing: bytes) -> list[_Part]:
    if not records:
        return [(opening, None, closing)]
    parts: list[_Part] = [(b"", record, b"") for record in records]
    parts[0] = (opening, records[0], b"")
    parts[-1] = (parts[-1][0], records[-1], closing)
    return parts


def _write(parts: Sequence[_Part]) -> bytes:
    return b",".join([b"%b%b%b" % (a, _record(part), b) for a, part, b in parts])


def _record(record: NodeService | HealthCheck | None) -> bytes:
    if record is None:
        return b""
    if isinstance(record, NodeService):
        return encode(stored_service_dict(record))
    return encode(stored_check_dict(record))


def _node_stream(infos: list[NodeInfo]) -> SlicedWork[JsonStream[_Part]]:
    parts: list[_Part] = []
    yield from for_each(infos, lambda info: parts.extend(_parts(info)))
    return JsonStream(parts, _write)


_nodes = sliced_stream_builder(_node_stream)
_one_node = stream_builder(lambda infos: JsonStream(_parts(infos[0]), _write, b"", b""))


def nodes(request: Request) -> HandlerResult:
    """Return every node with its services and checks."""
    args = DCSpecificRequest(**read_options(request, filtered=True, peered=True))
    return read(request, "Internal.NodeDump", args, _nodes)


def node(request: Request) -> HandlerResult:
    """Return a node with its services and checks, or a 404 if it is unknown."""

    def respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
        if not reply.value:
            return Response(404, headers=headers)
        return _one_node(request, reply, headers)

    args = NodeSpecificRequest(
        node=required_argument(request, "Missing node name"),
        **read_options(request, peered=True),
    )
    return read(request, "Internal.NodeInfo", args, respond)


def services(request: Request) -> HandlerResult:
    """Return a summary of each service, sorted by service name."""
    args = DCSpecificRequest(**read_options(request, filtered=True, peered=True))
    return read(request, "Internal.ServiceDump", args, _services)


def summaries(rows: Iterable[Row]) -> list[dict[str, Any]]:
    """Return one ``ServiceSummary`` per service for the ``CheckServiceNode`` rows.

    This runs ``summarise`` to completion without yielding to the event loop.
    """
    return run_to_end(summarise(rows))


def summarise(
    rows: Iterable[Row], gateways: Iterable[GatewayService] = ()
) -> SlicedWork[list[dict[str, Any]]]:
    """Summarize ``CheckServiceNode`` rows as ``ServiceSummary`` objects, sorted by
    name.

    A node check is counted once per service, regardless of the number of instances. A
    sidecar's checks are also counted for the service that it proxies, because that
    service is unreachable without the sidecar. ``gateways`` links gateways to the
    services behind them.
    """
    by_name: dict[str, dict[str, Any]] = {}
    counted: set[tuple[str, str]] = set()
    proxies: dict[str, list[HealthCheck]] = {}
    for row in rows:
        yield
        instance: CheckServiceNode = row.record
        service = instance.service
        summary = by_name.get(service.service)
        if summary is None:
            summary = by_name[service.service] = _summary(instance)
        if service.kind == "connect-proxy":
            own = [check for check in instance.checks if check.service_id]
            proxies.setdefault(service.proxy_destination, []).extend(own)
        _add_distinct(summary, "Tags", service.tags or ())
        sources = (
            (service.meta or {}).get(_SOURCE),
            (instance.node.meta or {}).get(_SOURCE),
        )
        _add_distinct(
            summary, "ExternalSources", [source for source in sources if source]
        )
        summary["InstanceCount"] += 1
        key = (service.service, instance.node.node)
        new_node = key not in counted
        if new_node:
            counted.add(key)
            summary["Nodes"].append(instance.node.node)
        _count(
            summary,
            [check for check in instance.checks if check.service_id or new_node],
        )
    for linked in gateways:
        if linked.service in by_name:
            by_name[linked.service]["ConnectedWithGateway"] = True
        if linked.gateway in by_name:
            config = by_name[linked.gateway]["GatewayConfig"]
            count = config.get("AssociatedServiceCount", 0)
            config["AssociatedServiceCount"] = count + 1
    for name, summary in by_name.items():
        yield
        summary["ConnectedWithProxy"] = name in proxies
        _count(summary, proxies.get(name, ()))
        summary["Nodes"].sort()
        if summary["Tags"]:
            summary["Tags"] = sorted(summary["Tags"])
        if summary["ExternalSources"]:
            summary["ExternalSources"] = list(summary["ExternalSources"])
    return [by_name[name] for name in sorted(by_name)]


def _summary(instance: CheckServiceNode) -> dict[str, Any]:
    service = instance.service
    fields: dict[str, Any] = {"Kind": service.kind} if service.kind else {}
    fields |= no_instances(service.service, instance.node.datacenter)
    fields["TransparentProxy"] = service.proxy_config.is_transparent
    if service.peer_name:
        fields["PeerName"] = service.peer_name
    return fields


def no_instances(name: str, datacenter: str) -> dict[str, Any]:
    """Return the ``ServiceSummary`` object for a service that has no instances."""
    return {
        "Name": name,
        "Datacenter": datacenter,
        "Tags": None,
        "Nodes": [],
        "ExternalSources": None,
        "InstanceCount": 0,
        "ChecksPassing": 0,
        "ChecksWarning": 0,
        "ChecksCritical": 0,
        "GatewayConfig": {},
        "TransparentProxy": False,
        "ConnectedWithProxy": False,
        "ConnectedWithGateway": False,
    }


def _count(summary: dict[str, Any], checks: Iterable[HealthCheck]) -> None:
    for check in checks:
        count = _COUNTS.get(check.status)
        if count:
            summary[count] += 1


def _add_distinct(summary: dict[str, Any], name: str, values: Sequence[str]) -> None:
    """Add ``values`` to ``summary[name]``, which is a dict used as an ordered set."""
    if values:
        if summary[name] is None:
            summary[name] = {}
        summary[name].update(dict.fromkeys(values))


def _summary_stream(dump: ServiceDump) -> SlicedWork[JsonStream[dict[str, Any]]]:
    service_rows = yield from summarise(dump.rows, dump.gateways)
    return array_stream(service_rows, dict)


_services = sliced_stream_builder(_summary_stream)
