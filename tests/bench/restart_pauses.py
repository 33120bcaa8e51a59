"""Measures the two pauses of a restart in place, in gossip pools of several sizes.

    make bench-restart-pauses ARGS='--members 100 20000'

A client agent joins emulated members, with gossip encryption and without a server. A
probe sends a request every 5 ms. The pauses are its two longest waits in a restart. The
CPU time is what both agent processes have used in such a wait, which varies less on a
busy machine. The table has the medians of all rounds.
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
import psutil
from cluster import Cluster
from fleet_emulator.client_agent import ClientAgent, Tasks
from fleet_emulator.gossip_pool import GossipPool

KEY = os.urandom(32)


def cpu_times(pid):
    """Return the CPU seconds of the main threads of the agent and its bridge."""
    times = {}
    for process in (main := psutil.Process(pid), *main.children()):
        with contextlib.suppress(OSError):
            text = Path(f"/proc/{process.pid}/schedstat").read_text()
            times[process.pid] = int(text.split()[0]) / 1e9
    return times


def restart(agent):
    """Return the wall time and the CPU time of the first and of the second pause."""
    words = [*agent.PROGRAM, "restart", f"-http-addr={agent.address}:8500"]
    waits = []
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as command:
        while command.poll() is None:
            before, began = cpu_times(agent.process.pid), time.monotonic()
            agent.get("/v1/agent/checks")
            wall_s, after = time.monotonic() - began, cpu_times(agent.process.pid)
            cpu_s = sum(after[pid] - before[pid] for pid in after.keys() & before)
            waits.append((wall_s, began, cpu_s))
            time.sleep(0.005)
    if command.returncode:
        sys.exit("the restart has failed")
    pauses = sorted(sorted(waits)[-2:], key=lambda wait: wait[1])
    return [figure for wall_s, _, cpu_s in pauses for figure in (wall_s, cpu_s)]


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
        for _ in range(rounds):
            time.sleep(2)  # The agent finishes its retry_join.
            results.append(restart(agent))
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
    print("| Members | First pause | Its CPU time | Second pause | Its CPU time |")
    print("|--:|--:|--:|--:|--:|")
    for members in arguments.members:
        figures = asyncio.run(measure(members, arguments.rounds))
        print(f"| {members:,} |", *(f"{s:.3f} s |" for s in figures), flush=True)


if __name__ == "__main__":
    main()
