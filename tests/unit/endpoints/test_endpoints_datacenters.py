"""Several datacenters: distance, failover of queries, what the primary owns."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Sequence
from typing import Any

import pytest
from endpoints_fakes import Cluster, run, settle
from pool_fakes import SingleMemberPool, replace_pools

from pyconsul.endpoints.federation.datacenters import known_datacenters
from pyconsul.endpoints.prepared_query_failover import targets
from pyconsul.serf.member import Member, Status
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryQuery,
    ConfigEntryRequest,
)
from pyconsul.types.coordinates import Coord, RoundTripsRequest
from pyconsul.types.errors import ConsulError, NoPathToDatacenterError, NotFoundError
from pyconsul.types.messages import EmptyRequest, RegisterRequest, Reply
from pyconsul.types.operator import KeyringRequest, ReplicatorStatus
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryExecuteRequest,
    PreparedQueryRequest,
    QueryFailover,
    QueryFailoverTarget,
    QueryResult,
    ServiceQuery,
)
from pyconsul.types.records import NodeService


class WanPool(SingleMemberPool):
    """Servers ``n1.DATACENTER``, so many seconds away."""

    def __init__(self, own: str, away: dict[str, float]) -> None:
        super().__init__(f"n1.{own}", "10.0.0.1", {"dc": own})
        self.away = {own: 0.0} | away
        self.status = dict.fromkeys(self.away, Status.ALIVE)

    def members(self) -> Sequence[Member]:
        return [
            Member(name=f"n1.{dc}", host="h", port=1, tags={"dc": dc}, status=status)
            for dc, status in self.status.items()
        ]

    def round_trips_to(self, name: str) -> Sequence[float]:
        away = self.away.get(name.partition(".")[2])
        return [] if away is None else [away + step / 1000 for step in range(200)]

    def coordinate_of(self, name: str) -> Coord | None:
        return Coord(vec=[self.away[name.partition(".")[2]]])


class World:
    """Datacenters that reach each other; one may be cut off."""

    def __init__(self, names: dict[str, float], primary: str = "") -> None:
        self.there: dict[str, Cluster] = {}
        self.cut: set[str] = set()
        self.delays_s: dict[str, float] = {}
        for own in names:
            cluster = Cluster(datacenter=own, primary_datacenter=primary)
            others = {name: away for name, away in names.items() if name != own}
            pool = WanPool(own, others)
            replace_pools(
                cluster.server.cluster, cluster.server.cluster.lan, pool, None
            )
            cluster.server.wan = self
            self.there[own] = cluster

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        async def call_later() -> Reply:
            await asyncio.sleep(self.delays_s[args.datacenter])
            reply = self._call_now(method, args)
            return reply if isinstance(reply, Reply) else await reply

        if args.datacenter in self.delays_s:
            return asyncio.create_task(call_later())
        return self._call_now(method, args)

    def _call_now(self, method: str, args: Any) -> Reply | Future[Reply]:
        found = self.there.get(args.datacenter)
        if found is None:
            raise NoPathToDatacenterError
        if args.datacenter in self.cut:
            raise ConsulError("cut off")
        return found.call(method, args)


async def register(cluster: Cluster, name: str = "db") -> None:
    service = NodeService(id=name, service=name)
    request = RegisterRequest(node="n1", address="10.0.0.1", service=service)
    await cluster.ask("Catalog.Register", request)


async def execute(cluster: Cluster, **failover: Any) -> QueryResult:
    wanted = ServiceQuery(service="db", failover=QueryFailover(**failover))
    query = PreparedQuery(name="q", service=wanted)
    stored = PreparedQueryRequest(op="create", query=query)
    ident = (await cluster.ask("PreparedQuery.Apply", stored)).value
    args = PreparedQueryExecuteRequest(query_id_or_name=ident)
    found = (await cluster.ask("PreparedQuery.Execute", args)).value
    await cluster.ask(
        "PreparedQuery.Apply",
        PreparedQueryRequest(op="delete", query=PreparedQuery(id=ident)),
    )
    return found


def test_datacenters_are_listed_by_distance():
    async def main() -> None:
        world = World({"dc1": 0, "far": 0.3, "near": 0.02, "equal": 0.02})
        cluster = world.there["dc1"]
        reply = await cluster.ask("Catalog.ListDatacenters", EmptyRequest())
        assert reply.value == ["dc1", "equal", "near", "far"]
        pool = cluster.server.cluster.wan
        assert isinstance(pool, WanPool)
        pool.status |= {"near": Status.FAILED, "equal": Status.LEFT}
        assert known_datacenters(cluster.server) == ["dc1", "near", "far"]

    run(main)


def test_a_server_tells_what_its_pings_took():
    async def main() -> None:
        cluster = World({"dc1": 0, "far": 0.3}).there["dc1"]
        args = RoundTripsRequest(node="n1.dc1", peer="n1.far")
        found = (await cluster.ask("Coordinate.RoundTrips", args)).value
        assert (found.samples, found.median, found.p99) == (200, 0.4, 0.3 + 0.197)
        args = RoundTripsRequest(node="n1.dc1", peer="n1.nowhere")
        assert not (await cluster.ask("Coordinate.RoundTrips", args)).value.samples
        with pytest.raises(NotFoundError, match="n9"):
            await cluster.ask("Coordinate.RoundTrips", RoundTripsRequest(node="n9.dc1"))

    run(main)


@pytest.mark.parametrize(
    ("failover", "tried"),
    [
        ({"nearest_n": 2}, ["b", "c"]),
        ({"datacenters": ["d", "a", "nowhere", "b", "d"]}, ["d", "b", "d"]),
        ({"nearest_n": 1, "datacenters": ["c", "b"]}, ["b", "c"]),
        ({"nearest_n": 9}, ["b", "c", "d"]),
        (
            {
                "targets": [
                    QueryFailoverTarget(datacenter="d"),
                    QueryFailoverTarget(peer="p", datacenter="c"),
                    QueryFailoverTarget(datacenter="b"),
                ]
            },
            ["d", "a", "b"],
        ),
    ],
)
def test_where_a_query_looks(failover: dict[str, Any], tried: list[str]):
    chosen = targets(QueryFailover(**failover), ["a", "b", "c", "d"])
    assert [target.datacenter for target in chosen] == tried


def test_a_query_finds_the_first_datacenter_with_an_instance():
    async def main() -> None:
        world = World({"dc1": 0, "dc2": 0.1, "dc3": 0.2})
        here = world.there["dc1"]
        found = await execute(here, datacenters=["dc2", "dc3"])
        assert (found.nodes, found.datacenter, found.failovers) == ([], "dc3", 2)
        await register(world.there["dc3"])
        found = await execute(here, nearest_n=2)
        assert (len(found.nodes), found.datacenter, found.failovers) == (1, "dc3", 2)
        found = await execute(here, targets=[QueryFailoverTarget(datacenter="dc3")])
        assert (len(found.nodes), found.datacenter, found.failovers) == (1, "dc3", 1)
        world.cut.add("dc2")
        found = await execute(here, nearest_n=2)
        assert (len(found.nodes), found.failovers) == (1, 2)
        await register(here)
        found = await execute(here, nearest_n=2)
        assert (found.datacenter, found.failovers) == ("dc1", 0)

    run(main)


@pytest.mark.parametrize(
    ("delays_s", "lost", "with_instances", "chosen", "after_s"),
    [
        ({"b": 6}, "b", "cd", "c", 3.5),
        ({"b": 6, "c": 6}, "bc", "d", "d", 3.5),
        ({"b": 6, "c": 4}, "b", "c", "c", 4.5),
        ({"b": 3}, "", "bc", "b", 3),
        ({"b": 2}, "", "c", "c", 2),
        ({"b": 20}, "", "b", "b", 20),
        ({"b": 6}, "b", "", "d", 6),
    ],
    ids=["lost", "two-lost", "next-slow", "slow", "empty", "only-one", "nowhere"],
)
def test_a_silent_datacenter_keeps_its_precedence_for_less_than_a_dns_timeout(
    delays_s, lost, with_instances, chosen, after_s
):
    async def main():
        world = World({"a": 0, "b": 0.1, "c": 0.2, "d": 0.3})
        for name in with_instances:
            await register(world.there[name])
        world.delays_s, world.cut = delays_s, set(lost)
        loop = asyncio.get_running_loop()
        began, tasks = loop.time(), asyncio.all_tasks()
        found = await execute(world.there["a"], nearest_n=3)
        assert loop.time() - began == pytest.approx(after_s, abs=0.1)
        assert (found.datacenter, found.failovers) == (chosen, "abcd".index(chosen))
        assert bool(found.nodes) == bool(with_instances)
        await settle()
        assert asyncio.all_tasks() <= tasks

    run(main)


def entry(name: str, kind: str = "service-defaults", **fields: Any):
    return ConfigEntryRequest(entry=ConfigEntry(kind=kind, name=name, fields=fields))


async def names(cluster: Cluster) -> list[str]:
    rows = (await cluster.ask("ConfigEntry.List", ConfigEntryQuery())).value
    return [row.record.name for row in rows]


async def copies(cluster: Cluster) -> list[ReplicatorStatus]:
    answer = await cluster.ask("Operator.ReplicationStatus", EmptyRequest())
    assert answer.value.primary_datacenter == "dc1"
    return answer.value.copies


def test_config_entries_follow_the_primary_datacenter():
    async def main() -> None:
        world = World({"dc1": 0, "dc2": 0.1}, primary="dc1")
        first, second = world.there["dc1"], world.there["dc2"]
        await first.ask("ConfigEntry.Apply", entry("web", Protocol="http"))
        second.log.lead(True)
        await settle()
        assert await names(second) == ["web"]
        # Written in the other datacenter, and back within the same moment.
        await second.ask("ConfigEntry.Apply", entry("api", Protocol="grpc"))
        await settle()
        assert await names(first) == await names(second) == ["api", "web"]
        router = entry("web", "service-router", Routes=[])
        await second.ask("ConfigEntry.Apply", router)
        await settle()
        assert len(await names(second)) == 3
        await first.ask("ConfigEntry.Delete", router)
        await first.ask("ConfigEntry.Delete", entry("web"))
        await settle()
        await settle()  # the primary is asked whether they are gone, or hidden
        assert await names(second) == ["api"]
        written = len(second.log.commands)
        await first.ask("ConfigEntry.Apply", entry("api", Protocol="grpc"))
        await settle()
        assert len(second.log.commands) == written  # nothing has changed
        second.server.stop()

    run(main)


def test_a_copy_goes_on_when_the_primary_is_back():
    async def main() -> None:
        world = World({"dc1": 0, "dc2": 0.1}, primary="dc1")
        first, second = world.there["dc1"], world.there["dc2"]
        world.cut.add("dc1")
        second.log.lead(True)
        await settle()
        with pytest.raises(ConsulError, match="cut off"):
            await second.ask("ConfigEntry.Apply", entry("web"))
        [behind] = await copies(second)
        assert (behind.up_to_date, behind.index, behind.error) == (False, 0, "cut off")
        await first.ask("ConfigEntry.Apply", entry("web"))
        world.cut.clear()
        await asyncio.sleep(3)
        assert await names(second) == ["web"]
        [copy] = await copies(second)
        assert (copy.up_to_date, copy.index > 0, copy.error) == (True, True, "")
        assert copy.since > behind.since
        assert await copies(first) == []
        second.server.stop()

    run(main)


def test_keyrings_of_all_datacenters_and_of_one_that_is_dead():
    async def main() -> None:
        world = World({"dc1": 0, "dc2": 0.1, "dc3": 0.2})
        world.cut.add("dc3")
        cluster = world.there["dc1"]
        request = KeyringRequest(operation="list")
        answers = (await cluster.ask("Internal.KeyringOperation", request)).value
        assert [(one.wan, one.datacenter) for one in answers] == [
            (True, "dc1"),
            (False, "dc1"),
            (False, "dc2"),
            (False, "dc3"),
        ]
        assert answers[-1].error == "cut off"

    run(main)
