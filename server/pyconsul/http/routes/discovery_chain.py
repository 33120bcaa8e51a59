"""Handler for ``/v1/discovery-chain``: the compiled routing of a service."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from pyconsul.acl.permissions import (
    SERVICE_READ,
)
from pyconsul.http.bodies.decoding import DecodeError, parse_json
from pyconsul.http.reads import read, read_options, required_argument, value_builder
from pyconsul.http.routes.config_entries import read_fields, shown_fields
from pyconsul.http.routing import HandlerResult, Request, Routes
from pyconsul.mesh.chain_records import (
    CompiledDiscoveryChain,
    DiscoveryChain,
    DiscoveryChainRequest,
)
from pyconsul.types.errors import BadRequestError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.messages import Reply
from pyconsul.types.proxy_config import MeshGatewayConfig
from pyconsul.types.wire_fields import Field, wire_fields

_MODES = ("", "none", "local", "remote")
_NAMED_MAX = 50
"""Maximum number of config entries listed in the ``X-Consul-Config-Entries`` header.
Clients limit the size of headers.
"""
_EMPTY_EXTENSION: dict[str, Any] = {
    "Name": "",
    "Required": False,
    "Arguments": None,
    "ConsulVersion": "",
    "EnvoyVersion": "",
}
_OVERRIDES = (
    Field("OverrideMeshGateway", (Field("Mode", "str"),)),
    Field("OverrideProtocol", "str"),
    Field("OverrideConnectTimeout", "duration"),
)


def add_routes(routes: Routes) -> None:
    """Add the discovery chain route."""
    routes.add("discovery-chain/", GET=chain, POST=chain, acl=SERVICE_READ)
    """
    GET /v1/discovery-chain/{service}
    Returns a service's compiled [discovery
    chain](how-to/mesh/traffic-management.md#inspect-the-discovery-chain).
    ?compile-dc: The datacenter of the calling service, for which the chain is compiled.
    Shared: blocking, consistency, dc, cached
    Example: /v1/discovery-chain/orders

    POST /v1/discovery-chain/{service}
    Returns a discovery chain that is compiled with the overrides in the body:
    `OverrideProtocol`, `OverrideConnectTimeout` and `OverrideMeshGateway.Mode`.
    ?compile-dc: The datacenter of the calling service, for which the chain is compiled.
    Shared: blocking, consistency, dc, cached
    Example: /v1/discovery-chain/orders {"OverrideConnectTimeout": "2s"}
    """


def chain_dict(chain: CompiledDiscoveryChain) -> dict[str, Any]:
    """Return the API representation of a compiled discovery chain."""
    plain = to_plain(chain) | {"Partition": "default"}
    fields = shown_fields(wire_fields(CompiledDiscoveryChain), plain)
    for target in fields.get("Targets", {}).values():
        target.setdefault("TransparentProxy", {})
    if extensions := fields.get("EnvoyExtensions"):
        fields["EnvoyExtensions"] = [_EMPTY_EXTENSION | item for item in extensions]
    fields.setdefault("AutoVirtualIPs", None)
    fields.setdefault("ManualVirtualIPs", [] if chain.auto_virtual_ips else None)
    return fields


_as_json = value_builder(
    lambda result: {"Chain": chain_dict(result.chain or CompiledDiscoveryChain())}
)


def _entries_header(entries: Iterable[str]) -> str:
    names = [quote(entry) for entry in entries]
    more = [f"+{len(names) - _NAMED_MAX}"] if len(names) > _NAMED_MAX else []
    return ", ".join(names[:_NAMED_MAX] + more)


def _respond(request: Request, reply: Reply, headers: bytes) -> HandlerResult:
    """Return a compiled discovery chain as a JSON response.

    The ``X-Consul-Config-Entries`` header lists the config entries from which the chain
    was compiled.
    """
    result: DiscoveryChain = reply.value
    if result.entries:
        headers += (
            f"X-Consul-Config-Entries: {_entries_header(result.entries)}\r\n".encode()
        )
    return _as_json(request, reply, headers)


def chain(request: Request) -> HandlerResult:
    """Return a service's compiled discovery chain.

    A POST body can override the mesh gateway mode, protocol and connect timeout.
    """
    options = read_options(request)
    name = required_argument(request, "Missing chain name")
    given = _overrides(request) if request.method == "POST" else {}
    mode = given.get("OverrideMeshGateway", {}).get("Mode", "")
    if mode not in _MODES:
        raise BadRequestError("Invalid OverrideMeshGateway.Mode parameter")
    args = DiscoveryChainRequest(
        name=name,
        evaluate_in_datacenter=request.query.get("compile-dc") or "",
        evaluate_in_partition="default",
        override_mesh_gateway=MeshGatewayConfig(mode=mode),
        override_protocol=given.get("OverrideProtocol", ""),
        override_connect_timeout=max(given.get("OverrideConnectTimeout", 0), 0),
        **options,
    )
    return read(request, "DiscoveryChain.Get", args, _respond, cacheable=True)


def _overrides(request: Request) -> dict[str, Any]:
    try:
        return read_fields(_OVERRIDES, parse_json(request.body), "", [], 0)
    except DecodeError as error:
        raise BadRequestError(f"Request decoding failed: {error}") from None
