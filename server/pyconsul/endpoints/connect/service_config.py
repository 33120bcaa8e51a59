"""``ConfigEntry.ResolveServiceConfig``: merge the central config of a service's proxy.

Agents call this for each local proxy and then apply the proxy's own registration on
top. More specific settings win: a service's ``service-defaults`` overrides
``proxy-defaults``. An upstream's settings apply in this order, with later ones winning:

1. The protocol from ``proxy-defaults``.
2. The protocol from the upstream's own ``service-defaults``, unless it is a peer's.
3. The upstream defaults in the service's ``service-defaults``.
4. The proxy's mesh gateway mode.
5. The service's override for that upstream.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.connect.config_entry_changes import find_entry
from pyconsul.endpoints.context import Context
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults, without_protocol_copy
from pyconsul.entry_kinds.service_defaults import (
    ServiceDefaults,
    UpstreamConfig,
    UpstreamSettings,
)
from pyconsul.state.memdb.watch import Read
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.intentions import WILDCARD
from pyconsul.types.mesh import (
    OpaqueUpstreamConfig,
    PeeredName,
    PeeredUpstreamConfig,
    ServiceConfig,
    ServiceConfigRequest,
    ServiceID,
    ServiceName,
)
from pyconsul.types.proxy_config import (
    TRANSPARENT,
    ExposeConfig,
)
from pyconsul.types.wire_fields import Plain, overlaid

_Key = tuple[str, str]
"""The name of an upstream service, and the lowercase name of its peer."""
_PROXIES = ProxyDefaults.FIXED_NAME
# The fields that proxies read from their Config maps, under the attribute's name.
_UPSTREAM_SETTINGS = (
    "envoy_listener_json",
    "envoy_cluster_json",
    "protocol",
    "connect_timeout_ms",
    "limits",
    "passive_health_check",
    "balance_outbound_connections",
)
_PROXY_SETTINGS = (
    "protocol",
    "max_inbound_connections",
    "local_connect_timeout_ms",
    "local_request_timeout_ms",
    "balance_inbound_connections",
    "max_request_headers_kb",
)


def resolve(server: Context, args: ServiceConfigRequest, authz: Authorizer) -> Read:
    """``ConfigEntry.ResolveServiceConfig``: return a proxy's merged central config."""
    if not (authz.allows_all or authz.service_read(args.name)):
        raise PermissionDeniedError
    own = find_entry(server, ServiceDefaults, args.name) or ServiceDefaults()
    shared = find_entry(server, ProxyDefaults, _PROXIES) or ProxyDefaults()
    # The copy would override a registration that spells the key like the entry.
    config = dict(without_protocol_copy({"Config": shared.config or {}})["Config"])
    upstreams = _Upstreams(server, own, shared.default_protocol, args)
    config |= _non_zero(own, _PROXY_SETTINGS)
    mode, logs = own.mode or shared.mode, shared.access_logs
    by_upstream = upstreams.resolved(TRANSPARENT in (args.mode, mode))
    result = ServiceConfig(
        proxy_config=config or None,
        destination=own.destination and to_plain(own.destination),
        mesh_gateway=overlaid(shared.mesh_gateway, own.mesh_gateway),
        expose=ExposeConfig(
            checks=own.expose.checks or shared.expose.checks,
            paths=own.expose.paths or shared.expose.paths or None,
        ),
        transparent_proxy=overlaid(shared.transparent_proxy, own.transparent_proxy),
        mode=mode,
        mutual_tls_mode=own.mutual_tls_mode or shared.mutual_tls_mode,
        access_logs=logs if logs and logs.enabled else None,
        envoy_extensions=central_extensions(server, args.name) or None,
    )
    if by_upstream:
        result = _with_upstreams(result, by_upstream, args)
    return server.state.config_read(result, {args.name, _PROXIES, *upstreams.names})


