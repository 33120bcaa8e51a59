"""Run, replay or shorten one sequence. The default is the sequence that CI runs."""

import argparse
import shutil
import signal
import sys
import tempfile
from pathlib import Path

# `python tests/deployment` gets the import path that pytest has.
sys.path.pop(0)
sys.path.extend(str(Path(__file__).resolve().parents[1] / p) for p in ("", "support"))

import programs

from deployment import runner, sequences
from deployment.registry import Violation
from deployment.regressions import REGRESSIONS
from deployment.releases import PREVIOUS, RELEASES, Programs, programs_of
from deployment.world import Settings


def parse_arguments():
    parser = argparse.ArgumentParser(prog="tests/deployment", description=__doc__)
    add = parser.add_mutually_exclusive_group().add_argument
    add("--seed", type=int, help="generate the sequence from this seed")
    add("--replay", metavar="STEPS", default=sequences.SHORT, help="run these steps")
    add(
        "--regression", metavar="NAME", choices=REGRESSIONS, help="run a named sequence"
    )
    add = parser.add_argument
    add("--periods", type=int, default=10, help="number of quiet periods for --seed")
    add(
        "--without",
        nargs="+",
        default=(),
        metavar="STEP",
        help="steps that --seed omits",
    )
    add("--shorten", action="store_true", help="find the steps that a failure needs")
    add("--programs", metavar="DIR", help="directory of the programs, or 'previous'")
    add("--release", choices=RELEASES, default=PREVIOUS, help="the 'previous' version")
    add("--default-timings", action="store_true", help="shorten none of the timers")
    add("--timeout", type=float, default=Settings.timeout, help="seconds to converge")
    options = parser.parse_args()
    if regression := REGRESSIONS.get(options.regression):
        options.replay = regression.steps
        options.default_timings |= regression.default_timings
    if options.seed is not None:
        return options, sequences.generate(
            options.seed, options.periods, options.without
        )
    try:
        return options, sequences.parse(options.replay)
    except ValueError as error:
        parser.error(str(error))


def failing_observers(steps, settings, seed=None):
    """Run a sequence, and keep its directory only if it fails."""
    root = Path(tempfile.mkdtemp(prefix="deployment-"))
    try:
        runner.run(steps, root, settings, seed)
    except Violation as violation:
        print("FAILED", violation, *violation.__notes__, sep="\n", flush=True)
        return set(violation.problems)
    shutil.rmtree(root)
    print("PASSED", flush=True)
    return set()


def main():
    options, steps = parse_arguments()
    programs.install()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if options.programs == "previous":
        tested = programs_of(options.release)
    else:
        tested = Programs(Path(options.programs)) if options.programs else Programs()
    settings = Settings(
        tested, options.default_timings, options.timeout, options.release
    )
    failed = failing_observers(steps, settings, options.seed)
    if failed and options.shorten:
        steps = sequences.shorten(
            steps, lambda some: failed & failing_observers(some, settings)
        )
        print("The shortest failing sequence is:", *steps)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
