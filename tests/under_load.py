"""Run a command beside two busy loops, which end with it or after two hours."""

import multiprocessing
import subprocess
import sys
import time

LOOPS = 2
LIMIT_S = 2 * 3600


def spin():
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline and multiprocessing.parent_process().is_alive():
        sum(range(1_000_000))


if __name__ == "__main__":
    for _ in range(LOOPS):
        multiprocessing.Process(target=spin, daemon=True).start()
    sys.exit(subprocess.call(sys.argv[1:]))
