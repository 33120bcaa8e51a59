"""This server's network areas: a gossip pool for each that is stored.

Every server follows the records in its own state: it opens a pool when one comes,
and leaves it when it goes. The servers of the own datacenter join each other by
themselves; those of the other one are joined by address, once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence

from pyconsul.agent.cluster.pool_options import area_options
from pyconsul.agent.cluster.pools import log_members, pause_s
from pyconsul.agent.cluster.server_lookup import in_area, join_neighbours
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.federation.areas import PREFIX, read_areas
from pyconsul.net.gossip.addresses import AddressError, resolve
from pyconsul.net.gossip.options import PoolEvent
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.gossip.rpc_port import NO_AREAS, RpcPort, read_hello, refuse
from pyconsul.net.tls import OutgoingTls, check_names
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.store import StateStore
from pyconsul.types.areas import Area, AreaJoin
from pyconsul.types.errors import ConsulError, StartError
from pyconsul_client.formats.host_port import join_host_port

log = logging.getLogger("agent")
COMPARE_S = 30.0
"""Between looks at records and neighbours when nothing is heard of them."""
OPEN_S = 5.0
"""How long the record of an area may take to reach this server."""
NO_TLS = (
    "The area is to use TLS, and this server has no cert_file with a ca_file. It sends "
    "nothing without; set UseTLS to false to join by plain connections"
)

OnMembers = Callable[[str, MemberEvent], None]
"""Takes the id of an area and what happened to its members."""


class Areas:
    """Implements ``AreaPools``; ``run`` is its one task."""

    def __init__(
        self,
        config: AgentConfig,
        state: StateStore,
        neighbours: Callable[[], Sequence[Member]],
        on_members: OnMembers,
        tls: AgentTls,
    ) -> None:
        """``neighbours`` are the members of the LAN."""
        self._config = config
        self._state = state
        self._neighbours = neighbours
        self._on_members = on_members
        self._tls = tls
        self._open: dict[str, _OpenArea] = {}
        self._without_tls: dict[str, Area] = {}
        """Those that are not opened because they want TLS."""
        self._met: dict[str, Sequence[str]] = {}
        """Whom areas knew that are stored, and open again with or without TLS."""
        self._changed = asyncio.Event()
        self._is_current = False
        """Whether those that are open are those that are stored."""
        self._compared = asyncio.Condition()
        self._closing: dict[str, asyncio.Task[None]] = {}

    @property
    def pools(self) -> Mapping[str, GossipPool]:
        """Those that are open, by the area's id."""
        return {area_id: one.pool for area_id, one in self._open.items()}

    @property
    def connections(self) -> int:
        """How many connections carry packets to other servers."""
        return sum(one.port.outgoing for one in self._open.values())

    def names_at(self, host: str, port: int) -> Sequence[str]:
        """Return the names of a server that is in an area with TLS, else none."""
        for area in self._open.values():
            if area.record.use_tls:
                for member in area.pool.members():
                    if (member.host, member.port) == (host, port):
                        return area.names[:1]
        return ()

    async def pool(self, area_id: str) -> GossipPool:
        """Return the pool of a stored area; ``ConsulError`` says why it has none."""
        return (await self._opened(area_id)).pool

    async def join(self, area_id: str, addresses: Sequence[str]) -> list[AreaJoin]:
        """Try every address."""
        area = await self._opened(area_id)
        return [await area.join(address) for address in addresses]

    async def _opened(self, area_id: str) -> _OpenArea:
        def decided() -> bool:
            known = area_id in self._open or area_id in self._without_tls
            return known and self._is_current

        try:
            async with asyncio.timeout(OPEN_S), self._compared:
                await self._compared.wait_for(decided)
        except TimeoutError:
            raise ConsulError("This server does not have the area yet") from None
        if area_id in self._without_tls:
            raise ConsulError(NO_TLS)
        return self._open[area_id]

    # -- records and neighbours

    def fire(self) -> None:
        """A record has changed."""
        self._is_current = False
        self._changed.set()

    def look_for_neighbours(self) -> None:
        """Members of the LAN have joined."""
        for area in self._open.values():
            area.again.set()

    async def run(self) -> None:
        """Have the pools that are stored, until cancelled."""
        try:
            while True:
                self._changed.clear()
                read = self._state.kv_list(PREFIX)
                for cell in read.cells:
                    cell.subscribe(self)
                await self._compare(read_areas(read.value))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(COMPARE_S):
                        await self._changed.wait()
        finally:
            await asyncio.gather(*(area.stop() for area in self._open.values()))
            closing = list(self._closing.values())
            for task in closing:
                task.cancel()
            await asyncio.gather(*closing, return_exceptions=True)

    async def _compare(self, stored: Sequence[Area]) -> None:
        has_tls, known = self._tls.complete, {one.id for one in stored}
        wanted = {one.id: one for one in stored if has_tls or not one.use_tls}
        self._without_tls = {one.id: one for one in stored if one.id not in wanted}
        for area_id in self._open.keys() - wanted.keys():
            area = self._open.pop(area_id)
            self._met[area_id] = area.peers()
            leaving = area.leave(forget=area_id not in known)
            self._closing[area_id] = asyncio.create_task(leaving)
        for area_id, area in wanted.items():
            before = self._open.get(area_id)
            if before is not None:
                if before.record.use_tls == area.use_tls:
                    continue
                del self._open[area_id]
                self._met[area_id] = before.peers()
                before.end_paths()
                await before.stop()
            if closing := self._closing.get(area_id):
                await asyncio.wait([closing])
            await self._start(area)
        self._closing = {
            area_id: task for area_id, task in self._closing.items() if not task.done()
        }
        self._met = {one: met for one, met in self._met.items() if one in known}
        self._is_current = not self._changed.is_set()
        async with self._compared:
            self._compared.notify_all()

    async def _start(self, area: Area) -> None:
        met = self._met.get(area.id, ())
        opening = _OpenArea(
            self._config, area, self._tls, self._neighbours, self._on_members, met
        )
        try:
            await opening.start()
        except StartError as error:  # tried again at the next look
            log.error('cannot open network area: id=%s error="%s"', area.id, error)
        else:
            self._open[area.id] = opening
            self._met.pop(area.id, None)

    async def leave(self) -> None:
        """Leave all pools gracefully; the agent ends."""
        await asyncio.gather(*(area.pool.leave() for area in self._open.values()))

    # -- connections of others

    async def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve a connection of the RPC port that carries gossip."""
        hello, own = await read_hello(reader), self._config.datacenter
        if own not in (hello.from_, hello.to):
            refuse(writer, f'This is datacenter "{own}", not "{hello.to}"')
            return
        peer = hello.to if hello.from_ == own else hello.from_
        found = [one for one in self._stored() if one.peer_datacenter == peer]
        if not found:
            refuse(writer, f'No area with datacenter "{peer}"')
            return
        try:
            area = await self._opened(found[0].id)
        except ConsulError as error:
            refuse(writer, str(error))
            return
        secured = writer.get_extra_info("ssl_object")
        if not area.record.use_tls:
            reason = ""
        elif secured is None:
            reason = f'The area with datacenter "{peer}" takes only TLS'
        else:
            reason = check_names(secured, area.names)
        if reason:
            refuse(writer, reason)
        else:
            await area.port.accept(hello, reader, writer)

    def _stored(self) -> list[Area]:
        return read_areas(self._state.kv_list(PREFIX).value)


def _ignore(area_id: str, event: MemberEvent) -> None:
    """Nobody routes by an area that is being left."""


class _OpenArea:
    """The pool of one area, and the task that joins others."""

    def __init__(
        self,
        config: AgentConfig,
        area: Area,
        own: AgentTls,
        neighbours: Callable[[], Sequence[Member]],
        on_members: OnMembers,
        met: Sequence[str],
    ) -> None:
        """``met`` are addresses of the other side that are known already."""
        self.record = area
        self.peer = area.peer_datacenter
        self.names = [
            f"server.{datacenter}.{config.domain.rstrip('.')}"
            for datacenter in (self.peer, config.datacenter)
        ]
        """In certificates of the servers of both datacenters."""
        tls = OutgoingTls(own, lambda host, port: self.names)
        self.port = RpcPort(
            config.datacenter,
            self.peer,
            config.ports.server,
            tls if area.use_tls else None,
        )
        self.again = asyncio.Event()
        """Set to look for neighbours at once."""
        self.pool = GossipPool(
            area_options(config, area), self._on_event, carrier=self.port
        )
        self._id = area.id
        self._retry_join = [*area.retry_join, *met]
        self._neighbours = neighbours
        self._on_members = on_members
        self._task: asyncio.Task[None] | None = None
        self._said: dict[str, str] = {}
        """Why servers are missing, as logged."""

    async def start(self) -> None:
        """Open the pool and begin to join; ``StartError``."""
        await self.pool.start()
        self._task = asyncio.create_task(self._keep_joining())

    async def stop(self) -> None:
        """End at once."""
        await self._stop_joining()
        await self.pool.stop()

    async def _stop_joining(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def peers(self) -> list[str]:
        """Return the addresses of the other datacenter's servers."""
        return [
            join_host_port(member.host, member.port)
            for member in self.pool.members()
            if member.tags.get("dc") == self.peer and member.status is Status.ALIVE
        ]

    def end_paths(self) -> None:
        """Have no request go by this area any more."""
        members = self.pool.members()
        self._on_members(self._id, MemberEvent(kind="reap", members=members))
        self._on_members = _ignore

    async def leave(self, *, forget: bool) -> None:
        """Leave gracefully; ``forget`` who was there if it is for good."""
        await self._stop_joining()
        self.end_paths()
        try:
            await self.pool.leave()
        finally:
            await self.stop()
        if forget and (file := self.pool.options.snapshot_file):
            file.unlink(missing_ok=True)

    def _on_event(self, event: PoolEvent) -> None:
        if isinstance(event, MemberEvent):
            log_members(event, f"area.{self.peer}")
            self._on_members(self._id, event)

    async def join(self, address: str) -> AreaJoin:
        """Join the servers that an address stands for; one is enough."""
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
        without: set[str] = set()
        """Neighbours that have no areas, until one that has them takes their place."""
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
            for who, reason in missing.items():
                # A neighbour may get the record a moment later.
                if reason == before.get(who) and reason != self._said.get(who):
                    self._said[who] = reason
                    log.warning(
                        'network area: cannot join: datacenter=%s server=%s error="%s"',
                        self.peer,
                        who,
                        reason,
                    )
            before = missing
            pause = pause_s(failures, COMPARE_S) if failures else COMPARE_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self.again.wait()

    async def _join_peer(self) -> str:
        """Have a server of the other datacenter in the pool; return what failed."""
        for member in self.pool.members():
            if member.tags.get("dc") == self.peer and member.status is Status.ALIVE:
                return ""
        reason = ""
        for address in self._retry_join:
            joined = await self.join(address)
            if joined.joined:
                return ""
            reason = joined.error
        return reason
