"""Measure in the gossip simulation how long a user event needs to reach every node.

    make bench-events ARGS='[--sizes 1000,10000] [--events 5] [--peers 32]'

10,000 complete member lists do not fit in memory. A node sends an event only about 20
times, so each node gets a random sample of peers and the retransmit limit of the whole
pool. `--peers 0` uses complete lists instead. Times are virtual seconds.
"""

import argparse
import gc
import statistics
from unittest.mock import patch

from gossip_sim import GossipSim
from msgspec.structs import replace
from sim_network import Weather

from pyconsul.gossip.messages import LAN
from pyconsul.serf import delegate


def measure(size, loss, events, peers):
    limit = delegate.reliable_retransmit_limit(LAN.retransmit_mult, size)
    # Push/pull would complete the member lists.
    settings = replace(LAN, push_pull_interval=1e9)
    sim = GossipSim(size, 1, weather=Weather(loss=loss), memberlist=settings)
    with patch.object(delegate, "reliable_retransmit_limit", lambda *_: limit):
        sim.start_joined(peers)
        for _ in range(events):
            yield sim.spread(sim.rng.choice(sim.nodes))
            for node in sim.nodes:
                node.serf.delegate.user_events.prune(0)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", default="1000,10000")
    parser.add_argument("--events", type=int, default=5)
    parser.add_argument("--peers", type=int, default=32)
    options = parser.parse_args()
    gc.disable()
    print("| Nodes | Packet loss | Median | Maximum |\n|--:|--:|--:|--:|")
    for size in map(int, options.sizes.split(",")):
        for loss in (0, 5):
            times = list(measure(size, loss / 100, options.events, options.peers))
            figures = f"{statistics.median(times):.2f} s | {max(times):.2f} s"
            print(f"| {size:,} | {loss} % | {figures} |", flush=True)
            gc.collect()


if __name__ == "__main__":
    main()
