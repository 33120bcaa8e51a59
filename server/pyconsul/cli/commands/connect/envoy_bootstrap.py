"""Generate Envoy's bootstrap configuration: the xDS connection and metrics."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass

from pyconsul.cli.agent_client import Record
from pyconsul.cli.errors import CommandError
from pyconsul_support.redaction import SecretStr, hide_secrets

from .proxy_lookup import text

_TYPES = "type.googleapis.com/envoy."
_MANAGER = "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
_ROUTER = "extensions.filters.http.router.v3.Router"
_ADMIN = "self_admin"
_FILE_LOG = "extensions.access_loggers.file.v3.FileAccessLog"
_HTTP_OPTIONS = "extensions.upstreams.http.v3.HttpProtocolOptions"
# Without a timeout, Envoy does not report readiness before it has its configuration.
_ADS: Record = {"ads": {}, "initial_fetch_timeout": "0s", "resource_api_version": "V3"}

# Cluster names are [HASH~][SUBSET.]SERVICE.NAMESPACE.[PARTITION.]DC.KIND.DOMAIN.consul.
# In these patterns, L is one label, and the inner group is the tag's value.
_CLUSTER_TAGS = (
    ("custom_hash", r"(?:(L)~)?(?:L\.)?L\.L\.(?:L\.)?L\.L\.L"),
    ("service_subset", r"(?:L~)?(?:(L)\.)?L\.L\.(?:L\.)?L\.L\.L"),
    ("service", r"(?:L~)?(?:L\.)?(L)\.L\.(?:L\.)?L\.L\.L"),
    ("namespace", r"(?:L~)?(?:L\.)?L\.(L)\.(?:L\.)?L\.L\.L"),
    ("partition", r"(?:L~)?(?:L\.)?L\.L\.(?:(L)\.)?L\.internal[^.]*\.L"),
    ("datacenter", r"(?:L~)?(?:L\.)?L\.L\.(?:L\.)?(L)\.internal[^.]*\.L"),
    ("peer", r"L\.(?:L\.)?(L)\.external\.L"),
    ("routing_type", r"(?:L~)?(?:L\.)?L\.L\.(?:L\.)?L\.(L)\.L"),
    ("trust_domain", r"(?:L~)?(?:L\.)?L\.L\.(?:L\.)?L\.L\.(L)"),
    ("target", r"((?:L~)?(?:L\.)?L\.L\.(?:L\.)?L)\.L\.L"),
    ("full_target", r"((?:L~)?(?:L\.)?L\.L\.(?:L\.)?L\.L\.L)"),
)
_NEWER_TAGS = ("partition", "peer")
"""The cluster tags that have no deprecated form."""
_UPSTREAM_TAGS = (
    ("service", r"(?:_peered)?\.((L)(?:\.L)?(?:\.L)?\.L\.)"),
    ("datacenter", r"\.(L(?:\.L)?(?:\.L)?\.(L)\.)"),
    ("peer", r"_peered\.(L(?:\.L)?\.(L)\.)"),
    ("namespace", r"(?:_peered)?\.(L(?:\.(L))?(?:\.L)?\.L\.)"),
    ("partition", r"\.(L(?:\.L)?(?:\.(L))?\.L\.)"),
)


_KEEPALIVE: Record = {
    "keepalive_probes": 3,
    "keepalive_time": 10,
    "keepalive_interval": 5,
}
"""TCP keepalive settings for the xDS connection. Envoy mostly only reads from that
connection, so without keepalives it would not detect that it is dead.
"""


_RUNTIME: Record = {
    "layers": [
        {
            "name": "base",
            "static_layer": {
                "re2.max_program_size.error_level": 1 << 20,
                "http_connection_manager.normalize_path": 100,
            },
        },
    ]
}
"""Envoy runtime settings that allow the large regular expressions of intentions, and
normalize paths, so that intentions and routes see ``/x/../a`` as ``/a``.
"""


SocketAddress = tuple[str, int] | str
"""A ``(host, port)`` pair, or the path of a Unix socket."""


@hide_secrets
@dataclass(kw_only=True)
class BootstrapInputs:
    """The inputs from which Envoy's bootstrap configuration is generated."""

    proxy: str
    service: str
    datacenter: str
    agent: SocketAddress
    token: SecretStr
    admin: tuple[str, int]
    admin_log: str
    version: str
    config: Record
    """The free-form ``Proxy.Config`` map of the proxy's registration."""
    agent_tls: Record | None = None
    """Envoy's TLS transport socket for the agent connection, if TLS is used."""
    ready: tuple[str, int] | None = None
    """The address of the ``/ready`` listener."""
    node_name: str = ""
    prometheus_tls: Record | None = None
    """The TLS transport socket of the Prometheus listener, if TLS is used."""
    deprecated_tags: bool = True
    scrape_path: str = "/metrics"
    backend_port: int = 0
    """The local port that Prometheus scrapes go to; 0 serves Envoy's own metrics."""


