"""The network areas of this server, with one gossip pool per area.

Each server watches the area records in its state store. It opens a pool when an area is
created and leaves the pool when the area is deleted. Servers in the local datacenter
join each other automatically. The peer datacenter needs to be joined only once, through
the address of one of its servers, because ``area_records.py`` then stores all of them.

A server dials a stored address only if it has seen a member there itself, which its
Serf snapshot records. The stored addresses also reach every cluster that restores a
backup, and such a copy must not join the original's peer. For the same reason, a
restored area has only the ``RetryJoin`` addresses in this server's configuration.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence

from pyconsul.agent.cluster.pool_options import area_options
from pyconsul.agent.cluster.pools import log_members, retry_delay_s
from pyconsul.agent.cluster.server_lookup import in_area, join_neighbours
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.federation.areas import (
    PREFIX,
    SERVERS_PREFIX,
    has_created,
    has_learned_servers,
    remembered_servers,
    stored_areas,
)
from pyconsul.lib.operations import OperationGroup
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.net.gossip.addresses import AddressError, resolve
from pyconsul.net.gossip.options import PoolEvent
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.gossip.rpc_port import (
    NO_AREAS,
    RpcPortTransport,
    read_hello,
    reject_hello,
)
from pyconsul.net.tls import check_names
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.store import StateStore
from pyconsul.types.areas import Area, AreaJoin, DeclaredArea
from pyconsul.types.errors import ConsulError, StartError
from pyconsul_support.formats.host_port import join_host_port

RECONCILE_S = 30.0
"""Seconds between periodic updates of the network areas' gossip pools.

An update opens and closes pools to match the stored areas, and joins missing servers.
"""
OPEN_S = 5.0
"""Seconds to wait for an area's record to be replicated to this server."""
NO_TLS = (
    "The area requires TLS, but this server has no cert_file with a ca_file. "
    "Configure both, or set UseTLS to false to join over plaintext connections"
)
NOT_STORED = (
    "The area is in this server's configuration, but the leader has not created it. "
    "Add it to 'areas' on every server, and reload them"
)
NOT_SEEN = (
    "This server has never been connected to the peer's servers, for example because "
    "it was restored from a snapshot. If this cluster is not a copy and the peer is "
    "reachable, run 'pyconsul operator area join'"
)

OnMembers = Callable[[str, MemberEvent], None]
"""A callback that receives an area ID and a membership event in that area."""


