"""Measures how soon a write reaches every waiting reader during and after a fault.

    make bench-freshness
    make bench-freshness ARGS='vanish-client vanish-dc2 --hold 90 --against none'

Three servers, a client agent and a secondary datacenter's server run with ACLs, TLS and
default timings. Each has readers in every consistency mode, and the tools also run
against pyconsul. A "follower" is the server that the client agent uses.

A cell gives the seconds from a write's acknowledgement to the slowest reader, during
the fault and after its repair. The exit status is 1 if pyconsul misses a target:

- No cell is more than 3 s worse than the other program's.
- After the repair, every reader and tool is current within 5 s.
- No reader reaches --limit or returns to older data.

Timers with a random phase detect several faults, so repeat a miss with --rounds 5.
The times are valid only on a quiet machine. The benchmark requires root, nftables and
iproute2. Each cluster runs in its own network namespace. Consul must be 1.15 or later.
"""

import argparse
import itertools
import json
import math
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from freshness_rig.cluster import run
from freshness_rig.faults import NAMES
from freshness_rig.rounds import Rounds
from harness import parse_with_programs

MARGIN_S = 3
RECOVERY_S = 5
PHASES = ("during", "after")
# The agents, the tools and the packet filter end with the namespaces' first process.
ISOLATED = ("unshare", "--net", "--pid", "--kill-child", "--mount-proc")


def serve_rounds(program, seed, settings):
    """Start a cluster, and run the faults that standard input names."""
    if os.getpid() != 1 or run("ip", "address", "show", "up").strip():
        sys.exit("a cluster requires new network and PID namespaces")
    run("ip", "link", "set", "lo", "up")
    rounds = Rounds(program, **settings)
    for name, number in map(str.split, sys.stdin):
        rng = random.Random(f"{seed} {name} {number}")
        print(json.dumps(rounds.run(name, rng)), flush=True)


def measure(program, rounds, options, logs):
    """Run faults from the shared iterator ``rounds`` in one cluster."""
    settings = {
        "has_tools": program == options.program,
        "limit_s": options.limit,
        "hold_s": options.hold,
    }
    job = json.dumps([os.path.abspath(shutil.which(program)), options.seed, settings])
    results = []
    with subprocess.Popen(
        [*ISOLATED, sys.executable, __file__, "--cluster", job],
        cwd=tempfile.mkdtemp(prefix=f"{Path(program).name}-", dir=logs),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as cluster:
        for name, number in rounds:
            print(name, number, file=cluster.stdin, flush=True)
            if not (line := cluster.stdout.readline()):
                break
            results.append((name, result := json.loads(line)))
            print(program, name, cell([result], options.limit), file=sys.stderr)
    return results


def slowest(rounds, phase, *, of_tools=False):
    """Return the slowest reader's lag in the worst round."""
    return max(
        max(lag for lag, group, _ in result[phase] if (group == "tools") == of_tools)
        for result in rounds
    )


def cell(rounds, limit_s, *, of_tools=False):
    if not rounds:
        return "failed"
    lags = (slowest(rounds, phase, of_tools=of_tools) for phase in PHASES)
    return " / ".join(f">{limit_s}" if x == math.inf else f"{x:.1f}" for x in lags)


def missed_targets(ours, others, count):
    """Yield the targets that one fault's rounds miss."""
    if any(len(rounds) < count for rounds in (ours, *others)):
        yield "a round did not finish"
    for result in ours:
        for reader in result["went_back"]:
            yield f"{reader} returned to older data"
        for phase in PHASES:
            lag, _, reader = max(result[phase])
            if lag == math.inf:
                yield f"{reader} stayed stale {phase} the fault"
            elif phase == "after" and lag > RECOVERY_S:
                yield f"{reader} needed {lag:.1f} s after the repair"
    for theirs, phase in itertools.product(
        filter(None, others), PHASES if ours else ()
    ):
        if (excess := slowest(ours, phase) - slowest(theirs, phase)) > MARGIN_S:
            yield f"{excess:.1f} s slower than the other program {phase} the fault"


def parse_options():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("faults", nargs="*", default=NAMES, help=", ".join(NAMES))
    add("--program", default=str(Path(sys.executable).with_name("pyconsul")))
    add("--jobs", type=int, default=3, help="concurrent clusters of each program")
    add("--rounds", type=int, default=1, help="rounds per fault; a cell is the worst")
    add("--seed", type=int, default=1, help="determines the pauses and the writer")
    add("--limit", type=int, default=60, help="seconds to wait for a reader")
    add("--hold", type=int, default=0, help="minimum seconds until each repair")
    add("--logs", type=Path, help="a directory in which to keep the logs")
    options = parse_with_programs(parser, "nft", "ss", "ip", "unshare")
    if unknown := set(options.faults) - set(NAMES):
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}")
    for program in list(options.against):
        version = re.match(r"Consul v1\.(\d+)", run(program, "version"))
        if version and int(version[1]) < 15:
            print(f"skipping {program}, which is older than 1.15", file=sys.stderr)
            options.against.remove(program)
    return options


def main():
    options = parse_options()
    programs = [options.program, *options.against]
    rounds = list(itertools.product(options.faults, range(options.rounds)))
    jobs = min(options.jobs, len(rounds))
    results = {program: {name: [] for name in options.faults} for program in programs}
    queues = {program: iter(rounds) for program in programs}
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as scratch,
        ThreadPoolExecutor(jobs * len(programs)) as pool,
    ):
        logs = options.logs or Path(scratch)
        logs.mkdir(parents=True, exist_ok=True)

        def work(program):
            for name, result in measure(program, queues[program], options, logs):
                results[program][name].append(result)

        list(pool.map(work, programs * jobs))
    print("| Fault | Tools |", " | ".join(programs), "|")
    print("|---" * (2 + len(programs)) + "|")
    missed = []
    for name in options.faults:
        ours, *others = row = [results[program][name] for program in programs]
        cells = [cell(result, options.limit) for result in row]
        tools = cell(ours, options.limit, of_tools=True)
        print("|", " | ".join((name, tools, *cells)), "|")
        targets = missed_targets(ours, others, options.rounds)
        missed += [f"MISSED {name}: {text}" for text in targets]
    print("\n".join(missed) or "All targets are met.")
    return 1 if missed else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--cluster"]:
        serve_rounds(*json.loads(sys.argv[2]))
    else:
        sys.exit(main())
