"""Time `pyconsul exec` on real client agents, with and without batch options.

    make bench-exec ARGS='[--clients 80] [--batches 20] [--rounds 7]'

Three servers and the clients run on loopback addresses, with gossip encryption and
default timings. Each time includes the start of the command.
"""

import argparse
import math
import statistics
import subprocess
import tempfile
import time
from contextlib import closing
from pathlib import Path

from cluster import Cluster

SETTINGS = {"disable_remote_exec": False, "encrypt": "A" * 43 + "=", "performance": {}}


def start(cluster):
    for node in cluster.servers:
        node.start()
    cluster.settle()
    for node in cluster.clients:
        node.start()
        node.eventually("/v1/status/leader", bool)
        node.put("/v1/agent/service/register", {"Name": "redis"})
    count = len(cluster.clients)
    cluster.leader().eventually("/v1/catalog/service/redis", lambda v: len(v) == count)
    cluster.settle()


def seconds(cluster, flags):
    time.sleep(3)  # Gossip still carries the previous event.
    server = cluster.servers[0]
    words = [*server.PROGRAM, "exec", f"-http-addr=unix://{server.socket}"]
    began = time.monotonic()
    output = subprocess.check_output([*words, *flags.split(), "uptime"], timeout=300)
    assert output.count(b"load average") == len(cluster.clients)
    return time.monotonic() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=80)
    parser.add_argument("--batches", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    size = math.ceil(options.clients / options.batches)
    listed = "-service-name=redis"
    times = {"-service=redis": [], listed: [], f"{listed} -batch={size}": []}
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(Cluster(Path(folder), 3, options.clients, settings=SETTINGS)) as fleet,
    ):
        start(fleet)
        for _ in range(options.rounds):
            for flags, samples in times.items():
                samples.append(seconds(fleet, flags))
    print("| Flags | Median | Maximum |\n|---|--:|--:|")
    for flags, samples in times.items():
        median = statistics.median(samples)
        print(f"| `{flags}` | {median:.2f} s | {max(samples):.2f} s |")
    if extra := math.ceil(options.clients / size) - 1:
        _, whole, batched = map(statistics.median, times.values())
        print(f"Each of {extra} more batches adds {(batched - whole) / extra:.2f} s.")


if __name__ == "__main__":
    main()
