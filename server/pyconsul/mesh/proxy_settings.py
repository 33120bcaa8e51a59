"""Merging of central configuration from config entries into a proxy registration.

The central configuration is the reply of ``ConfigEntry.ResolveServiceConfig``. The
proxy's own settings take precedence. ``Config`` maps are merged by top-level key only.
The merge works on the stored dict, so that it keeps unknown fields.
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.intentions import WILDCARD
from pyconsul.types.mesh import (
    PeeredName,
    ServiceConfig,
    ServiceConfigRequest,
    ServiceID,
    ServiceName,
)
from pyconsul.types.proxy_config import (
    PROXY,
    TRANSPARENT,
    reduce_block,
)
from pyconsul.types.records import NodeService
from pyconsul.types.service_validation import GATEWAY_KINDS
from pyconsul.types.wire_fields import Plain, is_zero

_Settings = dict[tuple[str, str], Plain]
"""The central settings of each upstream, by its name and its lowercase peer name."""
_GATEWAY = "mesh_gateway"
"""The key of the mesh gateway mode in an upstream's central settings.

It is the only setting that does not belong in the upstream's ``Config`` map.
"""


def service_config_request(service: NodeService) -> ServiceConfigRequest | None:
    """Return the request that fetches the central config of a proxy or gateway.

    Returns ``None`` for any other kind of service.
    """
    if service.kind in GATEWAY_KINDS:
        return ServiceConfigRequest(name=service.service)
    if service.kind != "connect-proxy":
        return None
    proxy = service.proxy_config
    upstreams = [upstream for upstream in proxy.upstreams or () if upstream.is_service]
    return ServiceConfigRequest(
        name=proxy.destination_service_name,
        mesh_gateway=proxy.mesh_gateway,
        mode=proxy.mode,
        upstream_service_names=[
            PeeredName(
                service_name=ServiceName(name=upstream.destination_name),
                peer=upstream.destination_peer,
            )
            for upstream in upstreams
        ],
        # Older servers read only this field.
        upstream_ids=[
            ServiceID(
                id=WILDCARD if upstream.destination_peer else upstream.destination_name
            )
            for upstream in upstreams
        ],
    )


def configured(service: NodeService, config: ServiceConfig) -> NodeService:
    """Return a proxy service with the central configuration merged in."""
    proxy: Plain = dict(service.proxy or {})
    proxy["Config"] = {**(config.proxy_config or {}), **(proxy.get("Config") or {})}
    proxy["Mode"] = proxy.get("Mode") or config.mode
    proxy["MutualTLSMode"] = proxy.get("MutualTLSMode") or config.mutual_tls_mode
    if config.access_logs is not None and is_zero(proxy.get("AccessLogs")):
        proxy["AccessLogs"] = to_plain(config.access_logs)
    if config.envoy_extensions:
        proxy["EnvoyExtensions"] = config.envoy_extensions
    for name, central in (
        ("MeshGateway", config.mesh_gateway),
        ("Expose", config.expose),
        ("TransparentProxy", config.transparent_proxy),
    ):
        own: Plain = proxy.get(name) or {}
        proxy[name] = {**to_plain(central), **own}
    settings = {
        (item.upstream.id, ""): item.config or {}
        for item in config.upstream_id_configs or ()
    }
    for item in config.peered_configs or ():
        name, peer = item.upstream.service_name.name, item.upstream.peer
        settings[name, peer.lower()] = item.config or {}
    upstreams = [_upstream(own, settings) for own in proxy.get("Upstreams") or ()]
    if proxy["Mode"] == TRANSPARENT:
        upstreams += _implied(upstreams, settings)
    proxy["Upstreams"] = upstreams
    proxy = reduce_block(PROXY, proxy, "Proxy")
    for upstream in proxy.get("Upstreams") or ():
        upstream.setdefault("MeshGateway", {})  # as in local service definitions
    return replace(service, proxy=proxy)


def _is_service(upstream: Plain) -> bool:
    return (upstream.get("DestinationType") or "service") == "service"


def _key(upstream: Plain) -> tuple[str, str]:
    return upstream["DestinationName"], (upstream.get("DestinationPeer") or "").lower()


def _upstream(upstream: Plain, settings: _Settings) -> Plain:
    key = _key(upstream)
    if upstream.get("DestinationPeer") and key not in settings:
        key = WILDCARD, ""  # An older server has only the defaults for such a service.
    central = settings.get(key) if _is_service(upstream) else {}
    return _with_settings(upstream, central or {})


def _with_settings(upstream: Plain, central: Plain) -> Plain:
    settings = {name: value for name, value in central.items() if name != _GATEWAY}
    own: Plain = upstream.get("Config") or {}
    # Only for this key does any spelling override the central one in Consul (observed).
    if "protocol" in map(str.lower, own):
        settings.pop("protocol", None)
    return {
        **upstream,
        "Config": settings | own,
        "MeshGateway": upstream.get("MeshGateway") or central.get(_GATEWAY),
    }


def _implied(upstreams: list[Plain], settings: _Settings) -> list[Plain]:
    """Return the upstreams that are defined only in config entries.

    The services in ``upstreams``, which the proxy's registration lists, are skipped.
    Only transparent proxies get the returned upstreams.
    """
    named = {_key(own) for own in upstreams if _is_service(own)}
    return [
        _with_settings(
            {
                "DestinationType": "service",
                "DestinationName": name,
                "DestinationPeer": peer,
                "CentrallyConfigured": True,
            },
            central,
        )
        for (name, peer), central in settings.items()
        if (name, peer) not in named
    ]
