"""Count the requests that rolling restarts of three servers fail.

A round stops each server with SIGTERM, starts it again and waits until it has caught
up. The cluster has ACLs, mutual TLS, gossip encryption and default Raft timings.
Through one client agent, 32 writers, a reader, 100 blocking queries and a lock's holder
send requests, and retry none. ``--program`` selects another program for all agents,
such as Consul or an earlier pyconsul. The exit status is 1 if a request failed.
"""

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

from rolling_restart import Load, application_token, restart, secured_cluster
from secured_cluster import exit_on_sigterm


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", help="path of the agent's program")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--rate", type=float, default=5, help="writes/s of each writer")
    options = parser.parse_args()
    exit_on_sigterm()
    stops = []
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        secured_cluster(Path(folder), options.program, tcp=True) as cluster,
    ):
        [client] = cluster.clients
        token = application_token(client)
        load = Load(client, token, writers=32, queries=100, rate=options.rate)
        try:
            with load:
                for number in range(1, options.rounds + 1):
                    stops += [restart(cluster, server) for server in cluster.servers]
                    failed, sent = load.failures.total(), load.requests.total()
                    print(f"round {number}: {failed} of {sent} failed", flush=True)
        finally:
            report(load, stops)
    return int(bool(load.failures))


def report(load, stops):
    for kind, count in sorted(load.requests.items()):
        print(f"{kind}: {load.failed(kind)} of {count} requests failed")
    for (kind, error), count in load.failures.most_common():
        print(f"  {count} {kind}: {error}")
    print(f"slowest write: {load.slowest_write_s:.2f} s")
    for role, is_leader in (("leader", True), ("follower", False)):
        if times := [stop_s for led, stop_s in stops if led == is_leader]:
            print(
                f"{len(times)} stops of a {role}: "
                f"median {statistics.median(times):.2f} s, longest {max(times):.2f} s"
            )


if __name__ == "__main__":
    sys.exit(main())
