"""Creation, joining and leaving of the agent's gossip pools.

Every agent is in the LAN pool of its datacenter or of one network segment. Servers are
in the pools of all segments. They are also in the WAN pool, as ``NODE.DATACENTER``,
unless the WAN port is disabled.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from pyconsul.agent.cluster.join_addresses import discover_addresses
from pyconsul.agent.cluster.pool_options import (
    lan_options,
    segment_options,
    wan_options,
)
from pyconsul.agent.cluster.segments import Segments
from pyconsul.agent.cluster.server_lookup import (
    Find,
    in_segment,
    in_wan,
    join_neighbours,
)
from pyconsul.config.model import AgentConfig
from pyconsul.lib.operations import Operation, OperationGroup
from pyconsul.lib.tasks import wait_for_event
from pyconsul.net.gossip.options import PoolEvent, PoolOptions
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.net.gossip.sockets import SocketTransport
from pyconsul.serf.consul import UNSYNCED_TAG, ServerInfo, runs_consul, server_info
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.serf.outputs import QueryEvent
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError, TooLargeError
from pyconsul_client.backoff import backoff_delay
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.system.listen import ListeningSockets

if TYPE_CHECKING:
    from pyconsul.agent.cluster.wan_gateways import WanGateways

log = logging.getLogger("agent")
FLOOD_S = 60.0
REJOIN_S = 5.0
"""Seconds after a handover before a member of a pool repeats its join.

The state of a large pool would delay the requests that have waited for the handover.
"""
FIRST_RETRY_S = 1.0
"""Seconds before the first join retry.

