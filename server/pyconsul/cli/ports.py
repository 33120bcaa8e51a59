"""The default ports, for the manual's table and for the commands that print them."""

from __future__ import annotations

from typing import NamedTuple


class Port(NamedTuple):
    """A port or range, and the machines between which a firewall must allow it."""

    number: str
    protocols: tuple[str, ...]
    purpose: str
    source: str
    destination: str
    needed: str
    """When the port must be open."""

    @property
    def label(self) -> str:
        """The port in the notation of firewalls, such as ``8301/tcp, 8301/udp``."""
        return ", ".join(f"{self.number}/{protocol}" for protocol in self.protocols)


_TCP, _BOTH = ("tcp",), ("tcp", "udp")
_LOCAL = ("the same host", "all agents", "No")
_PROXIES = "hosts with proxies"
RPC = Port("8300", _TCP, "Server RPC and Raft", "all agents", "servers", "Always")
LAN = Port("8301", _BOTH, "LAN gossip", "all agents", "all agents", "Always")
WAN = Port("8302", _BOTH, "WAN gossip", "servers", "servers", "Always")
HTTPS = Port(
    "8501", _TCP, "HTTPS API", "administrators", "servers", "With `secure-init`"
)
GRPC_TLS = Port(
    "8503",
    _TCP,
    "gRPC with TLS",
    "cluster peers and dataplanes",
    "servers",
    "With `ports.grpc_tls`",
)
PORTS = (
    RPC,
    LAN,
    WAN,
    Port("8443", _TCP, "Gateways", "their callers", "gateways", "With gateways"),
    Port("8500", _TCP, "HTTP API and web UI", *_LOCAL),
    HTTPS,
    Port("8502", _TCP, "gRPC for Envoy", *_LOCAL),
    GRPC_TLS,
    Port("8600", _BOTH, "DNS", *_LOCAL),
    Port("21000-21255", _TCP, "Sidecar proxies", _PROXIES, _PROXIES, "With the mesh"),
    Port("21500-21755", _TCP, "Exposed health checks", "the same host", _PROXIES, "No"),
)
