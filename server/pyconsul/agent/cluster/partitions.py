"""Notices the end of a partition that is too short for gossip to report the servers.

A connected agent receives a gossip packet every second. An isolated agent probes ever
more slowly, so this module pings a server instead while no packet arrives.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping

from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.member import Member

SILENCE_S = 2.0
PING_S = 1.0


async def watch_partitions(
    pool: GossipPool, servers: Mapping[str, Member], on_end: Callable[[], None]
) -> None:
    """Call ``on_end`` after each partition. The caller updates ``servers``."""
    clock, reached_at_packet = asyncio.get_running_loop().time, -1
    while True:
        packets, was_isolated = pool.packets_received, False
        await asyncio.sleep(SILENCE_S)
        # If only UDP is blocked, one successful ping is enough.
        while packets == pool.packets_received != reached_at_packet:
            next_at = clock() + PING_S
            if servers:
                member = random.choice([*servers.values()])
                if not await pool.ping_over_tcp(member, PING_S):
                    reached_at_packet = packets
                    break
                was_isolated = True
            await asyncio.sleep(next_at - clock())
        if was_isolated:
            on_end()
