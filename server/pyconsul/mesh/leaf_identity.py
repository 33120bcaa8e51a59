"""The identities and DNS names that the mesh CA puts into a leaf certificate.

Proxies compare identities as text. A second spelling of an identity would not match the
intention that denies it, so the CA signs only the spelling that agents request: the
namespace ``default``, a lower-case trust domain and no needless percent escapes. DNS
names must be host names, which can have a wildcard or a port for ingress gateways.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from pyconsul.mesh.server_names import COMMON_NAME_MAX, ServerIdentity, is_server_name
from pyconsul_client.mesh.intentions import NAMESPACE
from pyconsul_client.mesh.names import (
    AgentName,
    Name,
    ServiceName,
    SpiffeError,
    parse_spiffe_uri,
)

if TYPE_CHECKING:
    from pyconsul.mesh.certificates import SigningRequest

_HOST = re.compile(r"[A-Za-z0-9_*.:\[\]-]+")
"""Consul's ingress gateways also request host names with a port."""


def requested_identity(
    request: SigningRequest, servers: ServerIdentity, servers_dns_name: str
) -> Name | ServerIdentity:
    """Return the identity that a CSR asks for; raises ``SpiffeError``.

    ``servers`` has the trust domain and the datacenter of the CA.
    """
    if len(request.uris) != 1:
        problem = "the certificate signing request must have one URI, not"
        raise SpiffeError(f"{problem} {len(request.uris)}")
    [uri] = request.uris
    if uri != servers.uri:
        return _canonical(uri, servers.trust_domain, servers.datacenter)
    # Any other name could be one that the RPC port accepts from a server.
    if request.addresses or request.dns_names != (servers_dns_name,):
        raise SpiffeError(f"a server's CSR must have only the name {servers_dns_name}")
    return servers


def _canonical(uri: str, domain: str, datacenter: str) -> Name:
    given = parse_spiffe_uri(uri)
    name = replace(given, trust_domain=domain)
    # An agent does not know the trust domain before its first certificate.
    is_agent = isinstance(name, AgentName)
    if not is_agent and given.trust_domain.lower() != domain:
        raise SpiffeError(
            "SPIFFE ID in CSR from a different trust domain: "
            f"{given.trust_domain}, we are {domain}"
        )
    if name.datacenter != datacenter:
        raise SpiffeError(
            "SPIFFE ID in CSR from a different datacenter: "
            f"{name.datacenter}, we are {datacenter}"
        )
    if isinstance(name, ServiceName) and name.namespace != NAMESPACE:
        raise SpiffeError(
            f"SPIFFE ID in CSR has the namespace {name.namespace!r}, but only "
            f"{NAMESPACE!r} is supported"
        )
    if uri != (given.uri if is_agent else name.uri):
        raise SpiffeError(f"SPIFFE ID in CSR must be spelled {name.uri}, not {uri}")
    return name


def check_host_names(
    request: SigningRequest, name: Name, dns_domain: str, datacenters: Collection[str]
) -> None:
    """Raise ``SpiffeError`` if a host name could pass for another identity."""
    for dns_name in request.dns_names:
        if is_server_name(dns_name, dns_domain, datacenters):
            raise SpiffeError(f"only servers may have the name {dns_name}")
        # Envoy matches an intention's source against DNS names as well as the URI.
        if not _HOST.fullmatch(dns_name):
            raise SpiffeError(f"DNS name in CSR is not a host name: {dns_name!r}")
    # Without DNS names, verifiers use the common name, which can lose its suffix.
    common_name = name.common_name.encode()[:COMMON_NAME_MAX].decode(errors="ignore")
    if is_server_name(common_name, dns_domain, ()):
        raise SpiffeError(f"only servers may have the name {common_name}")
