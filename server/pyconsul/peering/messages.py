"""The protobuf messages of the gRPC service ``peerstream.PeerStreamService``."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from pyconsul.lib.grpc import Status
from pyconsul.types.peering.records import RemoteInfo
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets

_PACKAGE = "hashicorp.consul.internal."
_URL = "type.googleapis.com/" + _PACKAGE
EXCHANGE_PATH = f"/{_PACKAGE}peerstream.PeerStreamService/ExchangeSecret"
STREAM_PATH = f"/{_PACKAGE}peerstream.PeerStreamService/StreamResources"
UPSERT = 1
LIST_ID, BUNDLE_ID, ADDRESSES_ID = "exported-service-list", "roots", "server-addrs"
"""The resource IDs of the types that have a single resource."""


class ResourceType(StrEnum):
    """The URL of a type of replicated resource, in the order of subscription."""

    SERVICE = _URL + "peerstream.ExportedService"
    SERVICE_LIST = _URL + "peerstream.ExportedServiceList"
    TRUST_BUNDLE = _URL + "peering.PeeringTrustBundle"
    SERVER_ADDRESSES = _URL + "peering.PeeringServerAddresses"


class StreamError(Exception):
    """A call between peers has ended, or must end, with a gRPC status."""

    def __init__(self, status: Status, text: str) -> None:
        super().__init__(text)
        self.status = status


@hide_secrets
class Open(Record, frozen=True, kw_only=True):
    """The dialer's first message; ``peer_id`` is the ID of the acceptor's record."""

    peer_id: Annotated[str, 1] = ""
    secret: Annotated[SecretStr, 2] = ""
    remote: Annotated[RemoteInfo | None, 3] = None


class ErrorDetail(Record, frozen=True, kw_only=True):
    """The reason for a NACK."""

    code: Annotated[int, 1] = 0
    message: Annotated[str, 2] = ""


class Request(Record, frozen=True, kw_only=True):
    """A subscription, or with a nonce the ACK or NACK of a response."""

    peer_id: Annotated[str, 1] = ""
    nonce: Annotated[str, 2] = ""
    url: Annotated[str, 3] = ""
    error: Annotated[ErrorDetail | None, 5] = None


class Payload(Record, frozen=True, kw_only=True):
    """A ``google.protobuf.Any``."""

    url: Annotated[str, 1] = ""
    value: Annotated[bytes, 2] = b""


class Response(Record, frozen=True, kw_only=True):
    """The whole current content of one resource."""

    nonce: Annotated[str, 1] = ""
    url: Annotated[str, 2] = ""
    id: Annotated[str, 3] = ""
    payload: Annotated[Payload | None, 4] = None
    operation: Annotated[int, 5] = 0


class Signal(Record, frozen=True, kw_only=True):
    """A message without fields."""


class ReplicationMessage(Record, frozen=True, kw_only=True):
    """A message of the stream; exactly one field is set."""

    open: Annotated[Open | None, 1] = None
    request: Annotated[Request | None, 2] = None
    response: Annotated[Response | None, 3] = None
    terminated: Annotated[Signal | None, 4] = None
    heartbeat: Annotated[Signal | None, 5] = None


class Strings(Record, frozen=True, kw_only=True):
    """An ``ExportedServiceList`` or ``PeeringServerAddresses`` resource."""

    values: Annotated[list[str] | None, 1] = None
