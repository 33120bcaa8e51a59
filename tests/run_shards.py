"""Usage: run_shards.py COUNT [PYTEST OPTION...]

Divide the quick test files among independent pytest processes. With pytest-xdist, every
worker would collect all files and send three reports for each of many small tests.
"""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

NO_TESTS = 5
PROGRESS = re.compile(r"[.sxXFE]+ +\[ *\d+%\]$")


def run(options):
    """Show a shard's progress, and return its exit status and its other output."""
    command, report = [sys.executable, "-m", "pytest", "-q", *options], []
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, errors="replace"
    ) as shard:
        for line in shard.stdout:
            if PROGRESS.match(line):
                print(line, end="", flush=True)
            else:
                report.append(line)
    return shard.returncode, "".join(report)


def run_shards(count, *options):
    count = max(int(count), 1)
    shards = [[f"--shard={at}/{count}", *options] for at in range(count)]
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, shards))


def has_failed(results):
    return {status for status, _ in results} - {NO_TESTS} != {0}


def main(count, *options):
    results = run_shards(count, *options)
    for _, report in sorted(results):  # Failures come last.
        print(report, end="")
    return has_failed(results)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
