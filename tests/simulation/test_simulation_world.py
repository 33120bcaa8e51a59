"""Ten datacenters of five servers around the world; a packet in fifty is lost."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
from scale import scaled
from sim_network import Weather
from world_sim import CITIES, Asked, World, way_s

from pyconsul.serf.member import Status

BYTES_A_SECOND = 500
"""What a server may send when nothing happens."""


@pytest.fixture(autouse=True)
def _quiet() -> Iterator[None]:
    """Leave out what servers say of each other's silence."""
    logging.disable(logging.WARNING)
    yield
    logging.disable(logging.NOTSET)


def joined(seed: int) -> World:
    world = World(seed)
    print(f"repeat: World({seed})")
    world.start_all()
    world.run(5.0)
    world.converge(60.0)
    return world


def waits(asked: list[Asked]) -> list[float]:
    """Return, sorted, what requests took above the way there and back."""
    return sorted(one.took - 2 * way_s(one.source, one.target) for one in asked)


def failed(asked: list[Asked], method: str) -> list[Asked]:
    return [one for one in asked if one.method == method and one.error]


def test_nobody_is_taken_for_dead() -> None:
    world = joined(1)
    began = world.now
    rates = world.rates(scaled(120, 120, quick=60))
    world.check()
    print(
        f"a server sends {rates.packet_bytes:.0f} B/s in packets and "
        f"{rates.stream_bytes:.0f} B/s in streams"
    )
    assert rates.packet_bytes + rates.stream_bytes < BYTES_A_SECOND
    assert not [one for one in world.seen if one.kind == "leave"]
    assert not world.false_positives(began)
    assert world.disagreements() == []


def test_lost_packets_fail_no_requests() -> None:
    world = joined(1)
    world.ask_each_other(8.0, 1.0)
    assert len(world.asked) > 1000
    assert failed(world.asked, "KVS.Get") == []
    assert failed(world.asked, "KVS.Apply") == []
    assert waits(world.asked)[len(world.asked) * 98 // 100] < 1.0
    assert world.problems == []


def test_requests_turn_to_another_server_within_seconds() -> None:
    """Each datacenter loses a server without a word."""
    world = joined(1)
    world.network.weather = Weather()
    world.ask_each_other(2.0, 1.0)
    for sites in world.sites.values():
        world.lose_power(sites[1])
    world.asked.clear()
    world.ask_each_other(3.0, 1.0)
    reads = [one for one in world.asked if one.method == "KVS.Get"]
    assert failed(reads, "KVS.Get") == []
    assert 0.5 < waits(reads)[-1] < 2.5
    # Who found out has turned away: the second request waits no more.
    assert sum(wait > 0.1 for wait in waits(reads)) <= len(CITIES) * (len(CITIES) - 1)
    assert world.problems == []


def test_a_cut_link_harms_nobody_else() -> None:
    world = joined(1)
    here, there = world.sites["tokyo"], world.sites["london"]
    for one in here:
        for other in there:
            world.network.cut(one.node.index, other.node.index)
    began = world.now
    world.ask_each_other(8.0, 4.0)
    harmed = {(one.source, one.target) for one in world.asked if one.error}
    assert harmed == {("tokyo", "london"), ("london", "tokyo")}
    world.run(60.0)
    # Others ping for those who cannot reach each other.
    assert not world.false_positives(began)
    [seen] = {
        member.status
        for member in here[0].node.serf.members()
        if member.name.endswith(".london")
    }
    assert seen is Status.ALIVE


def test_a_pause_of_two_seconds_fails_no_write() -> None:
    world = joined(1)
    here, there = world.sites["tokyo"][0], world.sites["london"]
    world.ask(here, "london")
    world.run(5.0)
    for site in there:
        site.machine.pause()
    world.ask(here, "london", write=True)
    world.run(2.5)
    for site in there:
        site.machine.resume()
    world.run(5.0)
    assert [one.error for one in world.asked] == ["", ""]
