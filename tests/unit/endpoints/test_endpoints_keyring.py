"""The guarantees of a key rotation, in generated federations of WAN pools and areas."""

import base64
import uuid

from endpoints_fakes import Cluster, run
from hypothesis import example, given
from hypothesis import strategies as st
from pool_fakes import NoAreas, SingleMemberPool, replace_pools

from pyconsul.endpoints.federation.areas import area_entry
from pyconsul.gossip.keyring import Keyring
from pyconsul.serf import codec
from pyconsul.serf.consul import PYCONSUL_TAG
from pyconsul.serf.keys import KeyTally, apply_key_query, key_query
from pyconsul.serf.member import Member, Status
from pyconsul.serf.messages import Kind
from pyconsul.types.areas import Area
from pyconsul.types.errors import (
    UNKNOWN_METHOD_PREFIX,
    ConsulError,
    NoPathToDatacenterError,
    PermissionDeniedError,
)
from pyconsul.types.messages import KVSRequest
from pyconsul.types.operator import KeyringRequest

OLD, NEW, OTHER = (bytes([n]) * 16 for n in range(3))
STEPS = (("install", NEW), ("use", NEW), ("remove", OLD))


class KeyPool(SingleMemberPool):
    """A pool with one server of each of the datacenters, which hold real keyrings."""

    def __init__(self, world, own, names, rings=None):
        super().__init__(f"n1.{own}", "10.0.0.1", {})
        self.world, self.own, self.names, self.rings = world, own, names, rings

    def _is_alive(self, name):
        return name == self.own or not self.world.cut & {name, self.own}

    def members(self):
        return [
            Member(
                name=f"n1.{name}",
                host="h",
                port=1,
                tags={"dc": name, PYCONSUL_TAG: "1"},
                status=Status.ALIVE if self._is_alive(name) else Status.FAILED,
            )
            for name in self.names
        ]

    async def key_operation(self, operation, key, relay_factor=0):
        alive = list(filter(self._is_alive, self.names))
        tally, (_, payload) = KeyTally(len(alive)), key_query(operation, key)
        for name in alive:
            response = apply_key_query(operation, payload, self.rings[name])
            tally.add(name, codec.encode_typed(Kind.KEY_RESPONSE, response))
        return tally.response()


class Router:
    """Sends a datacenter's calls only to the datacenters that it is linked with."""

    def __init__(self, world, own):
        self.world, self.own = world, own

    def call(self, method, args):
        world, name = self.world, args.datacenter
        if name not in world.linked[self.own]:
            raise NoPathToDatacenterError
        if name in world.cut:
            raise ConsulError("cut off")
        if world.kinds[name] == "older" and method.endswith(("Neighbors", "Relay")):
            raise ConsulError(UNKNOWN_METHOD_PREFIX + method)
        if world.kinds[name] == "own ACLs" and method.startswith("Internal."):
            raise PermissionDeniedError
        return world.clusters[name].call(method, args)


class World:
    """Each group is the kind and the size of a WAN pool. The first one is ordinary."""

    def __init__(self, groups):
        self.cut, self.kinds, self.clusters, self.linked = set(), {}, {}, {}
        self.lan, self.wan = {}, {}
        for number, (kind, size) in enumerate(groups):
            names = [f"dc{number}-{n}" for n in range(size)]
            for name in names:
                self._add(name, kind if number else "shared key", names)
        self.names = list(self.clusters)

    def _add(self, name, kind, group):
        keys = {"own key": [OTHER], "plaintext": []}.get(kind, [OLD])
        self.lan[name], self.wan[name] = Keyring(keys), Keyring(keys)
        self.kinds[name], self.linked[name] = kind, set(group)
        cluster = self.clusters[name] = Cluster(datacenter=name)
        lan = KeyPool(self, name, [name], self.lan)
        wan = KeyPool(self, name, group, self.wan)
        replace_pools(cluster.server.cluster, lan, wan, None)
        cluster.server.cluster.areas = NoAreas()
        cluster.server.cluster.areas.pools = {}
        cluster.server.wan = Router(self, name)

    async def add_area(self, first, second):
        for own, peer in ((first, second), (second, first)) * (first != second):
            cluster, area = (
                self.clusters[own],
                Area(id=str(uuid.uuid4()), peer_datacenter=peer),
            )
            await cluster.ask(
                "KVS.Apply", KVSRequest(op="set", dir_ent=area_entry(area))
            )
            cluster.server.cluster.areas.pools[area.id] = KeyPool(
                self, own, [own, peer]
            )
            self.linked[own].add(peer)

    def reachable(self, relays):
        """Return the datacenters that are linked to the first through ``relays``."""
        found = {self.names[0]}
        for _ in self.names:
            found = found.union(*(self.linked[name] for name in found if relays(name)))
        return found

    def keys(self, name):
        return self.lan[name].keys, self.wan[name].keys

    async def ask(self, operation, key, without=()):
        request = KeyringRequest(
            operation=operation, key=base64.b64encode(key).decode(), without=[*without]
        )
        cluster = self.clusters[self.names[0]]
        return (await cluster.ask("Internal.KeyringOperation", request)).value


