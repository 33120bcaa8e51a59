"""Who is in which network segment, and what each pool is made with."""

from __future__ import annotations

from typing import Any, cast

import pytest

from pyconsul.agent.cluster.pool_options import lan_options, segment_options
from pyconsul.agent.cluster.segments import Segments
from pyconsul.config.model import AgentConfig, Segment
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.consul import segment_listener, server_info
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.errors import ConsulError, StartError


class Pool:
    """Members by name, as a ``GossipPool`` has them."""

    def __init__(self, *members: Member) -> None:
        self.there = {member.name: member for member in members}

    def members(self) -> list[Member]:
        return list(self.there.values())

    def member(self, name: str) -> Member | None:
        return self.there.get(name)


def member(name: str, status: Status = Status.ALIVE, left_at: float = 0.0) -> Member:
    role = "consul" if name[0] == "s" else "node"
    return Member(
        name=name, host="h", port=1, tags={"role": role}, status=status, left_at=left_at
    )


def segments(**pools: Pool) -> Segments:
    named = {name.strip("_"): pool for name, pool in pools.items()}
    return Segments(cast("dict[str, GossipPool]", named))


def told(found: Segments, segment: str, kind: str, one: Member) -> list[str]:
    news = found.filter_event(
        found.pools[segment], MemberEvent(kind=kind, members=[one])
    )
    return [member.name for member in news.members] if news else []


def test_everybody_is_there_once():
    found = segments(
        _=Pool(member("s1"), member("c1")),
        a=Pool(member("s1", Status.FAILED), member("c2")),
        b=Pool(member("s1"), member("c3")),
    )
    assert {one.name: one.status for one in found.members()} == dict.fromkeys(
        ("s1", "c1", "c2", "c3"), Status.ALIVE
    )
    assert [one.name for one in found.members_of("a")] == ["s1", "c2"]
    assert [one.name for one in found.members_of("")] == ["s1", "c1"]
    with pytest.raises(ConsulError, match='Segment "c" does not exist'):
        found.members_of("c")


def test_a_server_is_what_its_own_pool_says():
    failed = member("s1", Status.FAILED, 5)
    found = segments(_=Pool(member("s1")), a=Pool(failed))
    assert told(found, "a", "failed", failed) == []
    assert told(found, "", "failed", failed) == ["s1"]


@pytest.mark.parametrize("old", [Status.LEFT, Status.FAILED])
def test_a_client_that_moved_is_what_its_pool_says(old: Status):
    before, after = member("c1", old, 5), member("c1")
    found = segments(_=Pool(before), a=Pool(after))
    assert found.members() == [after]
    assert told(found, "a", "join", after) == ["c1"]
    assert told(found, "", "reap", before) == []
    # It dies there, too: that was later.
    after = member("c1", Status.FAILED, 9)
    found = segments(_=Pool(before), a=Pool(after))
    assert found.members() == [after]
    assert told(found, "a", "failed", after) == ["c1"]
    assert told(found, "", "reap", before) == []


def server(*given: Segment, **more: Any) -> AgentConfig:
    return AgentConfig(
        node_name="s1",
        server=True,
        bind_addr="10.0.0.1",
        advertise_addr="10.0.0.1",
        segments=given,
        **more,
    )


def as_member(config: AgentConfig, segment: Segment | None = None) -> Member:
    options = (
        lan_options(config, lambda _: None)
        if segment is None
        else segment_options(config, segment, lambda _: None)
    )
    return Member(
        name=options.name,
        host=options.advertise_host,
        port=options.port,
        tags=options.tags,
        status=Status.ALIVE,
    )


def test_servers_tell_each_other_where_their_segments_are():
    near = Segment(name="a", port=8303, bind="10.0.0.1", advertise="10.0.0.1")
    far = Segment(name="b", port=8304, bind="10.0.0.1", advertise="fd00::1")
    known = as_member(server(near, far))
    assert segment_listener(known, "a") == ("10.0.0.1", 8303)
    assert segment_listener(known, "b") == ("fd00::1", 8304)
    assert segment_listener(known, "c") is None


@pytest.mark.parametrize(
    ("bind", "listener", "rpc"),
    [
        ("10.0.0.1", False, "10.0.9.1"),
        ("10.0.1.1", True, "10.0.9.1"),
        ("10.0.1.1", False, "10.0.0.1"),
    ],
)
def test_clients_learn_where_rpc_is_answered(bind: str, listener: bool, rpc: str):
    one = Segment(
        name="a", port=8303, bind=bind, advertise="10.0.9.1", rpc_listener=listener
    )
    found = server_info(as_member(server(one), one))
    assert found is not None
    assert (found.segment, found.address) == ("a", (rpc, 8300))


def test_more_segments_than_the_tags_of_a_server_hold():
    many = [
        Segment(name=f"segment-{at}", port=9000 + at, bind="h", advertise="10.0.0.1")
        for at in range(64)
    ]
    with pytest.raises(StartError, match=r"segments: too many.* 512 bytes: there are"):
        lan_options(server(*many), lambda _: None)
