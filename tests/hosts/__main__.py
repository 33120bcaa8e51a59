"""Run the manual on hosts with systemd. Additional arguments go to pytest."""

import argparse
import os
import shlex
import sys

from . import images
from .isolation import DEBIAN, obstacle, run_isolated

parser = argparse.ArgumentParser(prog="make test-hosts", description=__doc__)
parser.add_argument(
    "--short",
    action="store_true",
    help="test one host with the existing build, or skip if hosts cannot boot here",
)
parser.add_argument(
    "--no-build", action="store_true", help="use the existing builds in dist"
)
parser.add_argument(
    "--only",
    metavar="FILE",
    help="run one file that uses only the shared cluster, and build nothing else",
)
parser.add_argument(
    "--networks",
    type=int,
    default=4,
    help="how many files run at once, each with its own hosts and about 3 GB of memory",
)
options, arguments = parser.parse_known_args()
os.umask(0o022)
os.environ["PATH"] += ":/usr/sbin"
if reason := obstacle():
    print(f"SKIPPED the host tests: {reason}")
    sys.exit(0 if options.short else 1)

# The namespaces have no network, so everything is built first.
is_whole = not (options.short or options.only)
for variant in ["basic"] * (not options.only) + ["full"] * (not options.short):
    is_built = (images.ROOT / images.tree(variant)).exists()
    if not (is_built and (options.short or options.no_build)):
        images.build_tree(variant=variant)
os.environ[DEBIAN] = str(images.debian_root(is_short=options.short))
if options.only == "check_cluster_restart.py":
    images.package_of(images.FIRST_IN_PLACE)
if is_whole:
    images.previous_package()
    for version in images.ROLLBACK_VERSIONS:
        images.package_of(version)
    arguments.append("--scale=full")
if is_whole and options.networks > 1:
    script = str(images.ROOT / "tests/hosts/worker.sh")
    worker = shlex.join(["unshare", "--net", "sh", script, sys.executable])
    # A file can leave the shared cluster with other servers than earlier files expect.
    arguments += ["--dist=loadfile", "--no-loadscope-reorder"]
    # This plugin would connect from each worker's network to the main process.
    arguments += ["-p", "no:rerunfailures"]
    arguments.append(f"--tx={options.networks}*popen//python={worker}")
pattern = "check_one_host.py" if options.short else options.only or "check_*.py"
files = sorted((images.ROOT / "tests/hosts").glob(pattern))
pytest = [sys.executable, "-m", "pytest", "-v", "--timeout=900"]
sys.exit(run_isolated([*pytest, *arguments, *files]))
