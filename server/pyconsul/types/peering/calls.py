"""The arguments and replies of the ``Peering`` RPC methods.

The field numbers are those of Consul's gRPC service ``PeeringService``.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from pyconsul.types.errors import NO_SERVICE, UNKNOWN_METHOD_PREFIX, ConsulError
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets

DISABLED = "peering must be enabled to use this endpoint"
ALL_PEERS = "mesh-gateway"
"""The ``kind`` that selects the trust bundles of all peers."""


def lacks_peering(error: ConsulError) -> bool:
    """Return whether a call failed because the servers have no peering."""
    reasons = DISABLED, UNKNOWN_METHOD_PREFIX, NO_SERVICE
    return any(reason in str(error) for reason in reasons)


class GenerateTokenRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Peering.GenerateToken``."""

    peer_name: Annotated[str, 1] = ""
    partition: Annotated[str, 2] = ""
    meta: Annotated[dict[str, str] | None, 5] = None
    server_external_addresses: Annotated[list[str] | None, 6] = None


@hide_secrets
class EstablishRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Peering.Establish``."""

    peer_name: Annotated[str, 1] = ""
    peering_token: Annotated[SecretStr, 2] = ""
    partition: Annotated[str, 3] = ""
    meta: Annotated[dict[str, str] | None, 4] = None


class PeeringDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Peering.Delete``."""

    name: Annotated[str, 1] = ""
    partition: Annotated[str, 2] = ""


@hide_secrets
class ExchangeSecretRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Peering.ExchangeSecret``, which a dialer sends to the acceptor."""

    peer_id: Annotated[str, 1] = msgspec.field(name="PeerID", default="")
    establishment_secret: Annotated[SecretStr, 2] = ""


class PeeringQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for the reads about the peering ``name``, or about all peerings."""

    name: Annotated[str, 1] = ""
    partition: Annotated[str, 2] = ""


class TrustBundlesQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Peering.TrustBundles``; ``kind`` is empty or ``mesh-gateway``.

    With either kind, Consul requires ``service:write`` on ``service_name``.
    """

    service_name: Annotated[str, 1] = ""
    partition: Annotated[str, 3] = ""
    kind: Annotated[str, 4] = ""


class Consumers(Record, frozen=True, kw_only=True):
    """The peers that a service is exported to, sorted by name."""

    peers: Annotated[list[str] | None, 1] = None


class ImportedService(Record, frozen=True, kw_only=True):
    """A service that has instances in the catalog of a peer."""

    service: str = ""
    source_peer: str = ""


class ResolvedExport(Record, frozen=True, kw_only=True):
    """An exported service, after wildcards have been expanded."""

    service: Annotated[str, 1] = ""
    consumers: Annotated[Consumers, 3] = Consumers()
