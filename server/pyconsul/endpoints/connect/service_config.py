"""``ConfigEntry.ResolveServiceConfig``: merge the central config of a service's proxy.

Agents call this for each local proxy and then apply the proxy's own registration on
top. More specific settings win: a service's ``service-defaults`` overrides
``proxy-defaults``. An upstream's settings apply in this order, with later ones winning:

1. The protocol from ``proxy-defaults``.
2. The protocol from the upstream's own ``service-defaults``.
3. The upstream defaults in the service's ``service-defaults``.
4. The proxy's mesh gateway mode.
5. The service's override for that upstream.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.gomsgpack import from_plain, to_plain
from pyconsul.types.mesh import (
    AccessLogsConfig,
    ExposeConfig,
    MeshGatewayConfig,
    OpaqueUpstreamConfig,
    ServiceConfig,
    ServiceConfigRequest,
    ServiceID,
    TransparentProxyConfig,
)

Plain = dict[str, Any]
WILDCARD = "*"
_PROXIES = "global"
_TRANSPARENT = "transparent"

# Maps each upstream config field to the key that proxies read.
_SETTINGS = {
    "EnvoyListenerJSON": "envoy_listener_json",
    "EnvoyClusterJSON": "envoy_cluster_json",
    "Protocol": "protocol",
    "ConnectTimeoutMs": "connect_timeout_ms",
    "Limits": "limits",
    "PassiveHealthCheck": "passive_health_check",
    "BalanceOutboundConnections": "balance_outbound_connections",
}
# Maps each field of service-defaults to its key in the proxy's Config.
_PROXY_SETTINGS = {
    "Protocol": "protocol",
    "MaxInboundConnections": "max_inbound_connections",
    "LocalConnectTimeoutMs": "local_connect_timeout_ms",
    "LocalRequestTimeoutMs": "local_request_timeout_ms",
    "BalanceInboundConnections": "balance_inbound_connections",
}


def resolve(server: Context, args: ServiceConfigRequest, authz: Authorizer) -> Read:
    """``ConfigEntry.ResolveServiceConfig``: return a proxy's merged central config."""
    if not (authz.allows_all or authz.service_read(args.name)):
        raise PermissionDeniedError
    service = _fields(server.state.config_entry("service-defaults", args.name))
    proxies = _fields(server.state.config_entry("proxy-defaults", _PROXIES))
    config = _proxy_config(proxies)
    upstreams = _Upstreams(server.state, service, config.get("protocol"), args)
    for field, key in _PROXY_SETTINGS.items():
        if service.get(field):
            config[key] = service[field]
    logs = from_plain(proxies.get("AccessLogs") or {}, AccessLogsConfig)
    mode = service.get("Mode") or proxies.get("Mode") or ""
    found = upstreams.resolved(_TRANSPARENT in (args.mode, mode))
    by_name = bool(args.upstreams) and not args.upstream_ids
    result = ServiceConfig(
        proxy_config=config or None,
        upstream_configs=dict(found) if by_name and found else None,
        upstream_id_configs=None
        if by_name or not found
        else [
            OpaqueUpstreamConfig(upstream=ServiceID(id=name), config=settings)
            for name, settings in found.items()
        ],
        mesh_gateway=_mesh_gateway(service) or _mesh_gateway(proxies) or _NO_GATEWAY,
        expose=_expose(proxies, service),
        transparent_proxy=_transparent(proxies, service),
        mode=mode,
        mutual_tls_mode=service.get("MutualTLSMode")
        or proxies.get("MutualTLSMode", ""),
        access_logs=logs if logs.enabled else None,
    )
    return server.state.config_read(result, {args.name, _PROXIES, *upstreams.names})


def _fields(read: Read) -> Plain:
    return {} if read.value is None else read.value.record.fields


def _proxy_config(proxies: Plain) -> Plain:
    return dict(proxies.get("Config") or {})


_NO_GATEWAY = MeshGatewayConfig()