def central_extensions(server: Context, service: str) -> list[Plain]:
    """Return the Envoy extensions that config entries give a service."""
    entries = (
        find_entry(server, ProxyDefaults, _PROXIES),
        find_entry(server, ServiceDefaults, service),
    )
    return [
        to_plain(extension)
        for entry in entries
        if entry is not None
        for extension in entry.envoy_extensions or ()
    ]


def _with_upstreams(
    config: ServiceConfig, by_upstream: dict[_Key, Plain], args: ServiceConfigRequest
) -> ServiceConfig:
    """Add the upstreams' settings in the format that the calling agent reads."""
    if args.upstream_service_names is not None:
        peered = [
            PeeredUpstreamConfig(
                upstream=PeeredName(service_name=ServiceName(name=name), peer=peer),
                config=settings,
            )
            for (name, peer), settings in by_upstream.items()
        ]
        return replace(config, peered_configs=peered)
    local = {name: item for (name, peer), item in by_upstream.items() if not peer}
    if args.upstreams and not args.upstream_ids:
        return replace(config, upstream_configs=local or None)
    by_id = [
        OpaqueUpstreamConfig(upstream=ServiceID(id=name), config=settings)
        for name, settings in local.items()
    ]
    return replace(config, upstream_id_configs=by_id or None)


def _non_zero(settings: object, attributes: tuple[str, ...]) -> Plain:
    return {name: value for name in attributes if (value := getattr(settings, name))}


class _Upstreams:
    """Merges the config entry settings that apply to each upstream of a service."""

    def __init__(
        self,
        server: Context,
        service: ServiceDefaults,
        protocol: str,
        args: ServiceConfigRequest,
    ) -> None:
        config = service.upstream_config or UpstreamConfig()
        self._server = server
        self._protocol = protocol
        self._args = args
        self._defaults = config.defaults
        self._registered = UpstreamSettings(mesh_gateway=args.mesh_gateway)
        self._overrides = {
            (override.name, override.peer.lower()): override
            for override in config.overrides or ()
            if override.name
        }

    @property
    def names(self) -> set[str]:
        """The names of the upstreams whose settings must be resolved.

        An upstream is included if the proxy requested it, or if the service's
        ``service-defaults`` entry has an override for it.
        """
        return {name for name, _ in (*self._requested(), *self._overrides)}

    def resolved(self, transparent: bool) -> dict[_Key, Plain]:
        """Return a map from each upstream to its merged config entry settings.

        The map is sorted by name and omits upstreams without settings. It covers the
        upstreams that the proxy requested and the upstreams that have an override in
        ``service-defaults``. ``transparent`` says whether the proxy is in transparent
        mode. The map is empty if a non-transparent proxy requests no upstreams.
        """
        requested = set(self._requested())
        if not requested and not transparent:
            return {}
        keys = requested | self._overrides.keys()
        if transparent and self._defaults:
            keys.add((WILDCARD, ""))
        merged = {key: self._settings(*key) for key in sorted(keys)}
        return {key: settings for key, settings in merged.items() if settings}

    def _requested(self) -> Iterator[_Key]:
        args = self._args
        if (names := args.upstream_service_names) is not None:
            yield from ((name.service_name.name, name.peer.lower()) for name in names)
            return
        yield from ((upstream.id, "") for upstream in args.upstream_ids or ())
        yield from ((name, "") for name in args.upstreams or ())

    def _settings(self, name: str, peer: str) -> Plain:
        """Merge an upstream's settings in order of increasing precedence."""
        own = None if peer else find_entry(self._server, ServiceDefaults, name)
        protocol = (own and own.protocol) or self._protocol
        settings: Plain = {"protocol": protocol} if protocol else {}
        layers = (self._defaults, self._registered, self._overrides.get((name, peer)))
        for layer in filter(None, layers):
            settings |= _non_zero(layer, _UPSTREAM_SETTINGS)
            if layer.mesh_gateway.mode:
                settings["mesh_gateway"] = to_plain(layer.mesh_gateway)
        return settings


HANDLERS = {"ConfigEntry.ResolveServiceConfig": resolve}
