"""Push/pull and reaping in pools that are too large for one step."""

import random
import sys

import pytest
from gossip_peers import compress, encode_compress
from msgspec.structs import replace

from pyconsul.gossip import codec
from pyconsul.gossip.messages import (
    LAN,
    VERSIONS_DEFAULT,
    Dead,
    MergeRefused,
    NodeState,
    RemoteNode,
    Suspect,
)
from pyconsul.gossip.rules import alive_of
from pyconsul.lib.timeslice import run_to_end
from pyconsul.serf import codec as serf_codec
from pyconsul.serf.consul import lan_merge_check
from pyconsul.serf.core import Serf
from pyconsul.serf.member import MemberEvent, Status, UserEvent
from pyconsul.serf.messages import (
    EventBody,
    EventsAt,
    JoinIntent,
    LeaveIntent,
    PushPull,
)
from pyconsul.serf.settings import CONSUL
from pyconsul.serf.tags import encode_tags
from pyconsul.types.gomsgpack import MsgpackError

SIZE = 300
SOURCE = ("10.1.0.1", 8301)


def record(number, node_id=None, incarnation=1):
    tags = {"role": "node", "dc": "dc1", "build": "1.10.11:abc"}
    meta = encode_tags(tags | {"id": node_id or f"id-{number}"})
    host = f"10.1.{number // 250}.{number % 250}"
    return RemoteNode(
        f"n{number}", host, 8301, meta, incarnation, NodeState.ALIVE, VERSIONS_DEFAULT
    )


def push_pull(nodes, join=False):
    return codec.encode_push_pull(join, [codec.encode_node(n) for n in nodes], b"")


def agent():
    serf = Serf(
        "me",
        "10.0.0.1",
        8301,
        settings=CONSUL,
        memberlist_settings=LAN,
        keyring=None,
        tags={},
        rng=random.Random(1),
        now=0.0,
        merge=lan_merge_check(datacenter="dc1", segment="", node_id="", node_name="me"),
    )
    serf.take_outputs()
    return serf


def member_events(serf):
    return [one for one in serf.take_outputs() if isinstance(one, MemberEvent)]


POOL = [record(number) for number in range(SIZE)]


@pytest.fixture
def serf():
    serf = agent()
    run_to_end(serf.receive_stream(push_pull(POOL), 0.0))
    serf.take_outputs()
    return serf


def test_a_compressed_push_pull_adds_one_member_per_step():
    serf = agent()
    message = encode_compress(compress(push_pull(POOL, join=True)))
    counts = [len(member_events(serf)) for _ in serf.receive_stream(message, 0.0)]
    assert max(counts) == 1
    assert len(serf.members()) == SIZE + 1


def test_gossip_between_the_steps_is_not_overwritten(serf):
    newer = [record(number, incarnation=2) for number in range(SIZE)]
    work = serf.receive_stream(push_pull(newer), 0.0)
    while serf.memberlist.nodes["n0"].incarnation == 1:
        next(work)
    serf.receive_packet(codec.encode_dead(Dead(3, "n299", "n1")), SOURCE, 1.0)
    run_to_end(work)
    assert serf.member("n299").status is Status.FAILED
    assert serf.memberlist.nodes["n298"].incarnation == 2


def test_equal_records_are_skipped(serf):
    assert sum(1 for _ in serf.receive_stream(push_pull(POOL, join=True), 0.0)) < 10


def test_a_duplicate_id_rejects_the_whole_join():
    serf = agent()
    message = push_pull([*POOL, record(SIZE, node_id="id-0")], join=True)
    run_to_end(serf.receive_stream(message, 0.0))
    assert [type(one) for one in serf.take_outputs()] == [MergeRefused]
    assert len(serf.members()) == 1


def test_the_reply_has_each_members_current_record(serf):
    serf.receive_packet(codec.encode_suspect(Suspect(4, "n1", "n0")), SOURCE, 1.0)
    serf.receive_packet(codec.encode_dead(Dead(5, "n2", "n0")), SOURCE, 1.0)
    serf.receive_packet(codec.encode_suspect(Suspect(7, "me", "n0")), SOURCE, 1.0)
    reply = run_to_end(serf.receive_stream(push_pull([]), 1.0))
    nodes = {n.name: n for n in run_to_end(codec.decode_push_pull(reply[1:])).nodes}
    assert (nodes["n1"].incarnation, nodes["n1"].state) == (4, NodeState.SUSPECT)
    assert (nodes["n2"].incarnation, nodes["n2"].state) == (5, NodeState.DEAD)
    assert nodes["me"].incarnation == 8
    assert nodes["n3"] == POOL[3]


def test_only_an_agent_with_peers_rebroadcasts_a_large_pool(serf):
    assert len(serf.memberlist._outbox.queue) == 1  # its own announcement
    other_pool = [record(number) for number in range(SIZE, SIZE + 50)]
    run_to_end(serf.receive_stream(push_pull(other_pool, join=True), 0.0))
    assert len(serf.memberlist._outbox.queue) == 51


