"""The tests' network link applies its conditions to each packet."""

import struct

import pytest
from lossy_link import LINKS, Schedule

SYN, ACK = 0x02, 0x10


def packet(source=1, target=2, flags=ACK):
    """Return a TCP packet of 10,000 bits between two hosts."""
    fields = 0x45, 6, source, target, source, target, flags
    return struct.pack("!B8xB2xIIHH9xB", *fields).ljust(1250, b"\0")


def test_each_direction_queues_a_burst_until_its_buffer_is_full():
    link = Schedule(LINKS["regions"], seed=0, now=0)

    arrivals = [link.arrival(packet(), 0, now=0) for _ in range(600)]

    assert arrivals[:2] == pytest.approx([0.0402, 0.0404])
    assert arrivals[-1] is None
    assert link.arrival(packet(2, 1), 1, now=0) == arrivals[0]


def test_the_firewall_forgets_only_an_idle_connection():
    link = Schedule(LINKS["zones"], seed=0, now=0)

    assert link.arrival(packet(flags=SYN), 0, now=100)
    assert link.arrival(packet(2, 1), 1, now=159)
    assert link.arrival(packet(), 0, now=218)
    assert not link.arrival(packet(), 0, now=279)
    assert not link.arrival(packet(2, 1), 1, now=280)


def test_lost_packets_are_not_counted_as_traffic():
    link = Schedule(LINKS["overseas"], seed=0, now=0)

    lost = [link.arrival(packet(), 0, now) for now in range(5000)].count(None)
    link.is_cut = True

    assert 30 < lost < 70
    assert not link.arrival(packet(), 0, now=5000)
    assert link.size_bytes == (5000 - lost) * 1250
