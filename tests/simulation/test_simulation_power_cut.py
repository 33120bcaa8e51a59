"""A restarted server probes its former members, of which some are still off."""

import pytest
from gossip_sim import GossipSim
from scale import scaled
from sim_network import Weather

from pyconsul.serf.former_members import CONCURRENT_PROBES
from pyconsul.serf.member import Status
from pyconsul.serf.snapshot import SnapshotLog, alive_line

seeds = pytest.mark.parametrize("seed", range(scaled(5, 200, quick=2)))
OVERSEAS = Weather(delay_min=0.15, delay_mean=0.01, loss=0.01)


def restart(sim, live, lines=()):
    """Start the first node from its snapshot, beside hosts that know nobody."""
    server, *hosts = sim.nodes
    log = SnapshotLog()
    for line in *(alive_line(x.name, (x.host, x.port)) for x in hosts), *lines:
        log.add(line)
    for node in live:
        sim.start(node)
    sim.start(server, snapshot=log.state())
    return server


def probe(sim, server, hosts=None):
    if hosts is None:
        hosts = {node.name: node.host for node in sim.nodes[1:]}
    sim.call(server, lambda serf, now: serf.probe_former_members(hosts, now))


@seeds
@pytest.mark.parametrize("weather", [None, OVERSEAS], ids=["lan", "overseas"])
def test_only_the_hosts_that_are_off_are_reported(seed, weather):
    sim = GossipSim(21, seed, weather=weather)
    live, off = sim.nodes[1:6], sim.nodes[6:]
    live[1].port = 9301
    live[2].blocks_tcp = True
    live[3].machine.be_slow(sim.rng, stall=1.5, work=0.5)
    # A host without power does not reject a connection.
    sim.network.split({0}, {node.index for node in off[1:]})
    server = restart(sim, live[:-1])
    probe(sim, server)
    sim.run(3)
    sim.start(live[-1])  # Its agent was only restarting.
    sim.run(3.1)
    assert server.silent.keys() == {node.name for node in off}
    sim.run(30)
    assert server.silent.keys() == {node.name for node in off}
    # The others are members before the leader would deregister them.
    for node in live:
        assert node.blocks_tcp or server.serf.member(node.name).status is Status.ALIVE


def test_a_host_that_failed_just_before_the_power_cut_is_probed():
    sim = GossipSim(2, 0)
    server = restart(sim, [], ["not-alive: node-1"])
    probe(sim, server)
    sim.run(7)
    assert [*server.silent] == ["node-1"]


def test_no_address_is_guessed():
    sim = GossipSim(2, 0)
    server = restart(sim, [])
    probe(sim, server, {"node-1": "10.9.9.9", "unknown": "10.0.0.1"})
    sim.run(60)
    assert not server.silent


def test_a_server_that_has_lost_the_leadership_reports_nothing():
    sim = GossipSim(2, 0)
    server = restart(sim, [])
    probe(sim, server)
    sim.run(5)
    probe(sim, server, {})
    sim.run(20)
    assert not server.silent
    probe(sim, server)
    sim.run(7)
    assert [*server.silent] == ["node-1"]


def test_a_thousand_hosts_are_probed_in_batches_within_a_minute():
    sim = GossipSim(1001, 0)
    server = restart(sim, [])
    probe(sim, server)
    assert server.packets_sent == CONCURRENT_PROBES
    sim.run(50)
    assert len(server.silent) == 1000
