"""Usage: run_fast.py COUNT [PYTEST OPTION...]

Run the fast test files in COUNT processes, beside the fast conformance cases, and print
one total. ``support/file_times.py`` selects the files.
"""

import re
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from run_shards import has_failed, run_shards

TOTAL = re.compile(r"(?m)^\d+ [a-z]+(?:, \d+ [a-z]+)*(?: in [\d.]+s.*)?\n\Z")
FULLER = 'These were the fast tests. For all quick tests, run "make test-full".'


def run_cases():
    script = Path(__file__).with_name("run_conformance.py")
    done = subprocess.run(
        [sys.executable, script, "--part=fast"], stdout=subprocess.PIPE, text=True
    )
    return done.returncode, re.sub(r"(?m)^\[ *\d+ %\] .*\n+", "", done.stdout)


def summary(results, seconds):
    """Join the reports, with failures last, and replace their totals with the sum."""
    counts, text = Counter(passed=0, failed=0), ""
    for status, report in sorted(results):
        text += TOTAL.sub("", report)
        total = "".join(TOTAL.findall(report))
        for count, outcome in re.findall(r"(\d+) (passed|failed|error|skipped)", total):
            counts[outcome.replace("error", "failed")] += int(count)
        if status and not total and "no tests ran" not in report:
            counts["failed"] += 1  # The process has crashed.
    total = ", ".join(f"{count} {outcome}" for outcome, count in counts.items())
    return f"{text}\n{total} in {seconds:.0f}s\n{FULLER}"


def main(count, *options):
    started = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        cases = pool.submit(run_cases)
        shards = run_shards(count, "--part=fast", *options)
    print(summary([*shards, cases.result()], time.monotonic() - started))
    return has_failed(shards) or has_failed([cases.result()])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
