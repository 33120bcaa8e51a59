"""Parsing of user-supplied proxy and upstream settings."""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple, TypeGuard

from pyconsul.mesh.entries import TCP
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.proxy_keys import (
    PERCENT,
    as_duration,
    as_number,
    fields,
    normalized_upstream,
    number,
    text,
)
from pyconsul.types import proxy_config
from pyconsul.types.catalog_keys import ScopedName
from pyconsul.types.durations import MILLISECOND, SECOND

CONNECT_TIMEOUT = 5 * SECOND
_SOCKET_MODE = re.compile(r"0?[0-7]{3}")


class Upstream(NamedTuple):
    """The settings of one upstream of a proxy.

    Upstreams with equal settings share their xDS resources, even across proxies.
    """

    destination: ScopedName
    datacenter: str = ""
    is_query: bool = False
    address: str = "127.0.0.1"
    port: int = 0
    socket: str = ""
    socket_mode: int = 0
    protocol: str = ""
    timeout: int = 0
    gateway: str = ""
    limits: tuple[tuple[str, int], ...] = ()
    outliers: tuple[tuple[str, Any], ...] = ()
    listener_json: str = ""
    cluster_json: str = ""
    balance: str = ""
    is_exported: bool = False
    """Whether a mesh gateway forwards the traffic of peers to this local service."""

    @property
    def peer(self) -> str:
        """The cluster peer that exports the destination, if any."""
        return self.destination.scope.peer

    @property
    def name(self) -> str:
        """The name of the destination service or prepared query."""
        return self.destination.name

    @property
    def id(self) -> str:
        """The name of the upstream's listener and route configuration."""
        name = f"prepared_query:{self.name}" if self.is_query else self.name
        if self.peer:
            return f"{name}?peer={self.peer}"
        return f"{name}?dc={self.datacenter}" if self.datacenter else name

    @property
    def place(self) -> str:
        """The upstream's local listen address: a socket path or ``host:port``."""
        return self.socket or f"{self.address}:{self.port}"


def nested(settings: Plain, name: str) -> Plain:
    """Return the nested map under ``name``, or an empty map if there is none."""
    value = settings.get(name)
    return value if table(value) else {}


def table(value: Any) -> TypeGuard[Plain]:
    """Return whether a value is a map of settings."""
    return isinstance(value, dict)


def milliseconds(config: Plain, name: str, otherwise: int = CONNECT_TIMEOUT) -> int:
    """Return a setting that is given in milliseconds, converted to nanoseconds.

    If the setting is missing, invalid or 0, return ``otherwise``.
    """
    return number(config, name) * MILLISECOND or otherwise


def protocol(config: Plain) -> str:
    """Return the configured service protocol, which defaults to TCP."""
    return text(config, "protocol").lower() or TCP


def upstream(given: proxy_config.Upstream, default_gateway: str) -> Upstream:
    """Parse an upstream of a proxy whose mesh gateway mode is ``default_gateway``."""
    config, mode = normalized_upstream(given.config), given.local_bind_socket_mode
    return Upstream(
        destination=given.destination,
        datacenter=given.datacenter,
        is_query=given.destination_type == "prepared_query",
        address=given.local_bind_address or "127.0.0.1",
        port=given.local_bind_port,
        socket=given.local_bind_socket_path,
        socket_mode=int(mode, 8) if _SOCKET_MODE.fullmatch(mode) else 0,
        protocol=text(config, "protocol").lower(),
        timeout=number(config, "connect_timeout_ms") * MILLISECOND,
        gateway=given.mesh_gateway.mode or default_gateway,
        limits=limits(config.get("limits")),
        outliers=outliers(config.get("passive_health_check")),
        listener_json=text(config, "envoy_listener_json"),
        cluster_json=text(config, "envoy_cluster_json"),
        balance=text(config, "balance_outbound_connections"),
    )


_LIMITS = {
    "maxconnections": "max_connections",
    "maxpendingrequests": "max_pending_requests",
    "maxconcurrentrequests": "max_requests",
}
_FAILURE_COUNTS = {
    "maxfailures": "consecutive_5xx",
    "consecutive5xx": "consecutive_5xx",
    "consecutivegatewayfailure": "consecutive_gateway_failure",
}
_PERCENTAGES = {
    "enforcingconsecutive5xx": "enforcing_consecutive_5xx",
    "enforcingconsecutivegatewayfailure": "enforcing_consecutive_gateway_failure",
    "maxejectionpercent": "max_ejection_percent",
}
_DURATIONS = {"interval": "interval", "baseejectiontime": "base_ejection_time"}


def limits(given: Any) -> tuple[tuple[str, int], ...]:
    """Convert an upstream's limits to the fields of Envoy's circuit breaker."""
    if not given:
        return ()
    named = fields(given)
    return tuple(
        (envoy, limit)
        for name, envoy in _LIMITS.items()
        if (limit := as_number(named.get(name))) is not None
    )


def outliers(given: Any) -> tuple[tuple[str, Any], ...]:
    """Convert a passive health check to the fields of Envoy's outlier detection."""
    if not given:
        return ()
    named, detection = fields(given), dict[str, Any]()
    for name, envoy in _FAILURE_COUNTS.items():
        if failures := number(named, name):
            detection[envoy] = failures
    for name, envoy in _PERCENTAGES.items():
        if (percent := as_number(named.get(name), PERCENT)) is not None:
            detection[envoy] = percent
    for name, envoy in _DURATIONS.items():
        if duration := as_duration(named.get(name)):
            detection[envoy] = seconds(duration)
    return tuple(detection.items())


def seconds(duration: int) -> str:
    """Format nanoseconds as a protobuf JSON duration, such as ``1.5s``."""
    whole, rest = divmod(duration, SECOND)
    return f"{whole}.{rest:09d}".rstrip("0").rstrip(".") + "s"


def parse_custom_json(given: str, name: str) -> Plain:
    """Parse the JSON of an Envoy escape-hatch override, such as ``envoy_cluster_json``.

    ``name`` is the setting's name, for error messages. Raises ``ValueError`` unless the
    JSON is an object with a ``name`` field.
    """
    try:
        parsed: Any = json.loads(given)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{name}: {error}") from None
    if not table(parsed):
        raise ValueError(f"{name}: expected a JSON object")
    if not text(parsed, "name"):  # Envoy would reject the whole response
        raise ValueError(f"{name}: it has no name")
    return parsed
