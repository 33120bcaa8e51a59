"""Envoy address messages and the selection of a service instance's address."""

from __future__ import annotations

import ipaddress
import re

from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.types.records import CheckServiceNode, ServiceAddress

_HOST_NAME = re.compile(r"(?=.*[a-z])[\w-]+(\.[\w-]+)*\.?", re.ASCII | re.IGNORECASE)
_IPV4 = re.compile(r"((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])\.){4}")
"""Matches an IPv4 address that has a dot appended.

This is much faster than parsing the address with ``ipaddress``.
"""


def is_ip(host: str) -> bool:
    """Return whether Envoy can parse ``host`` as an IP address."""
    if ":" not in host:
        return _IPV4.fullmatch(host + ".") is not None
    try:
        return ipaddress.IPv6Address(host).scope_id is None
    except ValueError:
        return False


def is_host_name(host: str) -> bool:
    """Return whether ``host`` is a DNS name, without a port or scheme."""
    return len(host) <= 253 and _HOST_NAME.fullmatch(host) is not None


def address(host: str, port: int) -> Plain:
    """Return the Envoy address message for a TCP host and port."""
    return {"socket_address": {"address": host, "port_value": port}}


def pipe(path: str, mode: int = 0) -> Plain:
    """Return the Envoy address message for a Unix socket with a file ``mode``."""
    return {"pipe": {"path": path, "mode": mode} if mode else {"path": path}}


def instance_address(instance: CheckServiceNode, *, wan: bool) -> tuple[str, int]:
    """Return a service instance's host and port.

    If ``wan`` is true, the instance's WAN address is preferred.
    """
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
    """Return an Envoy CIDR range; without ``length``, it covers only ``host``."""
    return {
        "address_prefix": host,
        "prefix_len": length or (128 if ":" in host else 32),
    }
