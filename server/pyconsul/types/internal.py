"""Records for the ``Internal.*`` RPC methods that the web UI uses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import msgspec

from pyconsul.types.config_entries import GatewayService
from pyconsul.types.field_table import Trait
from pyconsul.types.messages import QueryOptions, Row
from pyconsul.types.records import HealthCheck, NodeService, Record


class NodeInfo(Record, frozen=True, kw_only=True):
    """A node with its services and checks, as ``internal/ui/nodes`` lists it."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    services: list[NodeService] = msgspec.field(default_factory=list[NodeService])
    checks: list[HealthCheck] = msgspec.field(default_factory=list[HealthCheck])


class CatalogProxyRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Internal.CatalogProxy``; it has the node's name or its ID."""

    node: str = ""
    node_id: str = msgspec.field(name="NodeID", default="")
    service_id: str = msgspec.field(name="ServiceID", default="")


class CatalogProxy(Record, frozen=True, kw_only=True):
    """A proxy with its central configuration, and the name of its node.

    Without a ``service``, ``has_node`` tells whether at least the node exists.
    """

    has_node: bool = False
    node: str = ""
    service: NodeService | None = None


@dataclass(slots=True)
class ServiceDump:
    """Reply of ``Internal.ServiceDump``: all service instances and gateway services.

    ``rows`` holds ``CheckServiceNode`` rows, sorted by service name. Each item of
    ``gateways`` associates a gateway with one service that the gateway serves.
    """

    rows: list[Row]
    gateways: list[GatewayService]
    service_count: int = 0
    """The number of all services, if ``only_affected`` has reduced ``rows``."""


class RaftServer(Record, frozen=True, kw_only=True):
    """A Raft peer, as ``Operator.RaftGetConfiguration`` reports it."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    leader: bool = False
    protocol_version: str = ""
    voter: bool = False
    last_index: Annotated[int, Trait.NEWER] = 0
    """The server's last Raft log index as autopilot last saw it, or 0 if unknown."""


class RaftConfiguration(Record, frozen=True, kw_only=True):
    """The servers in the Raft configuration.

    Consul does not set the ``index`` field.
    """

    servers: list[RaftServer] = msgspec.field(default_factory=list[RaftServer])
    index: int = 0