async def build(groups, areas):
    world = World(groups)
    for pair in areas:
        await world.add_area(*(world.names[n % len(world.names)] for n in pair))
    return world


def federations(*kinds):
    group = st.tuples(st.sampled_from(kinds), st.integers(1, 2))
    return {
        "groups": st.lists(group, min_size=2, max_size=5),
        "areas": st.lists(st.tuples(*[st.integers(0, 9)] * 2), min_size=2, max_size=9),
    }


SHARED = ("shared key", 1)
CHAIN = [(0, 1), (1, 2), (2, 3)]


@given(**federations("shared key", "own key", "plaintext", "own ACLs", "older"))
@example([SHARED] * 4, CHAIN)
@example([SHARED, ("older", 1), SHARED], CHAIN[:2])
@example([SHARED, ("own key", 2), SHARED], [(0, 1), (2, 3)])
@example([SHARED, ("own ACLs", 1), ("plaintext", 1)], [(0, 1), (0, 2)])
def test_a_rotation_reaches_each_datacenter_or_names_it(groups, areas):
    async def main():
        world = await build(groups, areas)
        kinds, before = world.kinds, {name: world.keys(name) for name in world.names}
        known = world.reachable(lambda name: kinds[name] not in ("own ACLs", "older"))
        visible = known.union(*(world.linked[n] for n in known if kinds[n] == "older"))
        for step in STEPS:
            responses = await world.ask(*step)
            assert [one.error for one in responses if one.error] == []
        skipped = {one.datacenter for one in responses if one.skipped}
        rotated = {name for name in world.names if world.keys(name) == ([NEW], [NEW])}
        assert {
            name for name in known if kinds[name] in ("shared key", "older")
        } <= rotated
        assert {kinds[name] for name in rotated} <= {"shared key", "older"}
        assert skipped == visible - rotated
        assert all(world.keys(name) == before[name] for name in {*before} - rotated)

    run(main)


@given(**federations("shared key"), victim=st.integers(0, 9), step=st.integers(0, 2))
@example([SHARED] * 4, CHAIN, 1, 0)
@example([SHARED] * 4, CHAIN, 2, 2)
def test_no_key_is_removed_while_a_branch_is_cut_off(groups, areas, victim, step):
    async def main():
        world = await build([(kind, 1) for kind, _ in groups], areas)
        connected = world.reachable(lambda _: True)
        branches = sorted(connected - {world.names[0]})
        if not branches:
            return
        branch = branches[victim % len(branches)]
        for number, operation in enumerate(STEPS):
            world.cut = {branch} if number >= step else set()
            responses = await world.ask(*operation)
            assert {one.datacenter for one in responses if one.error} == world.cut
        assert all(OLD in ring for name in connected for ring in world.keys(name))

        world.cut = set()
        if step < 2:  # The branch has missed the change of the primary key.
            errors = [one for one in await world.ask("remove", OLD) if one.error]
            assert branch in {one.datacenter for one in errors}
            assert all(OLD in ring for name in connected for ring in world.keys(name))
        for operation in STEPS:
            assert not any(
                one.error or one.skipped for one in await world.ask(*operation)
            )
        assert all(world.keys(name) == ([NEW], [NEW]) for name in connected)

    run(main)


def test_a_rotation_leaves_out_only_the_unreachable_branches_that_it_is_told_to():
    async def main():
        world = await build([SHARED] * 4, [(0, 1), (0, 2), (0, 3)])
        hub, live, dead, other = world.names
        world.cut = {dead, other}
        for step in STEPS:
            responses = await world.ask(*step, without=[live, dead])
            [error] = [one.error for one in responses if one.error]
            assert f"add -without={other}" in error
        assert all(OLD in ring for name in world.names for ring in world.keys(name))

        for step in STEPS:
            responses = await world.ask(*step, without=[live, dead, other])
            assert not any(one.error for one in responses)
            assert {one.datacenter for one in responses if one.skipped} == world.cut
        assert world.keys(hub) == world.keys(live) == ([NEW], [NEW])

    run(main)


def test_a_forwarded_request_is_served_where_it_arrives():
    """Consul passes on the datacenter that a pyconsul client agent has named."""

    async def main():
        world = await build([("shared key", 2)], [])
        origin, receiver = world.names
        request = KeyringRequest(
            operation="install",
            key=base64.b64encode(NEW).decode(),
            datacenter=origin,
            forwarded=True,
        )
        reply = await world.clusters[receiver].ask("Internal.KeyringOperation", request)
        assert [one.datacenter for one in reply.value] == [receiver]
        assert (world.lan[origin].keys, world.lan[receiver].keys) == ([OLD], [OLD, NEW])

    run(main)