def bootstrap(start: BootstrapInputs) -> Record:
    """Return Envoy's bootstrap configuration; raise CommandError if it is invalid."""
    config = start.config
    agent: Record = {
        "name": "local_agent",
        "ignore_health_on_host_removal": False,
        "connect_timeout": "1s",
        "type": "STATIC",
        "typed_extension_protocol_options": {
            f"envoy.{_HTTP_OPTIONS}": {
                "@type": _TYPES + _HTTP_OPTIONS,
                "explicit_http_config": {"http2_protocol_options": {}},
            }
        },
        "upstream_connection_options": {"tcp_keepalive": _KEEPALIVE},
        "loadAssignment": _single_endpoint("local_agent", start.agent),
    }
    if start.agent_tls is not None:
        agent["transport_socket"] = start.agent_tls
    clusters = [agent, *_json_objects(config, "envoy_extra_static_clusters_json")]
    listeners = _json_objects(config, "envoy_extra_static_listeners_json")
    own = list(_static_listeners(start))
    if own:
        clusters.append(_cluster(_ADMIN, start.admin))
    if start.backend_port:
        clusters.append(
            _cluster("prometheus_backend", ("127.0.0.1", start.backend_port))
        )
    static: Record = {"clusters": clusters}
    if listeners or own:
        static["listeners"] = [*listeners, *own]
    metadata = {
        "namespace": "default",
        "partition": "default",
        "envoy_version": start.version,
    }
    if start.node_name:
        metadata["node_name"] = start.node_name
    document: Record = {
        "admin": {
            "access_log": [
                {
                    "name": "envoy.access_loggers.file",
                    "typed_config": {
                        "@type": _TYPES + _FILE_LOG,
                        "path": start.admin_log,
                    },
                }
            ],
            "address": _address(start.admin),
        },
        "node": {
            "cluster": start.service,
            "id": start.proxy,
            "metadata": metadata,
        },
        "static_resources": static,
    }
    if sinks := [
        *_sinks(config),
        *_json_objects(config, "envoy_extra_stats_sinks_json"),
    ]:
        document["stats_sinks"] = sinks
    stats = _json_objects(config, "envoy_stats_config_json")
    document["stats_config"] = stats[0] if stats else _statistics(start)
    if interval := text(config, "envoy_stats_flush_interval"):
        document["stats_flush_interval"] = interval
    if tracing := _json_objects(config, "envoy_tracing_json"):
        document["tracing"] = tracing[0]
    document["layered_runtime"] = _RUNTIME
    document["dynamic_resources"] = {
        "lds_config": _ADS,
        "cds_config": _ADS,
        "ads_config": {
            "api_type": "DELTA_GRPC",
            "transport_api_version": "V3",
            "grpc_services": {
                "initial_metadata": [{"key": "x-consul-token", "value": start.token}],
                "envoy_grpc": {"cluster_name": "local_agent"},
            },
        },
    }
    return document