class Areas:
    """Keeps a gossip pool open for each network area.

    This class implements the ``AreaPools`` interface.
    """

    def __init__(
        self,
        config: AgentConfig,
        state: StateStore,
        neighbours: Callable[[], Sequence[Member]],
        on_members: OnMembers,
        tls: AgentTls,
    ) -> None:
        """Create the manager of the network areas' gossip pools; no pool is opened.

        The function ``neighbours`` returns the members of the LAN pool. The callback
        ``on_members`` receives the membership events of each area.
        """
        self._config = config
        self._state = state
        self._neighbours = neighbours
        self._on_members = on_members
        self._tls = tls
        self._open: dict[str, _OpenArea] = {}
        self._without_tls: dict[str, Area] = {}
        """Areas whose pools stay closed because they need TLS, which is not set up."""
        self._openings = OperationGroup(
            "network-area-open",
            "cannot open network area",
            "id",
            lifetime="owner",
            level=logging.ERROR,
            reveals="",
        )
        self._not_stored = OperationGroup(
            "network-area-create",
            "network area is missing",
            "datacenter",
            lifetime="owner",
            reveals="",
        )
        self.declared = _by_peer(config)
        """The areas in this server's configuration, by peer datacenter."""
        self.updated = asyncio.Event()
        """Set when a record, the configuration or an area's members have changed."""
        self._changed = asyncio.Event()
        self._is_current = False
        """Whether the open areas match the stored records."""
        self._reconciled = asyncio.Condition()
        self._closing: dict[str, asyncio.Task[None]] = {}

    @property
    def pools(self) -> Mapping[str, GossipPool]:
        """The open gossip pools by area ID."""
        return {area_id: opened.pool for area_id, opened in self._open.items()}

    def retrying_pools(self) -> list[GossipPool]:
        """Return the pools that would find their peer after a restore."""
        return [
            opened.pool
            for opened in self._open.values()
            if self._declared_addresses(opened.peer)
        ]

    def _declared_addresses(self, peer: str) -> Sequence[str]:
        return self.declared.get(peer, DeclaredArea()).retry_join

    @property
    def connections(self) -> int:
        """The number of outgoing gossip connections to other servers."""
        return sum(opened.port.outgoing for opened in self._open.values())

    @property
    def requires_tls(self) -> bool:
        """Whether this server's RPC port rejects plaintext connections."""
        return self._tls.verify_incoming

    def servers_to_remember(self, area_id: str) -> list[str]:
        """Return the addresses at which an area finds its peer after a restart."""
        stored = remembered_servers(self._state, area_id)
        area = self._open.get(area_id)
        return stored if area is None else area.peer_servers(stored)

    def names_at(self, host: str, port: int) -> Sequence[str]:
        """Return the certificate name to expect from the server at an address.

        The result is empty unless that server belongs to the peer datacenter of a
        network area that uses TLS. The local servers are members of the area too.
        """
        for area in self._open.values():
            if area.record.use_tls:
                for member in area.pool.members():
                    is_local = member.tags.get("dc") == self._config.datacenter
                    if not is_local and (member.host, member.port) == (host, port):
                        return area.names[:1]
        return ()

    async def pool(self, area_id: str) -> GossipPool:
        """Return an area's gossip pool; raise ``ConsulError`` if it is not open."""
        return (await self._opened(area_id)).pool

    async def join(self, area_id: str, addresses: Sequence[str]) -> list[AreaJoin]:
        """Join a network area through each address; return one result per address."""
        area = await self._opened(area_id)
        return [await area.join(address) for address in addresses]

    async def _opened(self, area_id: str) -> _OpenArea:
        def decided() -> bool:
            known = area_id in self._open or area_id in self._without_tls
            return known and self._is_current

        try:
            async with asyncio.timeout(OPEN_S), self._reconciled:
                await self._reconciled.wait_for(decided)
        except TimeoutError:
            raise ConsulError("This server does not have the area yet") from None
        if area_id in self._without_tls:
            raise ConsulError(NO_TLS)
        return self._open[area_id]

    # -- records and neighbours

    def fire(self) -> None:
        """Schedule an update of the open gossip pools after an area has changed."""
        self._is_current = False
        self._changed.set()

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply a reloaded ``areas`` setting."""
        self.declared = _by_peer(config)
        self.fire()

    def look_for_neighbours(self) -> None:
        """Try again to add this datacenter's servers to each network area.

        This method is called after a server has joined the LAN pool.
        """
        for area in self._open.values():
            area.again.set()

    async def run(self) -> None:
        """Keep the open pools in sync with the stored areas until cancelled."""
        try:
            while True:
                self._changed.clear()
                for prefix in (PREFIX, SERVERS_PREFIX):
                    for cell in self._state.kv_list(prefix).cells:
                        cell.subscribe(self)
                await self._reconcile(stored_areas(self._state))
                await wait_for_event(self._changed, RECONCILE_S)
                self._report_not_stored()
        finally:
            await asyncio.gather(*(area.stop() for area in self._open.values()))
            closing = list(self._closing.values())
            for task in closing:
                task.cancel()
            await asyncio.gather(*closing, return_exceptions=True)

    def _report_not_stored(self) -> None:
        peers = {area.peer_datacenter for area in stored_areas(self._state)}
        missing = dict.fromkeys(self.declared.keys() - peers, NOT_STORED)
        # While records change, the log might still be loading.
        if not (missing and self._changed.is_set()):
            self._not_stored.report_round(missing)

    async def _reconcile(self, stored: Sequence[Area]) -> None:
        has_tls, known = self._tls.complete, {record.id for record in stored}
        wanted = {
            record.id: record for record in stored if has_tls or not record.use_tls
        }
        self._without_tls = {
            record.id: record for record in stored if record.id not in wanted
        }
        peers = {record.peer_datacenter for record in wanted.values()}
        for area_id in self._open.keys() - wanted.keys():
            area = self._open.pop(area_id)
            # After a restore, the same area can have another ID, and this server stays.
            leaving = area.close(
                leave=area.peer not in peers, forget=area_id not in known
            )
            self._closing[area_id] = asyncio.create_task(leaving)
        for area_id, area in wanted.items():
            before = self._open.get(area_id)
            if before is not None:
                if before.record.use_tls == area.use_tls:
                    continue
                del self._open[area_id]
                before.end_paths()
                await before.stop()
            if closing := self._closing.get(area_id):
                await asyncio.wait([closing])
            await self._start(area, before.seen if before else ())
        self._closing = {
            area_id: task for area_id, task in self._closing.items() if not task.done()
        }
        self._openings.retain(known.__contains__)
        for area_id, opened in self._open.items():
            remembered = remembered_servers(self._state, area_id)
            if has_learned_servers(self._state, area_id):
                opened.seen.update(remembered)  # This server can be a replacement.
            opened.record = record = wanted[area_id]
            if has_created(self._state, record):
                opened.use_addresses(record.retry_join, remembered)
            else:
                opened.use_addresses(self._declared_addresses(opened.peer), remembered)
        self.updated.set()
        self._is_current = not self._changed.is_set()
        async with self._reconciled:
            self._reconciled.notify_all()

    async def _start(self, area: Area, seen: Iterable[str]) -> None:
        opening = _OpenArea(
            self._config, area, self._tls, self._neighbours, self._on_area_members
        )
        opening.seen.update(seen)
        try:
            await opening.start()
        except StartError as error:  # the next reconciliation retries
            self._openings.failed(area.id, error)
        else:
            self._openings.succeeded(area.id)
            self._open[area.id] = opening

    def _on_area_members(self, area_id: str, event: MemberEvent) -> None:
        self._on_members(area_id, event)
        self.updated.set()

    async def leave(self) -> None:
        """Leave all area pools gracefully when the agent shuts down."""
        await asyncio.gather(*(area.pool.leave() for area in self._open.values()))

    # -- inbound connections

    async def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve an inbound area gossip connection on the RPC port."""
        hello, own = await read_hello(reader), self._config.datacenter
        if own not in (hello.from_, hello.to):
            reject_hello(writer, f'This is datacenter "{own}", not "{hello.to}"')
            return
        peer = hello.to if hello.from_ == own else hello.from_
        areas = [
            one for one in stored_areas(self._state) if one.peer_datacenter == peer
        ]
        if not areas:
            reject_hello(writer, f'No area with datacenter "{peer}"')
            return
        try:
            area = await self._opened(areas[0].id)
        except ConsulError as error:
            reject_hello(writer, str(error))
            return
        secured = writer.get_extra_info("ssl_object")
        # A client agent's certificate is also valid on this port.
        if not (area.record.use_tls or (self.requires_tls and self._tls.names())):
            reason = ""
        elif secured is None:
            reason = f'The area with datacenter "{peer}" accepts only TLS'
        else:
            reason = check_names(secured, area.names)
        if reason:
            reject_hello(writer, reason)
        else:
            await area.port.accept(hello, reader, writer)


