"""The stored records of cluster peering."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated

import msgspec

from pyconsul.types.gotime import Time
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets

UNHEALTHY_AFTER_S = 120
"""Seconds without a stream after which a peering counts as unhealthy, as in Consul."""


class PeeringState(IntEnum):
    """The state of a peering. Only the leader knows ``ACTIVE`` and ``FAILING``."""

    UNDEFINED = 0
    PENDING = 1
    ESTABLISHING = 2
    ACTIVE = 3
    FAILING = 4
    DELETING = 5
    TERMINATED = 6


class RemoteLocality(Record, frozen=True, kw_only=True):
    """The region and zone of a peer's servers."""

    region: Annotated[str, 1] = ""
    zone: Annotated[str, 2] = ""


class RemoteInfo(Record, frozen=True, kw_only=True):
    """The location of a peer, as the peer reports it."""

    partition: Annotated[str, 1] = ""
    datacenter: Annotated[str, 2] = ""
    locality: Annotated[RemoteLocality | None, 3] = None


class StreamStatus(Record, frozen=True, kw_only=True):
    """The leader's view of a stream. Consul lacks the fields without a number."""

    imported_services: Annotated[list[str] | None, 1] = None
    exported_services: Annotated[list[str] | None, 2] = None
    last_heartbeat: Annotated[Time, 3] = Time(0)
    last_receive: Annotated[Time, 4] = Time(0)
    last_send: Annotated[Time, 5] = Time(0)
    last_error: str = ""
    """Why a ``FAILING`` peering has no stream."""
    stale_since: Time = Time(0)
    """Since when the imported data of a ``FAILING`` peering has not been updated."""
    rejected: list[str] | None = None
    """The resources that either side has rejected, each with the reason."""


class Peering(Record, frozen=True, kw_only=True):
    """A connection to another cluster; ``state`` is a ``PeeringState``."""

    id: Annotated[str, 1] = msgspec.field(name="ID", default="")
    name: Annotated[str, 2] = ""
    partition: Annotated[str, 3] = ""
    deleted_at: Annotated[Time, 4] = Time(0)
    meta: Annotated[dict[str, str] | None, 5] = None
    state: Annotated[int, 6] = PeeringState.UNDEFINED
    peer_id: Annotated[str, 7] = msgspec.field(name="PeerID", default="")
    """The ID of the acceptor's record, which only the dialer knows."""
    peer_ca_pems: Annotated[list[str] | None, 8] = msgspec.field(
        name="PeerCAPems", default=None
    )
    peer_server_name: Annotated[str, 9] = ""
    peer_server_addresses: Annotated[list[str] | None, 10] = None
    create_index: Annotated[int, 11] = 0
    modify_index: Annotated[int, 12] = 0
    stream_status: Annotated[StreamStatus | None, 13] = None
    """Set only in the replies to reads."""
    remote: Annotated[RemoteInfo | None, 17] = None
    manual_server_addresses: Annotated[list[str] | None, 18] = None

    @property
    def is_dialer(self) -> bool:
        """Whether this cluster opens the stream."""
        return bool(self.peer_server_addresses or self.manual_server_addresses)

    @property
    def dial_addresses(self) -> list[str]:
        """The addresses at which a dialer reaches the peer."""
        return self.manual_server_addresses or self.peer_server_addresses or []

    @property
    def is_active(self) -> bool:
        """Whether neither cluster has deleted the peering."""
        return not self.deleted_at and self.state != PeeringState.TERMINATED


class TrustBundle(Record, frozen=True, kw_only=True):
    """The trust domain and the root certificates of a peer's mesh."""

    trust_domain: Annotated[str, 1] = ""
    peer_name: Annotated[str, 2] = ""
    partition: Annotated[str, 3] = ""
    root_pems: Annotated[list[str] | None, 4] = msgspec.field(
        name="RootPEMs", default=None
    )
    exported_partition: Annotated[str, 5] = ""
    create_index: Annotated[int, 6] = 0
    modify_index: Annotated[int, 7] = 0


class PeerMeta(Record, frozen=True, kw_only=True):
    """How to reach an imported mesh service; it is a proxy's ``Connect.PeerMeta``."""

    sni: Annotated[list[str] | None, 1] = msgspec.field(name="SNI", default=None)
    spiffe_id: Annotated[list[str] | None, 2] = msgspec.field(
        name="SpiffeID", default=None
    )
    protocol: Annotated[str, 3] = ""


@hide_secrets
class Secret(Record, frozen=True, kw_only=True):
    """A message that holds one secret."""

    secret: Annotated[SecretStr, 1] = ""


class StreamSecrets(Record, frozen=True, kw_only=True):
    """The secret that opens a stream, and its successor until that is first used."""

    active: Annotated[str, 1] = ""
    pending: Annotated[str, 2] = ""


class PeeringSecrets(Record, frozen=True, kw_only=True):
    """The secrets of a peering; ``peering_id`` is the ID of the local record."""

    peering_id: Annotated[str, 1] = ""
    establishment: Annotated[Secret | None, 2] = None
    stream: Annotated[StreamSecrets | None, 3] = None
