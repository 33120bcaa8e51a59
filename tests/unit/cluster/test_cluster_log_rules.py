"""How a server learns its initial log rules, and when the leader switches them."""

from __future__ import annotations

import asyncio
from ipaddress import ip_network

import pytest
from jumping_time import run
from polling import until_async

from pyconsul.agent.cluster.log_rules import (
    POLL_S,
    LogRules,
    mark_unversioned_log,
    read_rules,
)
from pyconsul.mesh.virtual_range import VirtualRange
from pyconsul.raft.messages import Configuration, Peer
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import Member, Status
from pyconsul.state.rules.versions import V1, V2
from pyconsul.state.store import StateStore
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError, StartError
from pyconsul.types.messages import Reply
from pyconsul.types.operator import LogRulesStatus, RaftStats

OWN = "127.0.0.1:1"
DOWN = ("1.10.11", None)


def current(initial):
    return "1.10.11", {"Status.LogRules": LogRulesStatus(initial=initial, supported=2)}


DE10D50 = ("1.10.11", {})
AT_9A3411B = ("1.10.11", {"Operator.ListSegments": [""]})
CONSUL = ("1.7.3", {})


class World:
    """The Raft driver, gossip pool and RPC pool of a server with the given peers."""

    address = node_id = OWN
    last_log_index = 0

    def __init__(self, *peers):
        self.peers = {f"127.0.0.1:{port}": one for port, one in enumerate(peers, 2)}
        everyone = (OWN, *self.peers)
        self.configuration = Configuration(
            servers=tuple(Peer(id=one, address=one) for one in everyone)
        )
        self.addresses = {}
        self.leader_address = ""
        self.on_leader_known = []
        self.is_paused = False
        self.state = StateStore()
        self.rules = LogRules(self, self.state, self, self, "dc1")

    def elect(self, address):
        self.leader_address = address
        for callback in self.on_leader_known:
            callback(address)

    def pause_applying(self):
        self.is_paused = True

    def resume_applying(self):
        self.is_paused = False

    async def propose(self, command):
        return self.state.apply(1, command)

    def servers(self):
        for address, (version, _) in self.peers.items():
            port = int(address.partition(":")[2])
            tags = ServerTags(datacenter="dc1", node_id="x", version=version, port=port)
            yield Member(
                name=address,
                host="127.0.0.1",
                port=port,
                tags=lan_tags(tags),
                status=Status.ALIVE,
            )

    async def call(self, address, method, args, *, timeout_s):
        methods = self.peers[address][1]
        if methods is None:
            raise ConsulError("connection refused")
        if method == "Status.RaftStats":
            return Reply(RaftStats(last_index=40))
        if method not in methods:
            raise ConsulError(UNKNOWN_METHOD_PREFIX + method)
        return Reply(methods[method])


@pytest.mark.parametrize("leader", [OWN, "127.0.0.1:2"])
@pytest.mark.parametrize(
    ("peer", "expected"),
    [(DE10D50, V1), (AT_9A3411B, V2), (CONSUL, V2), (current(1), V1), (current(2), V2)],
)
def test_an_empty_server_applies_nothing_until_it_knows_the_rules(
    leader, peer, expected
):
    async def main():
        world = World(DOWN, DOWN)
        world.rules.open(None, bootstrap=False)
        world.elect(leader)
        await asyncio.sleep(10)
        assert world.is_paused
        world.peers["127.0.0.1:2"] = peer
        await asyncio.sleep(10)
        assert (world.is_paused, world.state.rules) == (False, expected)

    run(main)


def test_only_the_leader_of_a_new_cluster_chooses_the_rules():
    async def main():
        world = World(current(0))
        world.rules.open(None, bootstrap=False)
        world.elect("127.0.0.1:2")
        await asyncio.sleep(10)
        assert world.is_paused
        world.elect(OWN)
        await asyncio.sleep(10)
        assert world.state.initial_rules is V2

    run(main)


@pytest.mark.parametrize("last", [DE10D50, CONSUL, DOWN])
def test_the_leader_switches_once_every_server_supports_the_rules(last):
    async def main():
        world = World(current(1), last)
        world.state.start_with(V1)
        world.rules.start()
        await asyncio.sleep(10 * POLL_S)
        assert world.state.rules is V1
        world.peers["127.0.0.1:3"] = current(1)
        await asyncio.sleep(2 * POLL_S)
        assert world.state.rules is V2
        world.rules.close()

    run(main)


