"""SPIFFE IDs of services and agents, re-exported from the client library."""

from pyconsul_client.mesh.names import (
    AgentName,
    Name,
    ServiceName,
    SpiffeError,
    cluster_of,
    parse_spiffe_uri,
    trust_domain,
)

__all__ = [
    "AgentName",
    "Name",
    "ServiceName",
    "SpiffeError",
    "cluster_of",
    "parse_spiffe_uri",
    "trust_domain",
]
