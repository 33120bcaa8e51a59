"""Run working days with all features together, and judge what the users saw."""

import argparse
import json
import math
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# `python tests/operations` gets the import path that pytest has.
HERE = Path(__file__).resolve().parent
sys.path[:1] = [str(HERE.parent), str(HERE.parent / "support")]

from deployment.releases import Programs  # noqa: E402
from lossy_link import TUN, LossyLink  # noqa: E402

from operations import expected, plans, runner  # noqa: E402
from operations.results import Result  # noqa: E402

# The shell is PID 1 and reaps orphans. Its exit ends every process of the day.
ISOLATE = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc"]
ISOLATE += ["--kill-child", "sh", "-c", '"$@"; exit $?', "sh"]
TIMEOUT = ["timeout", "--foreground", "--signal=KILL", "20m"]


def seed_list(text):
    ranges = [part.partition("-") for part in text.split(",")]
    return [n for a, _, b in ranges for n in range(int(a), int(b or a) + 1)]


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/operations", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=seed_list, default="1-4", help="such as 7, 1-80 or 2,5-9")
    add("--rollouts", action="store_true", help="run only the seeds with rollouts")
    add("--jobs", type=int, default=2, help="number of seeds that run at once")
    add("--steps", help="run these steps in the seed's set-up, instead of its own")
    add("--programs", metavar="DIR", type=Path, help="directory of the programs")
    add("--seconds", type=float, default=math.inf, help="start no step after this time")
    add("--keep", action="store_true", help="also keep the logs of passed seeds")
    add("--list", action="store_true", help="only print the steps of each seed")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def steps_of(seed, options):
    return plans.parse(options.steps) if options.steps else plans.generate(seed)


def run_seed(seed, options):
    """Print a seed's result. Return its verdict."""
    root, started = Path(tempfile.mkdtemp(prefix=f"day-{seed}-")), time.monotonic()
    flags = [f"--seeds={seed}"]
    flags += [f"--{n}={v}" for n in ("steps", "programs") if (v := getattr(options, n))]
    words = [sys.executable, HERE, *flags, f"--seconds={options.seconds}"]
    with open(root / "log", "w") as log:
        subprocess.run(
            [*TIMEOUT, *ISOLATE, *words, f"--inside={root}"],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        result = Result(*json.loads((root / "result.json").read_text()))
    except FileNotFoundError:
        end = (root / "log").read_text()[-1000:]
        result = Result([f"test: the day did not end: {end}"])
    known = set(map(expected.fault_of, result.findings)) - {None}
    line = f"{result.verdict} seed {seed} ({plans.set_up_of(seed)})"
    line += f": {result.completed_steps} of {len(steps_of(seed, options))} steps"
    line += f" in {time.monotonic() - started:.0f} s, CPU {result.cpu_s:.0f} s"
    line += f", {result.stalled_share:.0%} excused by stalls"
    lines = [line + f"; expected: {', '.join(sorted(known))}" * bool(known)]
    if new := result.unexpected:
        repeat = shlex.quote(shlex.join(flags))
        lines += [*new, f"Steps: {plans.to_text(steps_of(seed, options))}"]
        lines.append(f"Repeat: make test-operations ARGS={repeat}")
    if result.verdict != "passed" or options.keep:
        lines.append(f"Logs: {root}")
    else:
        shutil.rmtree(root)
    print("\n    ".join(lines), flush=True)
    return result.verdict


def main():
    options = parse_arguments()
    os.environ["PATH"] += ":/usr/sbin"
    seeds = [seed for seed in options.seeds if seed % 2 or not options.rollouts]
    if options.inside:
        tested = Programs(options.programs) if options.programs else Programs()
        set_up, steps = plans.set_up_of(seeds[0]), steps_of(seeds[0], options)
        runner.run(options.inside, set_up, steps, tested, options.seconds)
    if options.list:
        for seed in seeds:
            print(
                seed,
                f"({plans.set_up_of(seed)})",
                plans.to_text(steps_of(seed, options)),
            )
        return 0
    for program in ("curl", "haproxy", "ip", "unshare"):
        if not shutil.which(program):
            return f"This test needs the program {program}."
    if not LossyLink.possible():
        return f"This test needs access to {TUN}."
    # The longest days start first.
    seeds.sort(key=lambda seed: not plans.set_up_of(seed).link)
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda seed: run_seed(seed, options), seeds))
    failed = results.count("FAILED")
    counts = [
        f"{results.count(v)} {v}" for v in ("passed", "inconclusive") if v in results
    ]
    print(*counts, f"{failed} failed", sep=", ")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
