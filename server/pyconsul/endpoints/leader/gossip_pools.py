"""The interfaces through which leader routines use gossip pools and other servers."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec

from pyconsul.serf.consul import PYCONSUL_TAG, server_info
from pyconsul.serf.keys import KeyResponse
from pyconsul.serf.member import Member, Status
from pyconsul.types.areas import AreaJoin, DeclaredArea
from pyconsul.types.coordinates import Coord
from pyconsul.types.messages import Reply
from pyconsul_support.formats.host_port import join_host_port


class Pool(Protocol):
    """A gossip pool that includes this server."""

    def members(self) -> Sequence[Member]:
        """Return all known members, including failed members and members that left."""
        ...

    def servers(self) -> Sequence[Member]:
        """Return the members that are servers, without a scan of all members."""
        ...

    async def current_tags(self, member: Member, timeout_s: float) -> Mapping[str, str]:
        """Request a member's tags from the member itself; return none on failure."""
        ...

    def probe_former_members(
        self, hosts: Mapping[str, str], on_silent: Callable[[str], None]
    ) -> None:
        """Probe those of the named hosts that were members only before a restart.

        ``on_silent`` receives the name of each that does not respond. Every call
        replaces the previous one.
        """
        ...

    def coordinate_of(self, name: str) -> Coord | None:
        """Return a member's network coordinate, or ``None`` if it is unknown."""
        ...

    def round_trips_to(self, name: str) -> Sequence[float]:
        """Return the latest measured RTTs to a member in seconds (WAN pools only)."""
        ...

    def user_event(self, name: str, payload: bytes) -> None:
        """Broadcast a user event; raises ``ConsulError`` if it is too large."""
        ...

    def force_leave(self, name: str, prune: bool = False) -> None:
        """Change a failed member's status to left."""
        ...

    async def key_operation(
        self, operation: str, key: str, relay_factor: int = 0
    ) -> KeyResponse:
        """Run a keyring operation on all members and return their combined response.

        ``operation`` is ``list``, ``install``, ``use`` or ``remove``.
        """
        ...


class SegmentPools(Protocol):
    """An agent's LAN gossip pools, one per network segment."""

    @property
    def pools(self) -> Mapping[str, Pool]:
        """The pools by segment name; the default segment has an empty name."""
        ...

    def members(self) -> Sequence[Member]:
        """Return the members of all segments, without duplicates."""
        ...

    def servers(self) -> Sequence[Member]:
        """Return the members that are servers, without a scan of all members."""
        ...


class AreaPools(Protocol):
    """The gossip pools of this server's network areas."""

    @property
    def pools(self) -> Mapping[str, Pool]:
        """The running gossip pools, by area ID."""
        ...

    @property
    def declared(self) -> Mapping[str, DeclaredArea]:
        """The areas in this server's configuration, by peer datacenter."""
        ...

    @property
    def requires_tls(self) -> bool:
        """Whether this server's RPC port rejects plaintext connections."""
        ...

    async def pool(self, area_id: str) -> Pool:
        """Return the gossip pool of a network area.

        Raises ``ConsulError`` if the pool is unavailable.
        """
        ...

    async def join(self, area_id: str, addresses: Sequence[str]) -> list[AreaJoin]:
        """Join an area's gossip pool and return one result per address.

        Raises ``ConsulError`` if the pool is unavailable.
        """
        ...


class Remote(Protocol):
    """An RPC client that calls other servers by their ``ip:port`` RPC address."""

    def call(
        self, address: str, method: str, args: Any, *, timeout_s: float
    ) -> Future[Reply]:
        """Call a method on one server; the future fails with a ``ConsulError``."""
        ...


class ServerPools(NamedTuple):
    """A server's gossip pools, and its RPC client for calls to other servers."""

    lan: Pool
    wan: Pool | None
    segments: SegmentPools
    areas: AreaPools
    remote: Remote | None


class ServerMember(msgspec.Struct, frozen=True, kw_only=True):
    """A gossip member that is a server, with its Serf tags parsed.

    ``address`` is the server's RPC address as ``ip:port``. ``expect`` is its
    ``bootstrap_expect`` value, or 0 if it advertises none.
    """

    id: str
    name: str
    address: str
    port: int
    status: Status
    version: str = ""
    pyconsul: str = ""
    """The server's pyconsul version, or empty for Consul and pyconsul 0.1."""
    bootstrap: bool = False
    expect: int = 0
    read_replica: bool = False


def server_of(member: Member, datacenter: str) -> ServerMember | None:
    """Return the server that a gossip member's tags describe.

    Returns ``None`` if the member is not a server of ``datacenter``. As in Consul, a
    server with invalid numeric tags is ignored.
    """
    info = server_info(member)
    if info is None or info.datacenter != datacenter:
        return None
    return ServerMember(
        id=info.id,
        name=info.name,
        address=join_host_port(info.host, info.port),
        port=info.port,
        status=info.status,
        version=member.tags.get("build", "").partition(":")[0],
        pyconsul=member.tags.get(PYCONSUL_TAG, ""),
        bootstrap=info.bootstrap,
        expect=info.expect,
        read_replica=info.non_voter,
    )
