"""Host information for the configuration: host name, addresses and limits."""

from __future__ import annotations

import hashlib
import ipaddress
import socket
import uuid
from collections.abc import Sequence

from pyconsul.agent.metrics.host_info import host_identity
from pyconsul.config.addresses import HostFacts
from pyconsul_support.formats.sockaddr import Interface
from pyconsul_support.formats.sockaddr_attributes import rfc_networks
from pyconsul_support.platform.host import open_files_limit
from pyconsul_support.system.interfaces import interfaces


def host_facts() -> HostFacts:
    """Return the host name, addresses and open file limit that the configuration needs.

    The addresses are looked up only when they are used.
    """
    return HostFacts(
        socket.gethostname().strip(),
        private_ipv4,
        public_ipv6,
        interfaces,
        open_files_limit(),
    )


def private_ipv4() -> list[str]:
    """Return this host's private IPv4 addresses, except loopback and link-local."""
    blocks = rfc_networks("6890")
    addresses = [
        interface.address
        for interface in interfaces()
        if interface.ip.version == 4
        and _inside(interface, blocks)
        and not (interface.ip.ip.is_loopback or interface.ip.ip.is_link_local)
    ]
    return list(dict.fromkeys(addresses))


def public_ipv6() -> list[str]:
    """Return the public IPv6 addresses of this host."""
    blocks = (*rfc_networks("6890"), *rfc_networks("4291"))
    return [
        interface.address
        for interface in interfaces()
        if interface.ip.version == 6 and not _inside(interface, blocks)
    ]


def _inside(
    interface: Interface,
    blocks: Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network],
) -> bool:
    return any(interface.ip.ip in block for block in blocks)


def host_node_id() -> str:
    """Return a node ID derived from the machine's UUID, or ``""`` if it has none."""
    identity = host_identity()
    digest = hashlib.sha512(identity.encode()).digest()
    return str(uuid.UUID(bytes=digest[:16])) if identity else ""