@pytest.mark.parametrize("earlier", ["gossip", "joins"])
def test_a_restarted_agent_does_not_rebroadcast_the_pool(earlier):
    serf, new = agent(), range(SIZE, SIZE + (40 if earlier == "gossip" else 5))
    if earlier == "gossip":
        announce(serf, new)
    else:
        for number in new:
            run_to_end(serf.receive_stream(push_pull([record(number)], join=True), 0.0))
    run_to_end(serf.receive_stream(push_pull(POOL, join=True), 0.0))
    assert serf.alive_count == 1 + len(new) + SIZE
    assert serf.memberlist.queued == 1 + len(new)


def test_a_smaller_pool_hears_of_the_larger_one_that_it_joins():
    serf, own = agent(), [record(number) for number in range(SIZE, SIZE + 50)]
    run_to_end(serf.receive_stream(push_pull(own, join=True), 0.0))
    run_to_end(serf.receive_stream(push_pull(POOL, join=True), 0.0))
    assert serf.memberlist.queued == 1 + SIZE


def packets(serf, count):
    """Return the messages of the next gossip packets."""
    return [serf.memberlist._outbox.broadcasts() for _ in range(count)]


def test_a_large_event_passes_a_backlog_of_joins_and_leaves():
    serf = agent()
    announce(serf, range(1000))
    for number in range(1000):
        leave = serf_codec.encode(LeaveIntent(ltime=2, node=f"n{number}"))
        serf.receive_packet(b"\x08" + leave, SOURCE, 0.0)
    packets(serf, 50)  # The leaves use up the credit.
    serf.user_event("deploy", b"x" * 450, False, 0.0)
    assert any(b"deploy" in b"".join(packet) for packet in packets(serf, 8))


def test_a_leave_passes_a_backlog_of_short_messages():
    serf = agent()
    announce(serf, range(1000))
    for number in range(999):
        serf.receive_packet(codec.encode_dead(Dead(1, f"n{number}", "n1")), SOURCE, 0.0)
    serf.leave(0.0)
    serf.memberlist.leave(0.0)
    for packet in packets(serf, 12):
        assert codec.encode_dead(Dead(1, "me", "me")) in packet
        assert any(one[:2] == b"\x08\x00" and b"\xa2me" in one for one in packet)


@pytest.mark.parametrize("prune", [False, True])
def test_a_relayed_leave_has_its_intent_in_the_same_packet(prune):
    relay, receiver = agent(), agent()
    for one in relay, receiver:
        announce(one, range(1000))
    for number in range(200):
        intent = LeaveIntent(ltime=2, node=f"n{number}", prune=prune)
        dead = Dead(1, intent.node, intent.node)
        relay.receive_packet(b"\x08" + serf_codec.encode(intent), SOURCE, 0.0)
        relay.receive_packet(codec.encode_dead(dead), SOURCE, 0.0)
    receiver.take_outputs()
    for packet in packets(relay, 400):
        assert sum(len(one) + 2 for one in packet) <= 1400
        for message in packet:
            receiver.receive_packet(message, SOURCE, 0.0)
    assert [one.kind for one in member_events(receiver)] == ["leave"] * 200
    receiver.tick(10.0)
    assert (receiver.member("n0") is None) == prune


@pytest.mark.parametrize(("joined_at", "kind"), [(0, "leave"), (9, "failed")])
def test_a_leave_from_a_push_pull_counts_unless_the_member_has_returned(
    serf, joined_at, kind
):
    join = serf_codec.encode(JoinIntent(ltime=joined_at, node="n1"))
    serf.receive_packet(b"\x08" + join, SOURCE, 0.0)
    state = PushPull(ltime=3, status_ltimes={"n1": 2}, left_members=["n1"])
    node = codec.encode_node(replace(POOL[1], state=NodeState.LEFT))
    message = codec.encode_push_pull(False, [node], serf_codec.encode_push_pull(state))
    run_to_end(serf.receive_stream(message, 1.0))
    assert [one.kind for one in member_events(serf)] == [kind]


def test_a_flood_of_events_gets_only_its_share():
    serf = agent()
    announce(serf, range(3000))
    for _ in range(300):
        serf.user_event("flood", b"x" * 400, False, 0.0)
    sent = packets(serf, 400)
    assert all(len(set(packet)) == len(packet) for packet in sent)
    assert all(sum(len(one) + 2 for one in packet) <= 1400 for packet in sent)
    events = sum(len(one) for packet in sent for one in packet if b"flood" in one)
    assert 0.035 < events / (400 * 1400) < 0.05


def test_many_failed_members_are_reaped_over_several_ticks(serf):
    for node in POOL:
        serf.receive_packet(codec.encode_dead(Dead(1, node.name, "x")), SOURCE, 0.0)
    serf.take_outputs()
    counts = []
    for step in range(10):
        serf.tick(CONSUL.reconnect_timeout_s + 1 + step / 10)
        counts.append(len(member_events(serf)))
    assert sum(counts) == SIZE
    assert max(counts) <= 64


