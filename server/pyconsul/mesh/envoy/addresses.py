"""Envoy address messages and the selection of a service instance's address."""

from __future__ import annotations

from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.types.records import CheckServiceNode, ServiceAddress


def address(host: str, port: int) -> Plain:
    """Return the address of a TCP socket."""
    return {"socket_address": {"address": host, "port_value": port}}


def pipe(path: str) -> Plain:
    """Return the address of a Unix socket."""
    return {"pipe": {"path": path}}


def instance_address(instance: CheckServiceNode, *, wan: bool) -> tuple[str, int]:
    """Return an instance's host and port, preferring its WAN address if ``wan``."""
    node, service = instance.node, instance.service
    host, port = service.address or node.address, service.port
    if not wan:
        return host, port
    tagged: ServiceAddress | None = (service.tagged_addresses or {}).get("wan")
    if tagged is not None and tagged.address:
        return tagged.address, tagged.port or port
    if not service.address:
        host = (node.tagged_addresses or {}).get("wan") or host
    return host, port


def prefix(host: str, length: int = 0) -> Plain:
    """Return a CIDR range; without ``length``, it covers only ``host``."""
    return {
        "address_prefix": host,
        "prefix_len": length or (128 if ":" in host else 32),
    }
