"""Datacenters around the world: gossip over the WAN, and requests between them.

Every server is a production Serf core in the WAN pool (``gossip_sim``) and, on the
same machine and network, production code for requests: ``WanCaller`` with its
``RpcPool``, and an ``RpcServer``, over ``sim_tcp``. What is behind the RPC port
answers at once; elections within a datacenter are another simulation.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass
from math import acos, cos, radians, sin
from typing import Any

from gossip_sim import GossipSim, SimNode
from sim_loop import SimLoop, SimMachine
from sim_network import Weather
from sim_tcp import Tcp

from pyconsul.gossip.messages import WAN
from pyconsul.net.rpc.pool import RpcPool
from pyconsul.net.rpc.server import RpcServer
from pyconsul.net.rpc.wan_caller import WAN_LIMITS, WanCaller
from pyconsul.serf.consul import ServerTags, server_info, wan_name, wan_tags
from pyconsul.serf.member import MemberEvent, Status
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import KeyRequest, KVSRequest, Reply, Row
from pyconsul.types.records import DirEntry

CITIES = {
    "amsterdam": (52.4, 4.9),
    "capetown": (-33.9, 18.4),
    "dallas": (32.8, -96.8),
    "london": (51.5, -0.1),
    "mumbai": (19.1, 72.9),
    "oregon": (45.8, -119.7),
    "saopaulo": (-23.5, -46.6),
    "singapore": (1.4, 103.8),
    "sydney": (-33.9, 151.2),
    "tokyo": (35.7, 139.7),
}
"""Latitude and longitude, degrees."""
EARTH_KM = 6371.0
KM_A_S = 130_000.0
"""Light in a cable that goes a detour: 20,000 km and back take 0.3 s."""
RPC_PORT = 8300


def way_s(one: str, other: str) -> float:
    """Return the seconds from a city to another."""
    (north, east), (north2, east2) = (
        map(radians, CITIES[name]) for name in (one, other)
    )
    turn = sin(north) * sin(north2) + cos(north) * cos(north2) * cos(east - east2)
    return acos(max(-1.0, min(1.0, turn))) * EARTH_KM / KM_A_S


@dataclass(frozen=True)
class Asked:
    """A request and how it went."""

    at: float
    source: str
    target: str
    method: str
    took: float
    error: str


class Site:
    """A server: what asks and answers beside its gossip."""

    def __init__(self, world: World, node: SimNode, datacenter: str) -> None:
        self.node = node
        self.datacenter = datacenter
        rng = random.Random(world.rng.random())
        self.machine = SimMachine(
            world.clock, rng, 1.0, world.problems.append, lambda: None
        )
        world.tcp.attach(self.machine, node.index, node.host)
        self.loop: SimLoop = self.machine.boot()
        self.wan: WanCaller
        self.machine.run(lambda: self._begin(rng))
        self._start.result()  # Raises if the RPC server did not start.

    def _begin(self, rng: random.Random) -> None:
        pool = RpcPool(WAN_LIMITS)
        self.wan = WanCaller(pool, rng)
        pool.on_silent = self.wan.suspect
        server = RpcServer(self)
        listen = self.machine.tcp.listen
        self._start = self.loop.create_task(
            server.start(self.node.host, RPC_PORT, listen=listen)
        )

    def call(self, method: str, args: Any) -> Reply:
        """Answer what came over the RPC port."""
        if method == "KVS.Get":
            return Reply(Row(DirEntry(key=args.key)), 7)
        return Reply(True)

    def on_members(self, event: MemberEvent) -> None:
        """Do as ``agent/cluster/server.py`` does."""
        for member in event.members:
            server = server_info(member)
            assert server is not None
            where = server.datacenter, member.name
            if server.datacenter == self.datacenter:
                continue
            if server.status is Status.ALIVE:
                self.wan.add_server(*where, f"{server.host}:{server.port}")
            elif event.kind == "failed":
                self.wan.deprioritize_server(*where)
            elif event.kind in ("leave", "reap"):
                self.wan.remove_server(*where)


class World(GossipSim):
    """Datacenters of ``servers`` each, in the cities; ``sites`` by city."""

    def __init__(self, seed: int, servers: int = 5, loss: float = 0.02) -> None:
        super().__init__(
            len(CITIES) * servers, seed, weather=Weather(loss=loss), memberlist=WAN
        )
        self.tcp = Tcp(self.network)
        self.problems: list[str] = []
        self.asked: list[Asked] = []
        self.sites: dict[str, list[Site]] = {}
        self._where = [city for city in CITIES for _ in range(servers)]
        ways = {pair: way_s(*pair) for pair in itertools.product(CITIES, repeat=2)}
        where = self._where
        self.network.distance = lambda one, other: ways[where[one], where[other]]
        for node, city in zip(self.nodes, where, strict=True):
            number = len(self.sites.setdefault(city, [])) + 1
            node.name = wan_name(f"s{number}", city)
            node.tags = wan_tags(
                ServerTags(
                    datacenter=city,
                    node_id=f"{node.index:032x}",
                    version="1.10.11",
                    port=RPC_PORT,
                )
            )
            self.sites[city].append(Site(self, node, city))
        self._by_name = {node.name: node for node in self.nodes}
        self.on_members = self._tell

    def _tell(self, node: SimNode, event: MemberEvent) -> None:
        site = self.site_of(node)
        site.machine.run(lambda: site.on_members(event))

    def site_of(self, node: SimNode) -> Site:
        """Return what runs beside a node's gossip."""
        city = self._where[node.index]
        return next(site for site in self.sites[city] if site.node is node)

    def lose_power(self, site: Site) -> None:
        """A machine is gone without a word."""
        self.crash(site.node)
        site.machine.cut_power()

    def ask(self, source: Site, target: str, *, write: bool = False) -> None:
        """Ask another datacenter; the outcome comes into ``asked``."""
        begun = self.now
        method = "KVS.Apply" if write else "KVS.Get"
        args: Any = KeyRequest(datacenter=target, key=f"{begun}")
        if write:
            entry = DirEntry(key="a")
            args = KVSRequest(datacenter=target, op="set", dir_ent=entry)

        def note(error: object) -> None:
            took, text = self.now - begun, str(error or "")
            self.asked.append(
                Asked(begun, source.datacenter, target, method, took, text)
            )

        def begin() -> None:
            try:
                answer = source.wan.call(method, args)
            except ConsulError as error:
                note(error)
                return
            answer.add_done_callback(lambda done: note(done.exception()))

        source.machine.run(begin)

    def ask_each_other(self, seconds: float, every_s: float) -> None:
        """Have the first server of each city read and write in all others."""
        end = self.now + seconds
        pairs = list(itertools.permutations(CITIES, 2))

        def one(source: str, target: str) -> Callable[[], None]:
            def ask() -> None:
                if self.now < end:
                    for write in (False, True):
                        self.ask(self.sites[source][0], target, write=write)
                    self.clock.at(self.now + every_s, ask)

            return ask

        for pair in pairs:
            self.clock.at(self.now + self.rng.random() * every_s, one(*pair))
        self.run(seconds + 5.0)