def test_the_servers_and_the_live_count_equal_a_scan():
    serf, rng = agent(), random.Random(1)
    for step in range(1, 600):
        name = f"n{(number := rng.randrange(8))}"
        tags = {"role": rng.choice(["consul", "node"]), "id": name, "dc": "dc1"}
        tags |= {"build": "1.10.11:abc", "port": "8300", "vsn": "2", "raft_vsn": "3"}
        node = replace(record(number, incarnation=step), meta=encode_tags(tags))
        leave = LeaveIntent(ltime=step, node=name, prune=rng.random() < 0.2)
        packets = [
            codec.encode_alive(alive_of(node)),
            codec.encode_dead(Dead(step, name, "x")),
            b"\x08" + serf_codec.encode(leave),
            b"\x08" + serf_codec.encode(JoinIntent(ltime=step, node=name)),
        ]
        serf.receive_packet(rng.choice(packets), SOURCE, step)
        members = serf.members()
        servers = [one for one in members if one.tags.get("role") == "consul"]
        assert sorted(serf.servers(), key=members.index) == servers
        assert serf.alive_count == sum(one.status is Status.ALIVE for one in members)
    assert len(members) > 1


def serf_state(count):
    names = [f"gone-{number}" for number in range(count)]
    event = EventsAt(ltime=40, events=[EventBody(name="missed")])
    times = {name: number for number, name in enumerate(names)}
    return PushPull(
        ltime=count,
        status_ltimes=times,
        left_members=names,
        event_ltime=41,
        events=[event],
    )


def merge(serf, state):
    run_to_end(serf.receive_stream(codec.encode_push_pull(False, [], state), 0.0))
    return serf.take_outputs()


@pytest.mark.parametrize("count", [0, 1, 128, 129, 1000])
def test_serfs_state_is_decoded_in_parts(count):
    data = serf_codec.encode_push_pull(serf_state(count))
    assert run_to_end(serf_codec.decode_push_pull(data)) == serf_state(count)
    for damaged in (data[:-1], data + b"\0"):
        with pytest.raises(MsgpackError):
            run_to_end(serf_codec.decode_push_pull(damaged))


@pytest.mark.parametrize("name", ["node-1", "node 1 ", "nœud", "invalid-\udcff"])
def test_the_names_in_serfs_state_are_not_interned(name):
    """Freeing the names of the largest state would then block the event loop."""
    data = serf_codec.encode_push_pull(PushPull(status_ltimes={name: 1}))
    [decoded] = run_to_end(serf_codec.decode_push_pull(data)).status_ltimes
    assert decoded == name
    assert sys.intern("".join(list(name))) is not decoded


def test_a_push_pull_with_17_000_left_members_repairs_an_event(serf):
    merge(serf, serf_codec.encode_push_pull(PushPull(event_ltime=1)))
    state = serf_codec.encode_push_pull(serf_state(17_000))
    # Another encoder can choose a longer header for a field's name.
    outputs = merge(serf, state.replace(b"\xacStatusLTimes", b"\xda\0\x0cStatusLTimes"))
    assert [one.name for one in outputs if isinstance(one, UserEvent)] == ["missed"]
    assert serf.stats()["event_time"] == "41"


def test_an_ignored_state_is_reported(serf):
    state = b"\x02\x81\xabLeftMembers\xdd\0\x10\0\0" + b"\xa0" * (1 << 20)
    [ignored] = merge(serf, state)
    assert "serf_state_values" in ignored.reason


def announce(serf, numbers):
    for number in numbers:
        intent = serf_codec.encode(JoinIntent(ltime=1, node=f"n{number}"))
        for packet in codec.encode_alive(alive_of(record(number))), b"\x08" + intent:
            serf.receive_packet(packet, SOURCE, 0.0)


def periodic_push_pull(serf, succeeds=True):
    """Return the lengths of the membership and intent queues afterwards."""
    serf.memberlist._push_pull(0.0)
    stream = serf.memberlist.take_outputs()[-1]
    run_to_end(serf.stream_done(stream.id, push_pull([]) if succeeds else None, 0.0))
    return serf.memberlist.queued, serf.delegate.queued_intents


def test_a_backlog_is_dropped_once_a_push_pull_has_carried_it():
    serf = agent()
    announce(serf, range(1100))
    prune = serf_codec.encode(LeaveIntent(ltime=2, node="other", prune=True))
    serf.receive_packet(b"\x08" + prune, SOURCE, 0.0)
    assert periodic_push_pull(serf) == (1101, 1101)
    announce(serf, range(1100, 1110))
    assert periodic_push_pull(serf, succeeds=False) == (1111, 1111)
    # The new messages stay, as do the node's own announcement and the prune.
    assert periodic_push_pull(serf) == (11, 11)
    assert prune in serf.delegate.broadcasts(0, 1400)


def test_a_pool_of_a_thousand_members_drops_no_message():
    serf = agent()
    announce(serf, range(1000))
    assert [periodic_push_pull(serf) for _ in range(3)] == [(1001, 1000)] * 3


@pytest.mark.parametrize("body", [b"", b"\x09\x82\xa4Algo\0\xa3Buf\xa0", b"\x09\x80"])
def test_a_damaged_compressed_message_gets_an_error_reply(body):
    assert run_to_end(agent().receive_stream(body, 0.0))[0] == 13