def host_port(address: str, what: str) -> tuple[str, int]:
    """Parse ``HOST:PORT`` into a ``(host, port)`` pair.

    Invalid input raises ``CommandError``. Its message starts with ``what``, the name of
    the flag or setting.
    """
    host, _, port = address.removeprefix("http://").rpartition(":")
    if not port.isdecimal():
        raise CommandError(
            f'{what}: "{address}" is not an address such as 127.0.0.1:9102'
        )
    host = host.strip("[]")
    return ("127.0.0.1" if host in ("", "localhost") else host), int(port)


# -- static listeners for metrics and readiness


def _static_listeners(start: BootstrapInputs) -> Iterator[Record]:
    config = start.config
    if endpoint_address := text(config, "envoy_prometheus_bind_addr"):
        cluster = "prometheus_backend" if start.backend_port else _ADMIN
        to: Record = {"cluster": cluster, "prefix_rewrite": "/stats/prometheus"}
        yield _listener(
            "envoy_prometheus_metrics_listener",
            "envoy_prometheus_metrics",
            host_port(endpoint_address, "envoy_prometheus_bind_addr"),
            {"match": {"path": start.scrape_path}, "route": to},
            start.prometheus_tls,
        )
    if endpoint_address := text(config, "envoy_stats_bind_addr"):
        to = {"cluster": _ADMIN, "prefix_rewrite": "/stats"}
        yield _listener(
            "envoy_metrics_listener",
            "envoy_metrics",
            host_port(endpoint_address, "envoy_stats_bind_addr"),
            {"match": {"prefix": "/stats"}, "route": to},
        )
    ready = start.ready
    if ready is None and (given := text(config, "envoy_ready_bind_addr")):
        ready = host_port(given, "envoy_ready_bind_addr")
    if ready is not None:
        to = {"cluster": _ADMIN, "prefix_rewrite": "/ready"}
        route: Record = {"match": {"path": "/ready"}, "route": to}
        yield _listener("envoy_ready_listener", "envoy_ready", ready, route)


def _listener(
    name: str,
    statistics: str,
    endpoint_address: tuple[str, int],
    route: Record,
    tls: Record | None = None,
) -> Record:
    missing: Record = {"match": {"prefix": "/"}, "direct_response": {"status": 404}}
    hosts = [{"name": _ADMIN, "domains": ["*"], "routes": [route, missing]}]
    router = {
        "name": "envoy.filters.http.router",
        # Envoy exits at startup if the filter has no type.
        "typedConfig": {"@type": _TYPES + _ROUTER},
    }
    manager: Record = {
        "@type": _TYPES + _MANAGER,
        "stat_prefix": statistics,
        "codec_type": "HTTP1",
        "route_config": {"name": "self_admin_route", "virtual_hosts": hosts},
        "http_filters": [router],
    }
    only = {
        "name": "envoy.filters.network.http_connection_manager",
        "typedConfig": manager,
    }
    chain: Record = {"filters": [only]}
    if tls is not None:
        chain["transport_socket"] = tls
    return {
        "name": name,
        "address": _address(endpoint_address),
        "filter_chains": [chain],
    }


def server_tls(cert_file: str, key_file: str, trusted_pem: str) -> Record:
    """Return a listener's TLS transport socket.

    A client certificate is optional. If a client presents one, it must be
    signed by a CA in ``trusted_pem``.
    """
    certificate = {
        "certificate_chain": {"filename": cert_file},
        "private_key": {"filename": key_file},
    }
    context = {
        "tls_certificates": [certificate],
        "validation_context": {"trusted_ca": {"inline_string": trusted_pem}},
    }
    message = _TYPES + "extensions.transport_sockets.tls.v3.DownstreamTlsContext"
    typed = {"@type": message, "common_tls_context": context}
    return {"name": "tls", "typed_config": typed}


