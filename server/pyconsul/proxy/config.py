"""The built-in proxy's configuration, from a service registration or from flags."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast

from pyconsul.mesh.proxy_keys import normalized, normalized_upstream
from pyconsul_support.formats.host_port import join_host_port

LOOPBACK = "127.0.0.1"
QUERY = "prepared_query"
_LOCAL = "local_service_address"


class PlanError(ValueError):
    """A proxy setting is invalid."""


@dataclass(frozen=True, slots=True)
class PublicListener:
    """The public listener's address and the address of the local service behind it."""

    host: str
    """The bind address; empty means the agent's advertise address."""
    port: int
    service_host: str
    service_port: int
    connect_s: float = 5.0
    handshake_s: float = 10.0


@dataclass(frozen=True, slots=True)
class UpstreamListener:
    """The settings of a local port that forwards connections to an upstream."""

    host: str
    port: int
    service: str
    datacenter: str = ""
    is_query: bool = False
    connect_s: float = 0.0
    """The connect timeout in seconds; 0 uses the timeout from the service resolver."""
    gateways: str = ""
    """The mesh gateway mode: ``none``, ``local`` or ``remote``."""
    peer: str = ""

    @property
    def target(self) -> str:
        """The upstream's name as it appears in logs."""
        name = f"{'query' if self.is_query else 'service'}:default/{self.service}"
        return f"{name}?peer={self.peer}" if self.peer else name

    @property
    def place(self) -> str:
        """The listen address as ``host:port``."""
        return join_host_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class Plan:
    """A proxy's configuration: the service that it represents and its listeners."""

    service: str
    public: PublicListener | None = None
    upstreams: tuple[UpstreamListener, ...] = ()


def plan_from_registration(service: Mapping[str, Any]) -> Plan:
    """Build the proxy's configuration from a ``/v1/agent/service/ID`` response.

    Raises ``PlanError`` if the service is not a sidecar proxy or a setting is invalid.
    """
    if service.get("Kind") != "connect-proxy":
        raise PlanError(f"service {service.get('ID')} is not a sidecar proxy")
    proxy = cast("dict[str, Any]", service.get("Proxy") or {})
    config = normalized(proxy.get("Config"))
    public = None
    port = _port(config, "bind_port") or int(service.get("Port") or 0)
    if port:
        host, _, local_port = str(config.get(_LOCAL) or "").rpartition(":")
        public = PublicListener(
            host=str(config.get("bind_address") or service.get("Address") or ""),
            port=port,
            service_host=host or proxy.get("LocalServiceAddress") or LOOPBACK,
            service_port=_port({_LOCAL: local_port}, _LOCAL)
            or int(proxy.get("LocalServicePort") or 0),
            connect_s=_seconds(config, "local_connect_timeout_ms", 5.0),
            handshake_s=_seconds(config, "handshake_timeout_ms", 10.0),
        )
    upstreams = cast("list[dict[str, Any]]", proxy.get("Upstreams") or [])
    mode = _gateway_mode(proxy)
    return Plan(
        service=proxy.get("DestinationServiceName", ""),
        public=public,
        upstreams=tuple(
            _upstream_listener(upstream, mode)
            for upstream in upstreams
            if upstream.get("LocalBindPort")
        ),
    )


def _upstream_listener(upstream: Mapping[str, Any], gateways: str) -> UpstreamListener:
    config = normalized_upstream(upstream.get("Config"))
    return UpstreamListener(
        host=upstream.get("LocalBindAddress") or LOOPBACK,
        port=int(upstream["LocalBindPort"]),
        service=upstream["DestinationName"],
        datacenter=upstream.get("Datacenter") or "",
        is_query=upstream.get("DestinationType") == QUERY,
        connect_s=_seconds(config, "connect_timeout_ms", 0.0),
        gateways=_gateway_mode(upstream) or gateways,
        peer=upstream.get("DestinationPeer") or "",
    )


def _gateway_mode(of: Mapping[str, Any]) -> str:
    given = cast("dict[str, Any]", of.get("MeshGateway") or {})
    return str(given.get("Mode") or "")


def _seconds(config: Mapping[str, Any], name: str, default: float) -> float:
    value = config.get(name)
    if value is None:
        return default
    try:
        number = float(value)
    except TypeError, ValueError:
        number = -1.0
    if not 0 < number < float("inf"):
        raise PlanError(f"{name} must be a number of milliseconds, not {value!r}")
    return number / 1000


def _port(config: Mapping[str, Any], name: str) -> int:
    value = config.get(name) or 0
    if isinstance(value, int | float | str):
        text = str(value).removesuffix(".0")
        if text.isascii() and text.isdecimal() and int(text) < 65536:
            return int(text)
    raise PlanError(f"{name} must be a port, not {value!r}")
