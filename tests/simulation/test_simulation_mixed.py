"""pyconsul's Raft keeps a cluster with Consul servers safe and available."""

from __future__ import annotations

import mixed_histories
import pytest
from consul_peer import append_fields
from mixed_cluster import MixedCluster, peer_of
from scale import scaled

from pyconsul.raft import wire
from pyconsul.raft.messages import Configuration, SnapshotMeta

stores = pytest.mark.parametrize("store", ["wal", "boltdb"])


def led_by(cluster, name):
    cluster.settle()
    cluster.on_leader("transfer_leadership", name)
    assert cluster.until(lambda: cluster.leader() == name)
    cluster.settle()
    return cluster


def strand(cluster, name, entries):
    """Stop a leader that has uncommitted entries, and wait for the next one."""
    led_by(cluster, name).isolate(name)
    cluster.write(entries)
    cluster.until(lambda: not cluster.leads(name))
    cluster.servers[name].crash()
    cluster.settle()


@pytest.mark.parametrize("first", range(0, scaled(500, 500, quick=300), 50))
def test_generated_histories_keep_the_invariants(first):
    for seed in range(first, first + 50):
        cluster = mixed_histories.run(seed)
        assert not cluster.faults, f"python tests/simulation/mixed_histories.py {seed}"
        assert cluster.committed


@stores
def test_a_follower_with_uncommitted_entries_past_the_snapshot_catches_up(store):
    cluster = MixedCluster(1, [store, "pyconsul", "pyconsul"])
    strand(cluster, "n0", 60)
    cluster.write(30)
    cluster.settle()
    cluster.heal()
    cluster.settle()
    assert not cluster.faults
    assert cluster.snapshots_sent == 1


@stores
def test_a_follower_that_dies_in_the_first_append_after_a_snapshot_catches_up(store):
    cluster = led_by(MixedCluster(1, [store, "pyconsul", "pyconsul"]), "n1")
    consul = cluster.servers["n0"]
    consul.crash()
    cluster.write(30)
    cluster.settle()
    cluster.servers["n1"].snapshot_threshold = 1000
    cluster.write(3)

    def die(server, kind, request):
        if server is consul and consul.last[0] > consul.snapshot.index > 0:
            cluster.before_response = lambda *_: None
            consul.crash()

    cluster.before_response = die
    cluster.heal()
    assert cluster.until(lambda: consul.role == "down")
    cluster.heal()
    cluster.settle()
    assert not cluster.faults
    assert cluster.snapshots_sent == 1


@pytest.mark.parametrize("trailing", [0, 5])
def test_our_follower_with_uncommitted_entries_can_restore_the_quorum(trailing):
    cluster = MixedCluster(1, ["pyconsul"] * 3, trailing=trailing)
    strand(cluster, "n0", 60)
    cluster.write(30)
    led_by(cluster, "n1")
    cluster.servers["n2"].crash()
    deliver = cluster.deliver

    def lose_the_first_snapshot(key, *args):
        if key[2] != wire.SNAPSHOT:
            return deliver(key, *args)
        cluster.deliver = deliver
        return cluster.disconnect(key)

    cluster.deliver, cluster.cut = lose_the_first_snapshot, set()
    cluster.servers["n0"].start()
    cluster.write()
    cluster.settle()
    assert not cluster.faults
    assert cluster.snapshots_sent == 2


@stores
def test_a_follower_that_no_snapshot_reaches_is_reported_and_left_intact(store):
    cluster = MixedCluster(1, [store, "pyconsul", "pyconsul"])
    strand(cluster, "n0", 60)
    cluster.write(30)
    core = led_by(cluster, "n1").raft("n1")
    cluster.heal()
    cluster.servers["n2"].crash()
    assert cluster.until(core.blocked_followers) == {"n0": cluster.raft("n0").last[0]}
    cluster.heal()
    cluster.settle()
    assert not cluster.faults


@pytest.mark.parametrize("missed", [0, 1, 5, 40])
@pytest.mark.parametrize("survivors", ["wal pyconsul", "pyconsul wal", "pyconsul " * 2])
def test_the_longer_log_wins_a_recovery(survivors, missed):
    for seed in range(4):
        cluster = led_by(MixedCluster(seed, survivors.split() + ["wal"] * 3), "n0")
        cluster.servers["n1"].crash()
        cluster.write(missed)
        cluster.settle()
        for server in cluster.servers.values():
            server.crash()
        members = Configuration(servers=(peer_of("n0"), peer_of("n1")))
        for name in ("n0", "n1"):
            cluster.servers[name].start()
            raft = cluster.raft(name)
            if cluster.is_consul(name):
                raft.recover(members)
            else:
                index, term = raft.log.last_index, raft.log.last_term
                raft.recover(
                    SnapshotMeta(index=index, term=term, configuration=members)
                )
        cluster.settle()
        assert not cluster.faults
        for name in ("n0", "n1"):
            assert cluster.is_consul(name) or cluster.raft(name).is_recovery_stored()
            assert len(cluster.servers[name].applied) == missed
            cluster.servers[name].crash()
            cluster.servers[name].start()
            assert cluster.members(name) == members


@pytest.mark.parametrize("seed", range(4))
def test_the_longer_log_wins_a_recovery_that_both_servers_log(seed):
    cluster = led_by(MixedCluster(seed, ["pyconsul"] * 3), "n0")
    cluster.servers["n1"].crash()
    cluster.write()
    cluster.settle()
    for server in cluster.servers.values():
        server.crash()
    members = Configuration(servers=(peer_of("n0"), peer_of("n1")))
    for name in ("n0", "n1"):
        cluster.servers[name].start()
        raft = cluster.raft(name)
        index, term = raft.log.last_index, raft.log.last_term
        raft.become_follower(term + 1, "")
        raft.recover(SnapshotMeta(index=index, term=term, configuration=members))
        for attempt in (term, term + 1, term + 1):
            raft.log_recovery(attempt)
        assert (raft.log.last_index, raft.log.last_term) == (index + 1, term + 1)
    cluster.settle()
    assert not cluster.faults
    assert cluster.leader() == "n0"


def test_a_former_consul_leader_that_still_sends_heartbeats_can_be_elected():
    cluster = led_by(MixedCluster(1, ["wal", "pyconsul", "pyconsul"]), "n0")
    consul = cluster.servers["n0"]
    heartbeat = append_fields(0, 0, [], 0) | {b"Term": consul.term}
    consul.follow(consul.term, "")

    def has_leader():
        for name in ("n1", "n2"):
            consul.call(name, wire.APPEND, heartbeat, lambda _: None)
        return cluster.leader()

    assert cluster.until(has_leader)


def test_a_consul_leader_does_not_back_off_while_it_searches_our_log():
    cluster = MixedCluster(1, ["pyconsul", "wal", "wal"], threshold=1000)
    strand(cluster, "n0", 40)
    cluster.write(40)
    led_by(cluster, "n1" if cluster.leader() == "n2" else "n2").heal()
    cluster.settle()
    assert not cluster.faults