The delay doubles with each further retry, up to ``retry_interval``.
"""
OnEvent = Callable[[PoolEvent], None]


def retry_delay_s(attempt: int, most: float) -> float:
    """Return the seconds to wait after a failed attempt to join the cluster.

    ``attempt`` is the number of that attempt, starting at 1. The delay doubles with
    each attempt, up to ``most`` seconds. The first delays are short because agents that
    start together become reachable within moments of each other.
    """
    return backoff_delay(attempt, FIRST_RETRY_S, most)


class Pools:
    """An agent's LAN gossip pool and, on a server, its WAN and segment pools."""

    def __init__(
        self,
        config: AgentConfig,
        on_lan: OnEvent,
        on_wan: OnEvent,
        gateways: WanGateways | None = None,
        sockets: ListeningSockets | None = None,
    ) -> None:
        self._config = config
        self._sockets = sockets
        self.next_config = config
        """The last loaded configuration, including settings that need a restart."""
        self.gateways = gateways
        """The mesh gateways, if the WAN pool must use them."""
        self._on_lan = on_lan
        self.on_query: Callable[[GossipPool, QueryEvent], None] | None = None
        """The handler of Serf queries in the LAN and segment pools."""
        self.servers_changed = asyncio.Event()
        """An event that is set when servers join the LAN pool.

        It makes ``flood`` join new servers to the WAN and segment pools immediately.
        """
        pools: dict[str, GossipPool] = {}

        def known_in(segment: str) -> Callable[[str], Member | None]:
            return lambda name: pools[segment].member(name)

        own = config.segment
        self.lan = self._pool(lan_options(config, known_in(own)))
        pools[own] = self.lan
        for settings in config.segments:
            pools[settings.name] = self._pool(
                segment_options(config, settings, known_in(settings.name))
            )
        self.segments = Segments(pools)
        self.wan: GossipPool | None = None
        self._shared: list[tuple[GossipPool, Find]] = [
            (pools[segment.name], in_segment(segment.name))
            for segment in config.segments
        ]
        """The WAN and segment pools, which every server of this datacenter must join.

        Each pool is paired with the function that finds a server's address in it.
        """
        if config.server and config.ports.serf_wan > 0:
            self.wan = GossipPool(
                wan_options(config), on_wan, gateways and gateways.transport
            )
            self._shared.append((self.wan, in_wan))
        self.area_pools: Callable[[], Iterable[GossipPool]] = tuple
        """Returns the pools of the network areas, which the server manages."""
        self.retrying_area_pools: Callable[[], Iterable[GossipPool]] = tuple
        """Returns those whose areas have ``retry_join`` in this server's files."""
        self._not_joined: dict[str, Sequence[str]] = {}
        """The ``start_join`` addresses that failed at startup, by pool name."""
        self._is_joined = False
        self.found_servers: Sequence[str] = ()
        """Servers that were found at startup, to join along with ``retry_join``."""
        self.join_error = ""
        """Why ``retry_join`` last failed; it is empty once the LAN join succeeds."""
        self._foreign_since: dict[str, float] = {}
        self._warned: set[str] = set()
        """The servers already reported as using this datacenter's name in another
        cluster.
        """
        self._datacenters = OperationGroup(
            "federated-datacenter",
            "A federated datacenter is down",
            "datacenter",
            lifetime="owner",
            reveals="",
        )

    def _pool(self, options: PoolOptions) -> GossipPool:
        """Create a LAN or segment pool whose events go to the ``on_lan`` callback."""

        def on_event(event: PoolEvent) -> None:
            if isinstance(event, QueryEvent):
                if self.on_query is not None:
                    self.on_query(pool, event)
            elif not isinstance(event, MemberEvent):
                # User events go to every segment, so handle only the main pool's copy.
                if pool is self.lan:
                    self._on_lan(event)
            elif news := self.segments.filter_event(pool, event):
                self._on_lan(news)

        where = options.bind_host, options.port, options.pool_name
        pool = GossipPool(options, on_event, SocketTransport(*where, self._sockets))
        return pool

    def all(self) -> list[GossipPool]:
        """Return all gossip pools of this agent."""
        lan = list(self.segments.pools.values())
        return [*lan, self.wan] if self.wan is not None else lan

    def named(self) -> dict[str, GossipPool]:
        """Return all gossip pools by name: ``lan``, ``wan`` or ``segment_<name>``."""
        pools = {
            "lan" if pool is self.lan else f"segment_{name}": pool
            for name, pool in self.segments.pools.items()
        }
        return pools | ({} if self.wan is None else {"wan": self.wan})

    def alive(self) -> int:
        """Return how many members of the datacenter are alive."""
        return sum(self.segments.alive_counts())

    def advertise_synced(self, is_synced: bool) -> None:
        """Remove or add the gossip tag that keeps a failed node critical."""
        tags = dict(self.lan.local_member().tags)
        if (tags.pop(UNSYNCED_TAG, None) is None) != is_synced:
            # A server with many segments can lack the space for the tag.
            with contextlib.suppress(TooLargeError):
                self.lan.set_tags(tags if is_synced else tags | {UNSYNCED_TAG: "1"})

    def is_consul_server(self, address: str) -> bool:
        """Return whether the live local server with this RPC address runs Consul."""
        return any(
            address == join_host_port(*server.address)
            for pool in self.segments.pools.values()
            for server in _consul_servers(pool)
        )

    def is_remote_consul_server(self, address: str) -> bool:
        """Return whether another datacenter's live server at an address runs Consul."""
        return self.wan is not None and any(
            server.datacenter != self._config.datacenter
            and address == self.wan_address(server)
            for server in _consul_servers(self.wan)
        )

    def wan_address(self, server: ServerInfo) -> str:
        """Return the RPC address of a WAN member. Behind gateways, it has the SNI."""
        host = (
            self.gateways.dialer.host_of(server.name) if self.gateways else server.host
        )
        return join_host_port(host, server.port)

    async def start(self) -> None:
        """Bind the ports of all pools; raises ``StartError``."""
        for pool in self.all():
            await pool.start()
            if pool.options.segment:
                member = pool.local_member()
                log.info(
                    "Started listener for %s on %s",
                    pool.options.pool_name,
                    join_host_port(member.host, member.port),
                )

    async def first_joins(self) -> None:
        """Try the ``start_join`` addresses once; ``keep_joining`` retries failures."""
        for wan, addresses in (
            (False, self._config.start_join),
            (True, self._config.start_join_wan),
        ):
            pool = self.wan if wan else self.lan
            if not addresses or pool is None:
                continue
            where = "WAN" if wan else "LAN"
            try:
                await self.join(await discover_addresses(addresses, where), wan=wan)
            except ConsulError as error:
                text = 'Join cluster failed, will retry: cluster=%s error="%s"'
                log.warning(text, where, error)
                self._not_joined[where] = addresses

    def postpone_first_joins(self, *, is_joined: bool) -> None:
        """Leave the ``start_join`` addresses to ``keep_joining``.

        With ``is_joined``, the agent counts as ready, and joins after ``REJOIN_S``.
        """
        self._is_joined = is_joined
        self._not_joined["LAN"] = self._config.start_join

    async def keep_joining(self, joined: Callable[[], None]) -> None:
        """Join the ``retry_join`` and ``retry_join_wan`` addresses, retrying on
        failure.

        The callback ``joined`` runs once the LAN join is complete. Raises
        ``ConsulError`` when the maximum number of attempts is exceeded.
        """
        config = self._config

        async def join_lan() -> None:
            if self._is_joined:
                joined()
                # Without a server, the waiting requests depend on this join.
                if any(one.status is Status.ALIVE for one in self.lan.servers()):
                    await asyncio.sleep(REJOIN_S)
            addresses = (*self.found_servers, *config.retry_join)
            await self._join_addresses(addresses, wan=False)
            self.join_error = ""
            if not self._is_joined:
                joined()

        async with asyncio.TaskGroup() as group:
            group.create_task(join_lan())
            if self.wan is None:
                return
            if self.gateways is None:
                group.create_task(self._join_addresses(config.retry_join_wan, wan=True))
            elif config.primary_datacenter != config.datacenter:
                join = partial(self.gateways.join_primary, self.wan)
                group.create_task(self._retry(join, wan=True))

    async def _join_addresses(self, addresses: Sequence[str], *, wan: bool) -> None:
        where = "WAN" if wan else "LAN"
        addresses = [*addresses, *self._not_joined.pop(where, ())]

        async def join() -> int:
            return await self.join(await discover_addresses(addresses, where), wan=wan)

        if addresses:
            await self._retry(join, wan=wan)

    async def _retry(self, join: Callable[[], Awaitable[int]], *, wan: bool) -> None:
        config, where = self._config, "WAN" if wan else "LAN"
        interval = config.retry_interval_wan if wan else config.retry_interval
        most = config.retry_max_wan if wan else config.retry_max
        log.info("Joining cluster...: cluster=%s", where)
        joining = Operation(
            "retry-join",
            "Join cluster failed, will retry",
            f"cluster={where}",
            reveals="",
        )
        # The quick first retries must not shorten the time that Consul would wait.
        left = most * interval
        while True:
            try:
                joined = await join()
            except ConsulError as error:
                reason = str(error)
            else:
                log.info(
                    "Join cluster completed. Synced with initial agents: "
                    "cluster=%s num_agents=%d",
                    where,
                    joined,
                )
                return
            if any(pool.is_leaving for pool in self.all()):
                await asyncio.Event().wait()  # The leave decides the exit status.
            if not wan:
                self.join_error = reason
            if 0 < most <= joining.failures and left <= 0:
                raise ConsulError(f"max join {where} retry exhausted, exiting")
            joining.failed(reason)
            delay_s = retry_delay_s(joining.failures, interval / SECOND)
            left -= round(delay_s * SECOND)
            await asyncio.sleep(delay_s)

    def federated_members(self) -> list[Member]:
        """Return the members of the WAN pool and of each network area."""
        pools = (*filter(None, [self.wan]), *self.area_pools())
        return [member for pool in pools for member in pool.members()]

    def lacks_wan_join(self) -> bool:
        """Return whether this primary server knows a datacenter only from its disk.

        A datacenter in a declared area's ``retry_join`` is also known from its files.
        """
        config = self.next_config
        in_areas = _live_datacenters(self.retrying_area_pools())
        in_wan_pool = _live_datacenters(filter(None, [self.wan]))
        return (
            config.primary_datacenter == config.datacenter
            and not (config.retry_join_wan or config.start_join_wan or self.gateways)
            and bool(in_wan_pool - in_areas - {config.datacenter})
        )

    async def flood(self) -> None:
        """Keep adding this datacenter's servers to the WAN and network segment pools.

        The servers are taken from the LAN gossip pool. The joins are attempted
        periodically and whenever the set of servers changes.
        """
        joins = OperationGroup(
            "server-pool-join", "Server is missing", "pool", reveals="node"
        )
        while self._shared:
            missing: dict[str, str] = {}
            self.servers_changed.clear()
            for pool, find in self._shared:
                name = pool.options.pool_name
                found = await join_neighbours(self.lan.servers(), pool, find)
                missing |= {f"{name} server={each}": found[each] for each in found}
            joins.report_round(missing)
            self._warn_of_duplicate_datacenter()
            await wait_for_event(self.servers_changed, FLOOD_S)

    def report_datacenters(self) -> None:
        """Report the datacenters with failed servers, and no live one in any pool."""
        statuses: dict[str, set[Status]] = {}
        for member in self.federated_members():
            statuses.setdefault(member.tags.get("dc", ""), set()).add(member.status)
        down = {
            name: "all of its servers have failed in WAN gossip or its network area"
            for name, seen in statuses.items()
            if Status.FAILED in seen and Status.ALIVE not in seen
        }
        self._datacenters.report_round(down, is_final=True)

    def _warn_of_duplicate_datacenter(self) -> None:
        """Log a warning if another federated cluster uses this datacenter's name.

        Other datacenters could then send requests to either cluster. The sign is a
        server that has this datacenter's name in the WAN pool or a network area but is
        missing from the LAN pool. A new or restarted server needs time to appear in
        both pools, so it must stay missing for ``FLOOD_S``. Each server is reported
        once.
        """
        own = self._config.datacenter
        foreign = {
            member.name
            for member in self.federated_members()
            if member.status is Status.ALIVE
            and member.tags.get("dc") == own
            and self.lan.member(member.name.removesuffix(f".{own}")) is None
        }
        now = time.monotonic()
        since = {name: self._foreign_since.get(name, now) for name in foreign}
        confirmed = {name for name in foreign if now - since[name] >= FLOOD_S}
        for name in sorted(confirmed - self._warned):
            log.warning(
                "Another cluster also uses the datacenter name %s: its server is in "
                "the WAN pool or a network area, but not in this datacenter: server=%s",
                own,
                name,
            )
        self._warned |= confirmed
        self._foreign_since = since

    async def join(self, addresses: Sequence[str], *, wan: bool) -> int:
        """Join the LAN or WAN pool and return the number of agents joined.

        Raises ``ConsulError`` if no join succeeds.
        """
        pool = self.wan if wan else self.lan
        if pool is None:
            if self._config.server:
                raise ConsulError("WAN Federation is disabled")
            raise ConsulError("Must be a server to join WAN cluster")
        if wan and self.gateways is not None:
            raise ConsulError(
                "WAN join is disabled when wan federation via mesh gateways is enabled"
            )
        word = "wan_addresses" if wan else "lan_addresses"
        log.info(
            "(%s) joining: %s=[%s]", "WAN" if wan else "LAN", word, ", ".join(addresses)
        )
        return await pool.join(list(addresses))

    async def leave(self) -> None:
        """Leave all gossip pools gracefully, starting with the WAN pool."""
        for pool in reversed(self.all()):
            with contextlib.suppress(ConsulError):
                await pool.leave()

    async def stop(self) -> None:
        """Stop all gossip pools and close their sockets, without announcing a leave."""
        for pool in self.all():
            await pool.stop()


def _live_datacenters(pools: Iterable[GossipPool]) -> set[str]:
    members = (member for pool in pools for member in pool.members())
    return {one.tags.get("dc", "") for one in members if one.status is Status.ALIVE}


def _consul_servers(pool: GossipPool) -> Iterator[ServerInfo]:
    for member in pool.servers():
        is_live = member.status is Status.ALIVE
        if is_live and (server := server_info(member)) and runs_consul(member.tags):
            yield server


_MEMBER_WORDS = {
    "join": "EventMemberJoin:",
    "leave": "EventMemberLeave:",
    "failed": "EventMemberFailed:",
    "update": "EventMemberUpdate:",
    "reap": "EventMemberReap:",
}


def log_members(event: MemberEvent, pool: str) -> None:
    """Log a membership event in Consul's format."""
    words = _MEMBER_WORDS[event.kind]
    for member in event.members:
        log.info("serf.%s: %s %s: %s", pool, words, member.name, member.host)