def _address(member: Member) -> str:
    return join_host_port(member.host, member.port)


def _by_peer(config: AgentConfig) -> dict[str, DeclaredArea]:
    return {area.peer_datacenter: area for area in config.areas}


def _ignore(area_id: str, event: MemberEvent) -> None:
    """Discard a gossip membership event of a network area.

    This replaces an area's event callback once the server stops routing RPC calls
    through that area.
    """


class _OpenArea:
    """The gossip pool of one network area, and the task that joins servers to it."""

    def __init__(
        self,
        config: AgentConfig,
        area: Area,
        own: AgentTls,
        neighbours: Callable[[], Sequence[Member]],
        on_members: OnMembers,
    ) -> None:
        """Create a network area's gossip pool without starting it.

        ``own`` holds this agent's TLS contexts. The function ``neighbours`` returns the
        members of the LAN pool, and ``on_members`` receives the area's membership
        events.
        """
        self.record = area
        self.peer = area.peer_datacenter
        self.names = [
            f"server.{datacenter}.{config.domain.rstrip('.')}"
            for datacenter in (self.peer, config.datacenter)
        ]
        """The certificate names of the servers in both datacenters."""

        def names(host: str, port: int) -> Sequence[str] | None:
            # Without UseTLS, gossip is secured like the server's other RPC traffic.
            return self.names if area.use_tls or own.names() else own.names()

        tls = own.outgoing(names)
        self.port = RpcPortTransport(
            config.datacenter,
            self.peer,
            config.ports.server,
            tls,
        )
        self.again = asyncio.Event()
        """Set this event to retry joining local servers immediately."""
        self.pool = GossipPool(
            area_options(config, area, use_tls=own.complete),
            self._on_event,
            carrier=self.port,
        )
        self._id = area.id
        self.seen: set[str] = set()
        """The addresses at which this server has had a member of the area."""
        self.retry_join: Sequence[str] = []
        self._stored: Sequence[str] = []
        self._departed: set[str] = set()
        """The addresses of the peer's servers that left since one of them joined."""
        self._neighbours = neighbours
        self._on_members = on_members
        self._tasks = Tasks()

    async def start(self) -> None:
        """Start the area's gossip pool and the task that joins other servers to it.

        Raises ``StartError`` if the pool cannot be started.
        """
        await self.pool.start()
        self.seen.update(join_host_port(*one) for one in self.pool.former_addresses)
        self._tasks.start(self._keep_joining())

    async def stop(self) -> None:
        """Stop the area's gossip pool without announcing a leave."""
        await self._tasks.stop()
        await self.pool.stop()

    def use_addresses(self, retry_join: Sequence[str], stored: Sequence[str]) -> None:
        """Set the addresses to join while no server of the peer is alive."""
        if (retry_join, stored) != (self.retry_join, self._stored):
            self.retry_join, self._stored = retry_join, stored
            self.again.set()

    def peer_servers(self, stored: Sequence[str]) -> list[str]:
        """Return the addresses of the peer's servers, given the ``stored`` ones.

        Only a live server proves that the member list is current. Otherwise, the stored
        addresses stay until their servers leave, however long they have failed.
        """
        peers = self._peers(self.pool.members())
        if any(member.status is Status.ALIVE for member in peers):
            return sorted(
                _address(one) for one in peers if one.status is not Status.LEFT
            )
        return [address for address in stored if address not in self._departed]

    def _peers(self, members: Iterable[Member]) -> list[Member]:
        return [member for member in members if member.tags.get("dc") == self.peer]

    def end_paths(self) -> None:
        """Stop routing RPC calls to other datacenters through this area's members."""
        members = self.pool.members()
        self._on_members(self._id, MemberEvent(kind="reap", members=members))
        self._on_members = _ignore

    async def close(self, *, leave: bool, forget: bool) -> None:
        """Stop the network area's gossip pool, after a graceful leave if ``leave``.

        If ``forget`` is true, the Serf snapshot file that lists the pool's members is
        deleted.
        """
        await self._tasks.stop()
        self.end_paths()
        try:
            if leave:
                await self.pool.leave()
        finally:
            await self.stop()
        if forget and (file := self.pool.options.snapshot_file):
            file.unlink(missing_ok=True)

    def _on_event(self, event: PoolEvent) -> None:
        if isinstance(event, MemberEvent):
            log_members(event, f"area.{self.peer}")
            for member in self._peers(event.members):
                if event.kind == "leave":
                    self._departed.add(_address(member))
                elif event.kind == "join":
                    self._departed.clear()
                    self.seen.add(_address(member))
            self._on_members(self._id, event)

    async def join(self, address: str) -> AreaJoin:
        """Join this network area's gossip pool through the server at ``address``.

        If the address resolves to several IP addresses, they are tried in order until a
        join succeeds. The result reports the success or the last error.
        """
        try:
            targets = await resolve(address, self.pool.options.port)
        except AddressError as error:
            return AreaJoin(address=address, error=str(error))
        reason = ""
        for target in targets:
            reason = await self.pool.join_one(target)
            if not reason:
                return AreaJoin(address=address, joined=True)
            if reason.startswith("dial"):
                reason = f'failed to connect to "{target}": {reason}'
        return AreaJoin(address=address, error=reason)

    async def _keep_joining(self) -> None:
        failures, before = 0, dict[str, str]()
        joins = OperationGroup(
            "network-area-join",
            "network area: cannot join",
            f"datacenter={self.peer} server",
            reveals="node",
        )
        without: set[str] = set()
        """The local servers that do not support network areas.

        They are skipped until another server joins the LAN pool.
        """
        while True:
            if self.again.is_set():
                without.clear()
            self.again.clear()
            missing = await join_neighbours(
                self._neighbours(), self.pool, in_area(without)
            )
            without |= {name for name in missing if missing[name].endswith(NO_AREAS)}
            if reason := await self._join_peer():
                missing[self.peer] = reason
            failures = failures + 1 if missing else 0
            # Report only repeated errors; the record might reach a server late.
            joins.report_round(
                {name: missing[name] for name in missing if name in before}
            )
            before = missing
            pause = retry_delay_s(failures, RECONCILE_S) if failures else RECONCILE_S
            await wait_for_event(self.again, pause)

    async def _join_peer(self) -> str:
        """Join the servers of the other datacenter in this network area.

        The area's ``RetryJoin`` addresses and the stored addresses that this server has
        seen are tried in order. Nothing is done if a server of that datacenter is
        already a live member. Return ``""`` on success, and otherwise the last error.
        """
        if any(one.status is Status.ALIVE for one in self._peers(self.pool.members())):
            return ""
        reason = NOT_SEEN if self._stored or self.record.retry_join else ""
        learned = filter(self.seen.__contains__, self._stored)
        for address in dict.fromkeys((*self.retry_join, *learned)):
            joined = await self.join(address)
            if joined.joined:
                return ""
            reason = joined.error
        return reason
