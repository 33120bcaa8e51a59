"""Run the Helm charts' guides in real pods. Additional arguments go to pytest."""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .bed import CACHE, HERE, obstacle, prepare
from .consul_images import missing

PARTS = sorted(path.stem.removeprefix("check_") for path in HERE.glob("check_*.py"))

parser = argparse.ArgumentParser(prog="make test-pods", description=__doc__)
parser.add_argument("--part", action="append", choices=PARTS, help="default: all")
parser.add_argument(
    "--jobs",
    type=int,
    default=os.cpu_count(),
    help="how many parts run at once, each on a node that needs a core and 2 GB",
)
parser.add_argument("--no-build", action="store_true", help="use the cached images")
parser.add_argument("--build-only", action="store_true", help="only fill the cache")
parser.add_argument(
    "--run", nargs=argparse.REMAINDER, help="run this command on an empty node instead"
)
options, arguments = parser.parse_known_args()
os.umask(0o022)
os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
os.environ["PYCONSUL_PODS_CACHE"] = str(CACHE)
if reason := obstacle():
    sys.exit(f"Cannot run the pod tests: {reason}.")
try:
    if not options.no_build:
        prepare()
except subprocess.CalledProcessError as error:
    sys.exit(f"Cannot prepare the pod tests: {error}")
if options.build_only:
    sys.exit()
if options.run:
    os.execv(HERE / "node.sh", ["node.sh", *options.run])


def run_part(part):
    pytest = [sys.executable, "-um", "pytest", "-qsx", "--tb=short", "--timeout=1200"]
    if part.startswith("consul_") and (reason := missing(part)):
        print(f"[{part}] SKIPPED: {reason}.", flush=True)
        return 0
    command = [HERE / "node.sh", *pytest, *arguments, HERE / f"check_{part}.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        for line in node.stdout:
            print(f"[{part}] {line}", end="", flush=True)
    return node.returncode


with ThreadPoolExecutor(options.jobs) as pool:
    sys.exit(int(any(list(pool.map(run_part, options.part or PARTS)))))
