"""Compare the tools with earlier releases and the original programs (make compare)."""

import argparse
import contextlib
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial
from pathlib import Path

import programs
from deployment.releases import ROOT

from differential.tools import comparison, recovery, scenarios
from differential.tools.references import references_of
from differential.tools.suites import CHECKOUT, ORIGINAL, REFERENCES, Suite


def seeds(text):
    bounds = [part.split("-") for part in text.split(",")]
    if not (found := {n for b in bounds for n in range(int(b[0]), int(b[-1]) + 1)}):
        raise ValueError(text)
    return sorted(found)


def commit(text):
    if text in REFERENCES:
        return text
    words = ["git", "rev-parse", "--quiet", "--verify", f"{text}^{{commit}}"]
    result = subprocess.run(words, cwd=ROOT, capture_output=True, text=True)
    if result.returncode:
        raise argparse.ArgumentTypeError(f"the Git history has no commit {text}")
    return result.stdout[:8]


def parse():
    parser = argparse.ArgumentParser(prog="make compare ARGS=", description=__doc__)
    add = parser.add_argument
    add(
        "--against",
        nargs="+",
        type=commit,
        default=REFERENCES,
        metavar="COMMIT",
        help=f"the references (default: {' '.join(REFERENCES)})",
    )
    add("--subject", type=commit, metavar="COMMIT", help="test this, not the checkout")
    add("--seeds", type=seeds, help="only these healthy histories, such as 3,10-19")
    add("--recovery", type=seeds, metavar="SEEDS", help="only these unhealthy ones")
    add("--tool", choices=scenarios.TOOLS, help="only the seeds of this tool")
    add("--record", action="store_true", help="replace the references' recordings")
    add("--jobs", type=int, default=16, help="concurrent seeds (default: 16)")
    options = parser.parse_args()
    if options.subject == ORIGINAL:
        parser.error("--subject must be a commit")
    if not options.seeds and not options.recovery:
        options.seeds, options.recovery = scenarios.SEEDS, recovery.SEEDS
    return options


def select(options, subject, references):
    """Return each check by the option that repeats it, and by its tool."""
    checks = {}
    for seed in options.recovery or ():
        tool = recovery.generate(seed).tool
        checks[f"--recovery {seed}", tool] = partial(recovery.check, seed, subject)
    for seed in options.seeds or ():
        if any(one.scenario(seed) for one in references):
            check = partial(comparison.compare, seed, subject, references)
            checks[f"--seeds {seed}", scenarios.tool_of(seed)] = check
    return {key: one for key, one in checks.items() if options.tool in (None, key[1])}


def run_all(checks, pool):
    futures = {pool.submit(check): key for key, check in checks.items()}
    for future in as_completed(futures):
        if error := future.exception():
            verdict = comparison.Verdict(["".join(traceback.format_exception(error))])
        else:
            verdict = future.result()
        option, tool = futures[future]
        result = "FAILED" if verdict.problems else "passed"
        print(f"{result} {option} ({tool})", *verdict.problems, sep="\n", flush=True)
        yield verdict


def main():
    options = parse()
    # A background job ignores these signals, and the tools would inherit that.
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.default_int_handler)
    programs.install()
    root = Path(tempfile.mkdtemp(prefix="compare-"))
    with contextlib.ExitStack() as stack:
        subject = stack.enter_context(
            Suite(options.subject or CHECKOUT, root / "subject")
        )
        suites = [
            stack.enter_context(Suite(n, root)) for n in sorted({*options.against})
        ]
        references = references_of(suites, options.record)
        pool = ThreadPoolExecutor(options.jobs)
        stack.callback(pool.shutdown, cancel_futures=True)
        verdicts = [*run_all(select(options, subject, references), pool)]
    failed = sum(bool(verdict.problems) for verdict in verdicts)
    print(f"{len(verdicts) - failed} passed, {failed} failed")
    if failed:
        return f"The logs are in {root}."
    shutil.rmtree(root)
    if not verdicts:
        return "The options select no seed."
    if (
        {*scenarios.SEEDS} <= {*(options.seeds or ())}
        and {*REFERENCES} <= {*options.against}
        and not options.tool
    ):
        lines = [
            f"FAILED: the exemption {name} allows no difference from {version}"
            for name, version in comparison.unused(verdicts)
        ]
        return "\n".join(lines) or 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