def _cluster(name: str, endpoint_address: tuple[str, int]) -> Record:
    return {
        "name": name,
        "ignore_health_on_host_removal": False,
        "connect_timeout": "5s",
        "type": "STATIC",
        "http_protocol_options": {},
        "loadAssignment": _single_endpoint(name, endpoint_address),
    }


def _single_endpoint(name: str, endpoint_address: SocketAddress) -> Record:
    endpoint: Record = {"endpoint": {"address": _address(endpoint_address)}}
    return {"clusterName": name, "endpoints": [{"lbEndpoints": [endpoint]}]}


def _address(endpoint_address: SocketAddress) -> Record:
    if isinstance(endpoint_address, str):
        return {"pipe": {"path": endpoint_address}}
    host, port = endpoint_address
    return {"socket_address": {"address": host, "port_value": port}}


# -- metrics


def _statistics(start: BootstrapInputs) -> Record:
    tags: list[Record] = []
    given = start.config.get("envoy_stats_tags")
    for tag in given if isinstance(given, list) else ():  # pyright: ignore[reportUnknownVariableType]
        name, _, value = str(tag).partition("=")  # pyright: ignore[reportUnknownArgumentType]
        tags.append({"tag_name": name, "fixed_value": value or "1"})
    for name, pattern in _CLUSTER_TAGS:
        prefix = "" if name == "peer" else "(?:passthrough~)?"
        tags.append(_cluster_tag(f"destination.{name}", pattern, prefix))
    for name, pattern in _UPSTREAM_TAGS:
        tags.append(_tag(f"upstream.{name}", rf"^(?:tcp|http)\.upstream{pattern}"))
    if start.deprecated_tags:
        tags += [
            _cluster_tag(name, pattern)
            for name, pattern in _CLUSTER_TAGS
            if name not in _NEWER_TAGS
        ]
    for name, value in (
        ("local_cluster", start.service),
        ("consul.source.service", start.service),
        ("consul.source.namespace", "default"),
        ("consul.source.partition", "default"),
        ("consul.source.datacenter", start.datacenter),
    ):
        tags.append({"tag_name": name, "fixed_value": value})
    return {"stats_tags": tags, "use_all_default_tags": True}


def _cluster_tag(name: str, pattern: str, prefix: str = "") -> Record:
    return _tag(name, rf"^cluster\.{prefix}({pattern}\.consul\.)")


def _tag(name: str, pattern: str) -> Record:
    return {"regex": pattern.replace("L", "[^.]+"), "tag_name": f"consul.{name}"}


def _sinks(config: Record) -> Iterator[Record]:
    for key, name, message in (
        ("envoy_statsd_url", "statsd", "StatsdSink"),
        ("envoy_dogstatsd_url", "dog_statsd", "DogStatsdSink"),
    ):
        # Expand host-specific variables, as in udp://$HOST_IP:9125.
        url = os.path.expandvars(text(config, key))
        if not url:
            continue
        scheme, _, rest = url.partition("://")
        if scheme == "unix" and key == "envoy_dogstatsd_url":
            endpoint_address = _address(rest)
        elif scheme == "udp":
            endpoint_address = _address(host_port(rest, key))
        else:
            raise CommandError(f'{key}: "{url}" does not begin with udp://')
        typed = {
            "@type": f"{_TYPES}config.metrics.v3.{message}",
            "address": endpoint_address,
        }
        yield {"name": f"envoy.stat_sinks.{name}", "typedConfig": typed}


def _json_objects(config: Record, name: str) -> list[Record]:
    """Parse a setting that contains comma-separated JSON objects."""
    objects = text(config, name).strip().rstrip(",")
    if not objects:
        return []
    try:
        decoded: object = json.loads(f"[{objects}]")
    except ValueError as error:
        raise CommandError(f"{name}: {error}") from None
    listed: list[object] = decoded if isinstance(decoded, list) else []  # pyright: ignore[reportUnknownVariableType]
    if not all(isinstance(item, dict) for item in listed):
        raise CommandError(f"{name}: expected JSON objects")
    return listed  # pyright: ignore[reportReturnType]
