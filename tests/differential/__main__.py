"""Run generated writes with each program as the leader, and compare the servers."""

import argparse
import itertools
import json
import os
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from running_agent import free_port

from differential.known import avoid_splitter_crash
from differential.newer_writes import newer_sequence
from differential.recordings import record
from differential.runs import RELOAD, Runner
from differential.servers import PROGRAMS, MixedCluster, is_consul_1_22
from differential.writes import sequence


def parse_arguments():
    parser = argparse.ArgumentParser(prog="differential", description=__doc__)
    add = parser.add_argument
    add("--leader", choices=[*PROGRAMS], help="run only one direction")
    add("--operations", type=int, default=20_000, help="the number in each direction")
    add("--seed", type=int, default=0, help="the seed of the first sequence")
    add("--only", type=int, nargs="+", metavar="SEED", help="run only these sequences")
    add("--shrink", type=float, default=60, help="seconds for each kind of difference")
    add("--reload", type=int, default=13, help="restore a snapshot every N sequences")
    add("--record", action="store_true", help="record the answers for cases.json")
    add("--network", default="127.0.53", help="the first three bytes of the addresses")
    return parser.parse_args()


def mixed_cluster(leader, directory, options):
    names = ("http", "serf_lan", "serf_wan", "server", "grpc")
    ports = {name: free_port() for name in names}
    return MixedCluster(leader, Path(directory), options.network, ports)


def compare_state(runner, options):
    """Run sequences until enough operations have run; return the differences."""
    kinds, counts = Counter(), runner.counts
    for seed in options.only or itertools.count(options.seed):
        if counts["operations"] >= options.operations:
            break
        is_newer = seed % 7 == 6 and is_consul_1_22()
        operations = newer_sequence(seed) if is_newer else sequence(seed)
        if runner.cluster.leader.program == "consul":  # pyconsul rejects the write.
            avoid_splitter_crash(operations)
        if options.reload and seed % options.reload == 0:
            operations.append(RELOAD)
        found = runner.run(operations)
        counts["operations"] += len(runner.results)
        counts["accepted"] += sum(status == 200 for status, _ in runner.results)
        if seed % 50 == 0:
            print(f"seed {seed}: {counts['operations']} operations", flush=True)
        # Further differences usually follow from the first one.
        for difference in found[:1]:
            kinds[difference.kind] += 1
            if kinds[difference.kind] == 1:
                shrunken = runner.shrink(operations, difference, options.shrink)
                report(runner, seed, *shrunken)
                runner.has_diverged = True
    runner.cluster.check_leader()
    return kinds


def report(runner, seed, operations, difference):
    print(f"\nseed {seed}: {difference.read} {difference.field}")
    print(f"  consul:   {json.dumps(difference.consul)[:500]}")
    print(f"  pyconsul: {json.dumps(difference.pyconsul)[:500]}")
    runner.run(operations, [difference.read])
    for operation, (status, answer) in zip(operations, runner.results, strict=True):
        error = "" if status == 200 else str(answer)[:300]
        print(f"    {json.dumps(operation)} -> {status} {error}", flush=True)


def main():
    options = parse_arguments()
    if not os.environ.get("CONSUL_NEW"):
        sys.exit("set CONSUL_NEW to the path of Consul 1.20 or later")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    has_failed = False
    for leader in [options.leader] if options.leader else PROGRAMS:
        # Each write is synced to disk twice, which dominates unless it is in memory.
        parent = "/dev/shm" if os.path.isdir("/dev/shm") else None
        with (
            tempfile.TemporaryDirectory(dir=parent) as directory,
            mixed_cluster(leader, directory, options) as cluster,
        ):
            runner = Runner(cluster)
            if options.record:
                record(runner)
                continue
            kinds = compare_state(runner, options)
        counts = ", ".join(f"{count} {name}" for name, count in runner.counts.items())
        print(f"\n{leader} as the leader: {counts}, {kinds.total()} differences")
        for kind, count in kinds.most_common():
            print(f"{count:6} {kind}")
        has_failed |= bool(kinds)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
