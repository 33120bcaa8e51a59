"""Run test files in parallel, longest first, and record the time of each.

Each worker is a pytest process that collects only the files that it takes from a
shared queue. Options that this script does not know are passed to pytest.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

HERE = Path(__file__).parent
TIMES = HERE / "times.tsv"
# A new file starts early, in case it is long.
UNKNOWN_S = 30.0
OUTCOMES = ("passed", "failed", "skipped")

Result = dict[str, Any]


def recorded_times() -> dict[str, tuple[float, float]]:
    """Return the wall and CPU seconds of each file, as last recorded."""
    rows = (line.split("\t") for line in TIMES.read_text().splitlines()[1:])
    return {name: (float(wall), float(cpu)) for name, wall, cpu in rows}


def record_times(results: dict[str, Result]) -> None:
    times = recorded_times() | {n: (r["wall"], r["cpu"]) for n, r in results.items()}
    rows = [
        f"{name}\t{wall:.1f}\t{cpu:.1f}\n"
        for name, (wall, cpu) in sorted(times.items())
        if Path(name).exists()
    ]
    TIMES.write_text("".join(["file\twall_s\tcpu_s\n", *rows]))


def longest_first(paths: list[Path]) -> list[str]:
    """Return the test files among and below the paths."""
    times = recorded_times()
    files = {
        str(file)
        for path in paths
        for file in (path.rglob("test_*.py") if path.is_dir() else [path])
    }
    return sorted(files, key=lambda name: (-times.get(name, (UNKNOWN_S,))[0], name))


def run_jobs(jobs: list[str], workers: range, words: list[str]) -> dict[str, Result]:
    """Run each file or test once. A job whose worker died counts as a failure."""
    with tempfile.TemporaryDirectory() as directory:
        queue = Path(directory)
        (queue / "jobs").write_text(json.dumps(jobs))
        command = [sys.executable, "-m", "pytest", "-q", "-p", "file_queue"]
        command += [f"--queue={queue}", "-p", "no:cacheprovider", *words]
        processes = []
        for number in workers[: len(jobs)]:
            with (queue / f"worker-{number}").open("w") as log:
                env = os.environ | {"PYCONSUL_TEST_WORKER": str(number)}
                processes.append(
                    subprocess.Popen(command, stdout=log, stderr=log, env=env)
                )
        results = follow(queue, jobs, processes)
        for number, process in zip(workers, processes, strict=False):
            # Status 1 reports failed tests, and 5 a worker that ran no test.
            if process.returncode not in (0, 1, 5):
                output = (queue / f"worker-{number}").read_text(errors="replace")
                text = f"It exited with status {process.returncode}.\n{output[-4000:]}"
                results[f"worker {number}"] = failure(f"worker {number}", text)
    for job in jobs:
        if job not in results:
            results[job] = failure(job, "No worker completed this file.")
    return results


def follow(
    queue: Path, jobs: list[str], processes: list[subprocess.Popen[bytes]]
) -> dict[str, Result]:
    """Print each result when it arrives, until all workers have exited."""
    results: dict[str, Result] = {}
    running = True
    while running:
        time.sleep(0.2)
        running = None in [process.poll() for process in processes]
        for path in queue.glob("*.result"):
            job = jobs[int(path.stem)]
            result = results[job] = json.loads(path.read_text())
            path.unlink()
            print(
                f"[{len(results) * 100 // len(jobs):3} %] {job}:",
                "failed" if result["failures"] else "ok",
                f"({result['wall']:.1f} s, {result['cpu']:.1f} s of CPU time)",
                flush=True,
            )
            for test, text in result["failures"].items():
                print(f"\n==== {test}\n{text[-20_000:]}", flush=True)
    return results


def failure(job: str, text: str) -> Result:
    print(f"\n==== {job}\n{text}")
    return {"wall": 0, "cpu": 0, "counts": {"failed": 1}, "failures": {job: text}}


def failures_of(results: dict[str, Result]) -> dict[str, str]:
    return {
        test: text for r in results.values() for test, text in r["failures"].items()
    }


def report(results: dict[str, Result]) -> Counter[str]:
    """Print the reasons for skips, the failed tests and the totals."""
    counts: Counter[str] = Counter()
    for result in results.values():
        counts.update(result["counts"])
    for reason in sorted(counts.keys() - set(OUTCOMES)):
        print(f"SKIPPED [{counts[reason]}] {reason}")
    for test in failures_of(results):
        print(f"FAILED {test}")
    print(f"{sum(result['cpu'] for result in results.values()):.0f} s of CPU time")
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in OUTCOMES), flush=True)
    return counts


def main() -> int:
    """Return 1 if a test failed or none ran."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--path", type=Path, action="append", required=True)
    parser.add_argument("--workers", type=int, default=3)
    parser.add_argument(
        "--first-worker",
        type=int,
        default=0,
        help="concurrent runs need different numbers, which select their ports",
    )
    parser.add_argument(
        "--retry", action="store_true", help="run each failed test once more, alone"
    )
    parser.add_argument("--record", action="store_true", help=f"update {TIMES.name}")
    options, words = parser.parse_known_args()
    workers = range(options.first_worker, options.first_worker + options.workers)
    results = run_jobs(longest_first(options.path), workers, words)
    if options.record:
        record_times(results)
    counts = report(results)
    if options.retry and counts["failed"]:
        print("\nRetrying the failed tests. One that passes now has a race to fix.")
        counts = report(run_jobs(list(failures_of(results)), workers[:1], words))
    return int(counts["failed"] > 0 or not (counts["passed"] or counts["skipped"]))


if __name__ == "__main__":
    sys.exit(main())
