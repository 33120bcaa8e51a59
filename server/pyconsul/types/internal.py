"""Records of the calls behind the UI (``Internal.*``)."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from pyconsul.types.config_entries import GatewayService
from pyconsul.types.messages import Row
from pyconsul.types.records import HealthCheck, NodeService, Record


class NodeInfo(Record, frozen=True, kw_only=True):
    """A node with everything on it, as ``internal/ui/nodes`` lists it."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    services: list[NodeService] = msgspec.field(default_factory=list[NodeService])
    checks: list[HealthCheck] = msgspec.field(default_factory=list[HealthCheck])


@dataclass(slots=True)
class ServiceDump:
    """``Internal.ServiceDump``: rows of ``CheckServiceNode`` by service name.

    ``gateways`` are the services behind every gateway.
    """

    rows: list[Row]
    gateways: list[GatewayService]


class Change(Record, frozen=True, kw_only=True):
    """Something that changed; ``at`` in nanoseconds since 1970.

    ``kind`` is ``check``, ``service``, ``node``, ``key``, ``lock`` or ``leader``.
    ``state`` is a check's new one, else what happened: ``registered``, ``removed``,
    ``written``, ``deleted``, ``taken``, ``released``, ``elected``. ``after`` is how
    long the state before lasted, 0 if nobody knows.
    """

    at: int = 0
    kind: str = ""
    state: str = ""
    name: str = ""
    node: str = ""
    service: str = ""
    after: int = 0


class Changes(Record, frozen=True, kw_only=True):
    """``Internal.Changes``: what one server remembers, the latest first.

    ``since`` is when a check's state last changed, by ``NODE/CHECK``; what is not in
    there has not changed since ``started``.
    """

    started: int = 0
    since: dict[str, int] = msgspec.field(default_factory=dict[str, int])
    changes: list[Change] = msgspec.field(default_factory=list[Change])


class RaftServer(Record, frozen=True, kw_only=True):
    """A server of the Raft configuration, as operators see it."""

    id: str = msgspec.field(name="ID", default="")
    node: str = ""
    address: str = ""
    leader: bool = False
    protocol_version: str = ""
    voter: bool = False


class RaftConfiguration(Record, frozen=True, kw_only=True):
    """The Raft configuration; Consul gives no index for it."""

    servers: list[RaftServer] = msgspec.field(default_factory=list[RaftServer])
    index: int = 0
