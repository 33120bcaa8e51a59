"""Run the manual on hosts with systemd. Additional arguments go to pytest."""

import argparse
import os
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
options, arguments = parser.parse_known_args()
os.umask(0o022)
os.environ["PATH"] += ":/usr/sbin"
if reason := obstacle():
    print(f"SKIPPED the host tests: {reason}")
    sys.exit(0 if options.short else 1)

# The namespaces have no network, so everything is built first.
for variant in ["basic"] if options.short else ["basic", "full"]:
    is_built = (images.ROOT / images.tree(variant)).exists()
    if not (is_built and (options.short or options.no_build)):
        images.build_tree(variant=variant)
os.environ[DEBIAN] = str(images.debian_root(is_short=options.short))
if not options.short:
    images.previous_package()
    images.last_package()
    arguments.append("--scale=full")
pattern = "check_one_host.py" if options.short else "check_*.py"
files = sorted((images.ROOT / "tests/hosts").glob(pattern))
pytest = [sys.executable, "-m", "pytest", "-v", "--timeout=900"]
sys.exit(run_isolated([*pytest, *arguments, *files]))
