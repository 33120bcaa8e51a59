"""Handler for ``/v1/operator/usage``: counts of nodes, services and instances.

The counts are computed from ``Internal.NodeDump``, so the endpoint also works with
Consul servers that have no usage RPC.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Any

from pyconsul.calls.watch import await_call
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import read, read_options, token_of
from pyconsul.http.routing import HandlerResult, Request, Response
from pyconsul.types.internal import NodeInfo
from pyconsul.types.messages import DCSpecificRequest, EmptyRequest, Reply

NATIVE = "connect-native"
MESH_KINDS = (
    "api-gateway",
    "connect-proxy",
    "ingress-gateway",
    "mesh-gateway",
    "terminating-gateway",
)
_SERVERS = "consul"


def usage(request: Request) -> HandlerResult:
    """Return the usage counts of one datacenter, or of all with ``?global``."""
    options = read_options(request)
    if "global" not in request.query:
        name = options.get("datacenter") or request.app.options.datacenter
        args = DCSpecificRequest(**options)
        return read(request, "Internal.NodeDump", args, partial(_view, name))
    return asyncio.get_running_loop().create_task(_global_usage(request, options))


def _view(name: str, request: Request, reply: Reply, headers: bytes) -> Response:
    mode = "stale" if "stale" in request.query else "leader"
    return json_response(
        request, _body({name: counts(reply.value)}, reply, mode), headers
    )


async def _global_usage(request: Request, options: dict[str, Any]) -> Response:
    caller = request.app.caller
    options.pop("min_query_index", None)

    list_args = EmptyRequest(token=token_of(request))
    listed = await await_call(caller, "Catalog.ListDatacenters", list_args)
    names: list[str] = listed.value
    replies: list[Reply] = []
    for name in names:
        options["datacenter"] = name
        args = DCSpecificRequest(**options)
        replies.append(await await_call(caller, "Internal.NodeDump", args))
    found = {
        name: counts(reply.value) for name, reply in zip(names, replies, strict=True)
    }
    mode = "stale" if "stale" in request.query else "leader"
    return json_response(request, _body(found, replies[0], mode))


def _body(found: dict[str, dict[str, Any]], reply: Reply, mode: str) -> dict[str, Any]:
    return {
        "Usage": found,
        "Index": reply.index or 1,
        "LastContact": reply.last_contact_ms,
        "KnownLeader": reply.known_leader,
        "ConsistencyLevel": mode,
        "NotModified": False,
        "Backend": 0,
        "ResultsFilteredByACLs": False,
    }


def counts(nodes: Iterable[NodeInfo]) -> dict[str, Any]:
    """Count the nodes, services and instances of one datacenter.

    Billable instances exclude gateways, proxies and the ``consul`` service.
    """
    node_count = instances = billable = 0
    names: set[str] = set()
    mesh = dict.fromkeys((*MESH_KINDS, NATIVE), 0)
    for node in nodes:
        node_count += 1
        for service in node.services:
            instances += 1
            names.add(service.service)
            if service.kind in mesh:
                mesh[service.kind] += 1
            elif service.service != _SERVERS:
                billable += 1
            if (service.connect or {}).get("Native"):
                mesh[NATIVE] += 1
    return {
        "Nodes": node_count,
        "Services": len(names),
        "ServiceInstances": instances,
        "ConnectServiceInstances": dict(sorted(mesh.items())),
        "BillableServiceInstances": billable,
    }