def _mesh_gateway(fields: Plain) -> MeshGatewayConfig | None:
    block: Plain = fields.get("MeshGateway") or {}
    mode = block.get("Mode")
    return MeshGatewayConfig(mode=mode) if mode else None


def _expose(proxies: Plain, service: Plain) -> ExposeConfig:
    global_config = from_plain(proxies.get("Expose") or {}, ExposeConfig)
    own_config = from_plain(service.get("Expose") or {}, ExposeConfig)
    return ExposeConfig(
        checks=own_config.checks or global_config.checks,
        paths=own_config.paths or global_config.paths or None,
    )


def _transparent(proxies: Plain, service: Plain) -> TransparentProxyConfig:
    global_config = from_plain(
        proxies.get("TransparentProxy") or {}, TransparentProxyConfig
    )
    own_config = from_plain(
        service.get("TransparentProxy") or {}, TransparentProxyConfig
    )
    return TransparentProxyConfig(
        outbound_listener_port=own_config.outbound_listener_port
        or global_config.outbound_listener_port,
        dialed_directly=own_config.dialed_directly or global_config.dialed_directly,
    )


class _Upstreams:
    """Merges the config entry settings that apply to each upstream of a service."""

    def __init__(
        self,
        state: StateStore,
        service: Plain,
        protocol: Any,
        args: ServiceConfigRequest,
    ) -> None:
        settings: Plain = service.get("UpstreamConfig") or {}
        self._state = state
        self._protocol = protocol
        self._args = args
        self._defaults: Plain = settings.get("Defaults") or {}
        self._overrides: dict[str, Plain] = {
            override["Name"]: override
            for override in settings.get("Overrides") or ()
            if not override.get("Peer")  # It is not about the local service.
        }

    @property
    def names(self) -> set[str]:
        """The names of the upstreams whose settings must be resolved.

        An upstream is included if the proxy requested it, or if the service's
        ``service-defaults`` entry has an override for it.
        """
        return {*self._requested(), *self._overrides}

    def resolved(self, transparent: bool) -> dict[str, Plain]:
        """Return a map from each upstream's name to its merged config entry settings.

        The map is sorted by name and omits upstreams without settings. It covers the
        upstreams that the proxy requested and the upstreams that have an override in
        ``service-defaults``. ``transparent`` says whether the proxy is in transparent
        mode. The map is empty if a non-transparent proxy requests no upstreams.
        """
        requested = set(self._requested())
        if not requested and not transparent:
            return {}
        names = requested | (set(self._overrides) - {""})
        if transparent and self._defaults:
            names.add(WILDCARD)
        found = {name: dict(self._settings(name)) for name in sorted(names)}
        return {name: settings for name, settings in found.items() if settings}

    def _requested(self) -> Iterator[str]:
        for upstream in self._args.upstream_ids or ():
            yield upstream.id
        yield from self._args.upstreams or ()

    def _settings(self, name: str) -> Iterator[tuple[str, Any]]:
        """Yield an upstream's settings in order of increasing precedence."""
        own = _fields(self._state.config_entry("service-defaults", name))
        protocol = own.get("Protocol") or self._protocol
        if protocol:
            yield "protocol", protocol
        yield from _block_settings(self._defaults)
        if self._args.mesh_gateway.mode:
            yield "mesh_gateway", to_plain(self._args.mesh_gateway)
        yield from _block_settings(self._overrides.get(name) or {})


def _block_settings(settings: Plain) -> Iterator[tuple[str, Any]]:
    """Yield the non-empty settings of an upstream config block as key-value pairs.

    The keys are the ``snake_case`` names that proxies read.
    """
    for field, name in _SETTINGS.items():
        if settings.get(field):
            yield name, settings[field]
    gateway = _mesh_gateway(settings)
    if gateway is not None:
        yield "mesh_gateway", to_plain(gateway)


HANDLERS = {"ConfigEntry.ResolveServiceConfig": resolve}
