"""Run a command in its own network namespace, with a link between local addresses.

Packets between 10.2.0.0/24 and any other address cross the link. An unbound socket is
on the near side, like 10.1.0.0/24 and 127.0.0.0/8.
"""

import argparse
import os
import subprocess
import sys

from lossy_link import LINKS, Direction, LossyLink

NEAR, FAR = "10.1.0.1", "10.2.0.1"
NEAR_NETWORK, FAR_NETWORK = "10.1.0.0/24", "10.2.0.0/24"
ISOLATE = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
_MARKER = "PYCONSUL_LINK_NAMESPACE"


def isolate():
    """Restart this script in a new network namespace. Call it before anything else."""
    if os.environ.get(_MARKER) != str(os.getpid()):
        os.environ[_MARKER] = str(os.getpid())
        os.environ["PATH"] += ":/usr/sbin"
        os.execvp(ISOLATE[0], [*ISOLATE, sys.executable, *sys.orig_argv[1:]])
    # The link's rules must precede the rule that delivers to local addresses.
    commands = f"""link set lo up
        route add local {NEAR_NETWORK} dev lo
        route add local {FAR_NETWORK} dev lo
        rule add pref 50 from {FAR_NETWORK} to {FAR_NETWORK} table local
        rule add pref 200 table local
        rule delete pref 0"""
    subprocess.run(["ip", "-batch", "-"], input=commands.encode(), check=True)


def local_link(conditions, *, loopback=False, seed=0):
    """Return a link to ``FAR``. Without one, that address is as fast as loopback."""
    assert _MARKER in os.environ, "call isolate() first"
    directions = [
        Direction([f"iif lo to {FAR_NETWORK}"], source=NEAR),
        Direction([f"iif lo from {FAR_NETWORK}"]),
    ]
    if loopback:
        directions.append(Direction(["iif lo to 127.0.0.0/8"], source="127.0.0.1"))
    return LossyLink(conditions, directions, seed)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--loopback", action="store_true", help="all packets to 127.0.0.0/8 also cross")
    add("link", choices=LINKS)
    add("program")
    add("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    isolate()
    with local_link(LINKS[options.link], loopback=options.loopback) as link:
        status = subprocess.call([options.program, *options.arguments])
        print(f"The link carried {link.size_bytes():,} bytes.", file=sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main())
