"""Envoy listener resources (LDS) and their filters."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from pyconsul.entry_kinds.http import HTTP_FAMILY
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.entry_kinds.proxies import EXACT_BALANCE
from pyconsul.mesh.envoy.addresses import address
from pyconsul.mesh.envoy.clusters import HTTP2
from pyconsul.mesh.envoy.inputs import ADS, Inputs, Plain
from pyconsul.mesh.envoy.settings import table
from pyconsul.mesh.normalization import connection_manager_fields

LISTENER = "type.googleapis.com/envoy.config.listener.v3.Listener"
_FILTERS = "type.googleapis.com/envoy.extensions.filters."
HTTP_MANAGER = "envoy.filters.network.http_connection_manager"
_MANAGER_TYPE = "network.http_connection_manager.v3.HttpConnectionManager"
TLS_INSPECTOR = "envoy.filters.listener.tls_inspector"
ORIGINAL_DST = "envoy.filters.listener.original_dst"
EXPOSED_PREFIX = "exposed_path_filter_"
"""The start of the metric names of a path that is exposed without mTLS."""
NO_TRACING: Plain = {"random_sampling": {}}
"""Envoy starts no traces, but continues those of callers."""
_UPGRADES = [{"upgrade_type": "websocket"}]
_TYPES = {
    TLS_INSPECTOR: "listener.tls_inspector.v3.TlsInspector",
    ORIGINAL_DST: "listener.original_dst.v3.OriginalDst",
}


def listener(name: str, place: Plain, chains: list[Plain], **more: object) -> Plain:
    """Return an Envoy listener with the address ``place`` and its filter chains."""
    head = {"@type": LISTENER, "name": name, "address": place}
    return {**head, "filter_chains": chains, **more}


def tcp_listener(
    name: str, host: str, port: int, chains: list[Plain], **more: object
) -> Plain:
    """Return a listener on a TCP address, which is appended to its name."""
    return listener(f"{name}:{host}:{port}", address(host, port), chains, **more)


def custom_listener(inputs: Inputs, given: Plain, *, outbound: bool = False) -> Plain:
    """Return a listener resource from a user-supplied definition."""
    rules = connection_manager_fields(inputs.entry(Mesh), outbound=outbound)
    return with_managers(
        given | {"@type": LISTENER},
        lambda manager: {
            key: rules[key] for key in rules if member(manager, key) is None
        },
    )


def with_managers(resource: Plain, fields: Callable[[Plain], Plain]) -> Plain:
    """Return a copy of a listener with more ``fields`` in each connection manager."""

    def changed(value: Any, path: tuple[str, ...]) -> Any:
        if isinstance(value, list):
            return [changed(item, path) for item in cast("list[Any]", value)]
        if not table(value):
            return value
        if not path:
            is_manager = value.get("@type") == _FILTERS + _MANAGER_TYPE
            return value | fields(value) if is_manager else value
        keys = (key for key in _spellings(path[0]) if key in value)
        return value | {key: changed(value[key], path[1:]) for key in keys}

    for chains in ("filter_chains", "default_filter_chain"):
        resource = changed(resource, (chains, "filters", "typed_config"))
    return resource


def _spellings(name: str) -> tuple[str, str]:
    """Return both names that a protobuf field can have in JSON."""
    first, *others = name.split("_")
    return name, first + "".join(map(str.title, others))


def member(message: Plain, name: str) -> Any:
    """Return a field of a user's message, in either of protobuf's JSON spellings."""
    snake, camel = _spellings(name)
    return message.get(snake, message.get(camel))


def listener_filters(*names: str) -> list[Plain]:
    """Return the configurations of the Envoy listener filters with the given names.

    Envoy runs listener filters on a new connection before it chooses a filter chain.
    """
    return [typed_filter(name, _TYPES[name]) for name in names]


def tcp(statistics: str, cluster: str) -> Plain:
    """Return a TCP proxy filter that forwards connections to ``cluster``.

    ``statistics`` is the prefix of the filter's Envoy metric names.
    """
    return typed_filter(
        "envoy.filters.network.tcp_proxy",
        "network.tcp_proxy.v3.TcpProxy",
        stat_prefix=statistics,
        cluster=cluster,
    )


def connection_limit(most: int) -> list[Plain]:
    """Return a list with the Envoy filter that allows at most ``most`` connections.

    The filter closes any further connections. If ``most`` is 0, there is no limit and
    the list is empty.
    """
    if not most:
        return []
    name = "envoy.filters.network.connection_limit"
    message = "network.connection_limit.v3.ConnectionLimit"
    prefix = "inbound_connection_limit"
    return [typed_filter(name, message, stat_prefix=prefix, max_connections=most)]


def balancing(mode: str) -> Plain:
    """Return the listener fields that spread connections over Envoy's threads."""
    if mode != EXACT_BALANCE:
        return {}
    return {"connection_balance_config": {"exact_balance": {}}}


def by_server_name(statistics: str) -> list[Plain]:
    """Return the filters that forward a TLS connection to the cluster named by its SNI.

    ``statistics`` is the prefix of the filters' Envoy metric names.
    """
    sni = typed_filter(
        "envoy.filters.network.sni_cluster", "network.sni_cluster.v3.SniCluster"
    )
    return [sni, tcp(statistics, "")]


def http(
    inputs: Inputs,
    statistics: str,
    protocol: str,
    routes: str | Plain,
    *,
    outbound: bool = False,
) -> Plain:
    """Return the HTTP connection manager filter, which every HTTP listener must use.

    ``statistics`` is the prefix of the filter's Envoy metric names. ``routes`` is an
    inline route configuration or the name of an RDS resource.
    """
    filters = [*GRPC_FILTERS] if protocol == "grpc" else []
    filters.append(typed_filter("envoy.filters.http.router", "http.router.v3.Router"))
    where: Plain = (
        {"rds": {"config_source": ADS, "route_config_name": routes}}
        if isinstance(routes, str)
        else {"route_config": routes}
    )
    more: Plain = {"http2_protocol_options": {}} if protocol in HTTP2 else {}
    more |= connection_manager_fields(inputs.entry(Mesh), outbound=outbound)
    return typed_filter(
        HTTP_MANAGER,
        _MANAGER_TYPE,
        stat_prefix=statistics,
        **where,
        http_filters=filters,
        tracing=NO_TRACING,
        upgrade_configs=_UPGRADES,
        **more,
    )


def is_http(protocol: str) -> bool:
    """Return whether a protocol is HTTP-based, so that Envoy sees requests."""
    return protocol in HTTP_FAMILY


def typed_filter(name: str, message: str, **fields: object) -> Plain:
    """Return an Envoy filter whose configuration is a ``message`` with ``fields``."""
    return {"name": name, "typed_config": {"@type": _FILTERS + message, **fields}}


GRPC_FILTERS = (
    typed_filter(
        "envoy.filters.http.grpc_stats",
        "http.grpc_stats.v3.FilterConfig",
        stats_for_all_methods=True,
    ),
    typed_filter(
        "envoy.filters.http.grpc_http1_bridge", "http.grpc_http1_bridge.v3.Config"
    ),
)
