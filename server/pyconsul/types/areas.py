"""Network areas: pairs of datacenters whose servers share a separate gossip pool."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record


class Area(Record, frozen=True, kw_only=True):
    """A network area as one datacenter stores it.

    The peer datacenter stores its own record for the same area.
    """

    id: str = msgspec.field(name="ID", default="")
    peer_datacenter: str = ""
    retry_join: list[str] = msgspec.field(default_factory=list[str])
    """Addresses that are retried while no server of the peer datacenter is alive."""
    use_tls: bool = msgspec.field(name="UseTLS", default=False)
    modify_index: int = 0


class DeclaredArea(msgspec.Struct, frozen=True, kw_only=True):
    """A network area in a server's configuration."""

    peer_datacenter: str = ""
    retry_join: Sequence[str] = ()
    use_tls: bool | None = None
    """``None`` keeps the stored setting, and gives a new area the server's default."""


class AreaRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Area.Apply``, which returns the area's ID.

    ``op`` is ``create``, ``update`` or ``delete``. Only ``use_tls`` can be updated.
    """

    op: str = ""
    area: Area = Area()
    default_tls: bool = msgspec.field(name="DefaultTLS", default=False)
    """Whether the server chooses ``use_tls`` for a new area."""


class AreaQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Area.Members`` and ``Area.List``.

    ``Area.List`` returns all areas if ``id`` is empty.
    """

    id: str = msgspec.field(name="ID", default="")


class AreaJoinRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Area.Join``, which returns one ``AreaJoin`` per address."""

    id: str = msgspec.field(name="ID", default="")
    addresses: list[str] = msgspec.field(default_factory=list[str])


class AreaJoin(Record, frozen=True, kw_only=True):
    """The result of joining one address; ``error`` is empty on success."""

    address: str = ""
    joined: bool = False
    error: str = ""


class AreaMember(Record, frozen=True, kw_only=True):
    """A server in a network area, as seen by the responding server.

    ``rtt`` is in nanoseconds: 0 for the responding server, and negative if unknown.
    """

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    addr: str = ""
    port: int = 0
    datacenter: str = ""
    role: str = ""
    build: str = ""
    protocol: int = 0
    status: str = ""
    rtt: int = msgspec.field(name="RTT", default=0)