def test_the_rules_of_a_data_directory_are_determined_once(tmp_path):
    raft = tmp_path / "raft"
    raft.mkdir()
    (raft / "state").touch()
    for _ in range(2):
        mark_unversioned_log(str(tmp_path))
        (tmp_path / "agent.lock").touch()
        world = World()
        world.rules.open(raft, bootstrap=True)
        assert world.state.rules is V1

    (raft / "log-rules").write_text("7\n")
    with pytest.raises(StartError, match="log-rules is damaged"):
        World().rules.open(raft, bootstrap=True)


def reporting(**indexes):
    return "1.22.0", {"Status.LogRules": LogRulesStatus(initial=2, **indexes)}


def start_indexes(world):
    names = "rules", "entries", "bootstrap"
    return tuple(getattr(world.state, f"consul_{name}_since") for name in names)


@pytest.mark.parametrize(
    ("leader", "since"),
    [
        (CONSUL, (1, 1, 1)),
        (current(2), (41, 41, 41)),
        (AT_9A3411B, (41, 41, 41)),
        (reporting(consul_rules_since=7), (7, 41, 41)),
        (reporting(consul_rules_since=7, consul_entries_since=9), (7, 9, 41)),
        (reporting(consul_rules_since=7, consul_bootstrap_since=12), (7, 41, 12)),
    ],
)
def test_a_new_server_applies_consuls_rules_from_where_the_leader_does(
    leader, since, tmp_path
):
    async def main():
        world = World(leader)
        world.rules.open(tmp_path, bootstrap=False)
        world.rules.on_log_loaded()
        world.elect("127.0.0.1:2")
        learned = asyncio.Event()
        world.resume_applying = learned.set
        await learned.wait()
        restarted = World()
        restarted.rules.open(tmp_path, bootstrap=False)
        assert start_indexes(world) == start_indexes(restarted) == since

    asyncio.run(main())


@pytest.mark.parametrize("stored", [None, 7])
def test_an_upgraded_server_applies_consuls_rules_only_to_new_entries(tmp_path, stored):
    if stored:
        (tmp_path / "consul-rules").write_text(f"{stored}\n")
    (tmp_path / "log-rules").write_text("2\n")
    for last_index in (90, 500):
        world = World()
        world.rules.open(tmp_path, bootstrap=True)
        assert stored or world.state.consul_rules_since > 90
        assert min(start_indexes(world)[1:]) > 90
        world.last_log_index = last_index
        world.rules.on_log_loaded()
        assert start_indexes(world) == (stored or 91, 91, 91)

    (tmp_path / "consul-rules").write_text("")
    with pytest.raises(StartError, match="consul-rules is damaged"):
        World().rules.open(tmp_path, bootstrap=True)


@pytest.mark.parametrize(
    ("peers", "is_imported", "expected"),
    [
        ([], False, False),
        ([], True, True),
        ([CONSUL, DOWN], False, True),
        ([CONSUL, reporting()], True, False),
        ([reporting()], True, False),
        ([reporting(consul_log_end=7)], False, True),
    ],
)
def test_a_new_server_gets_the_session_check_rules_of_its_cluster(
    tmp_path, peers, is_imported, expected
):
    async def main():
        world = World(*peers)
        world.rules.open(tmp_path, bootstrap=False)
        world.elect("127.0.0.1:2" if peers else OWN)
        await until_async(lambda: not world.is_paused)
        return world.state

    if is_imported:
        (tmp_path / "taken-over").touch()
    running, restarted = asyncio.run(main()), StateStore()
    read_rules(tmp_path, restarted)
    restarted.restore(running.snapshot().chunks())
    for state in (running, restarted):
        assert state.session_check_rules.follows_consul is expected


def test_a_stopped_servers_log_is_replayed_with_its_virtual_ip_range(tmp_path):
    for cidr in ("2000::/3", "240.0.0.0/4"):
        world, stopped = World(), StateStore()
        world.state.virtual_ips.range = VirtualRange(ip_network(cidr))
        world.rules.open(tmp_path, bootstrap=True)
        read_rules(tmp_path, stopped)
        assert str(stopped.virtual_ips.range.network) == cidr
