"""Measures the two pauses of a restart in place, in gossip pools of several sizes.

    make bench-restart-pauses ARGS='--members 100 20000'

A client agent joins emulated members, with gossip encryption and without a server. A
probe sends a request every 5 ms. A pause is its longest wait in the 0.2 s before a
successor logs that it serves. Other waits come from sending the members, and from
push/pulls. The table has the medians of all rounds.
"""

import argparse
import asyncio
import base64
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import polling
from cluster import Cluster
from fleet_emulator.client_agent import ClientAgent, Tasks
from fleet_emulator.gossip_pool import GossipPool

KEY = os.urandom(32)
SERVES = b"Serving until the main process has loaded", b"Restart complete"


def restart(agent, log):
    """Return the first pause, the second pause and the longest wait, in seconds."""
    words = [*agent.PROGRAM, "restart", f"-http-addr={agent.address}:8500"]
    waits, pauses = {}, []
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as command:
        while len(pauses) < len(SERVES) and not command.poll():
            began = time.monotonic()
            agent.get("/v1/agent/checks")
            ended = time.monotonic()
            waits[ended] = ended - began
            if SERVES[len(pauses)] in log.read():
                pauses.append(max(s for at, s in waits.items() if at > ended - 0.2))
            time.sleep(0.005)
    if command.returncode:
        sys.exit("the restart has failed")
    return *pauses, max(waits.values())


def restart_repeatedly(pool, rounds):
    def knows_all():
        members = agent.get("/v1/agent/self")["Stats"]["serf_lan"]["members"]
        return int(members) > len(pool.agents)

    settings = {"encrypt": base64.b64encode(KEY).decode()}
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(
            Cluster(Path(directory), 0, 1, settings=settings, tcp=True)
        ) as cluster,
    ):
        (agent,) = cluster.nodes
        agent.flags = [f"-retry-join=127.1.0.1:{pool.port}"]
        agent.start()
        agent.eventually("/v1/agent/self", bool)
        polling.until(knows_all, "the join", 120, 0.5)
        results = []
        with open(agent.folder / "log", "rb") as log:
            for _ in range(rounds):
                time.sleep(7)  # The agent repeats its retry_join.
                log.seek(0, os.SEEK_END)
                results.append(restart(agent, log))
                assert knows_all()
    return map(statistics.median, zip(*results, strict=True))


async def measure(members, rounds):
    agents = [ClientAgent(None, number, "") for number in range(members)]
    pool = GossipPool(agents, KEY, Tasks())
    async with pool.listening():
        return await asyncio.to_thread(restart_repeatedly, pool, rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="+", default=[100, 20000])
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    arguments = parser.parse_args()
    print("| Members | First pause | Second pause | Longest wait |")
    print("|--:|--:|--:|--:|")
    for members in arguments.members:
        figures = asyncio.run(measure(members, arguments.rounds))
        print(f"| {members:,} |", *(f"{s:.3f} s |" for s in figures), flush=True)


if __name__ == "__main__":
    main()
