"""The identity of servers, and their DNS names, which the mesh CA must never sign.

Servers trust the mesh CA when ``auto_encrypt`` is enabled. A peer with a certificate
for ``server.DATACENTER.DOMAIN`` could therefore send Raft messages or impersonate a
server.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

WAN_FEDERATION_META_KEY = "consul-wan-federation"
"""The service meta key that makes a mesh gateway route these names."""
COMMON_NAME_MAX = 64
"""The bytes that X.509 allows in a common name; longer ones are truncated."""
ANY_SERVER = "*"
"""Takes the place of the node in a WAN member's name if any server will do."""
_LOOKUP_LABELS = frozenset(
    ("addr", "api-gateway", "connect", "ingress", "node", "query", "service", "virtual")
)
"""The labels that select a DNS lookup type, as in ``*.ingress.consul``.

They are not treated as datacenter names.
"""
_NAME_END = re.compile(r"[^!-~]|:")  # Some verifiers stop at a NUL, a space or a port.


class ServerIdentity(NamedTuple):
    """The mesh identity that a datacenter's servers present to cluster peers."""

    trust_domain: str
    datacenter: str
    common_name: str = "server.peering"

    @property
    def uri(self) -> str:
        """The servers' SPIFFE URI."""
        return f"spiffe://{self.trust_domain}/agent/server/dc/{self.datacenter}"


def is_server_name(name: str, domain: str, datacenters: Collection[str]) -> bool:
    """Return whether a certificate's DNS name could identify a Consul server.

    A server's name has the form ``server.DATACENTER.DOMAIN``. ``name``, which can
    contain wildcards, counts as a server's name in each of these cases:

    - DOMAIN is ``consul`` or the configured ``domain``. Any DATACENTER counts, because
      a datacenter can be added while the certificate is valid.
    - DATACENTER is in ``datacenters``. Any DOMAIN counts.
    """
    labels = _NAME_END.split(name.strip().lower())[0].rstrip(".").split(".")
    # Consul also uses NODE.server.DATACENTER.DOMAIN.
    for start in (0, 1):
        if len(labels) < start + 2 or not _matches(labels[start], "server"):
            continue
        datacenter, rest = labels[start + 1], labels[start + 2 :]
        if any(_matches(datacenter, dc) for dc in datacenters):
            return True
        if datacenter not in _LOOKUP_LABELS and any(
            len(rest) == len(suffix) and all(map(_matches, rest, suffix, strict=False))
            for suffix in (domain.lower().strip(".").split("."), ["consul"])
        ):
            return True
    return False


def _matches(pattern: str, label: str) -> bool:
    """Return whether a DNS label matches a pattern.

    Everything from the first to the last ``*`` in the pattern counts as one wildcard.
    """
    head, star, _ = pattern.partition("*")
    if not star:
        return pattern == label
    return label.startswith(head) and label.endswith(pattern.rpartition("*")[2])


def server_name(datacenter: str, domain: str, node: str = "") -> str:
    """Return the name of a datacenter's servers or, with ``node``, of one of them."""
    name = f"server.{datacenter}.{domain.strip('.')}"
    return (f"{node}.{name}" if node else name).lower()


def covers(names: Collection[str], host: str) -> bool:
    """Return whether one of a certificate's lower-case DNS names matches ``host``."""
    return host in names or f"*.{host.partition('.')[2]}" in names
