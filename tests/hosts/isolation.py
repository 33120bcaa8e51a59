"""Confines a command, and its hosts, to new namespaces and a new cgroup."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

SCRATCH, CGROUP = "PYCONSUL_HOSTS_SCRATCH", "PYCONSUL_HOSTS_CGROUP"
DEBIAN = "PYCONSUL_HOSTS_DEBIAN"
_PROGRAMS = ("findmnt", "ip", "mmdebstrap", "nft", "nsenter", "pivot_root", "unshare")
_UNSHARE = ("unshare", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
_PREPARE = f"""
    mount -t tmpfs -o mode=755 hosts "${SCRATCH}"
    ip link add name lan up type bridge
    "$@"
"""
_PROBE = f"""
    cd "${SCRATCH}"
    mkdir lower upper work root
    mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work root
    mount -t sysfs -o ro sysfs root
    cp -a /dev/null .
    ip link add name probe type veth
    nft 'table inet probe {{ chain input {{ ct state established accept; }}; }}'
    echo 0 > "${CGROUP}/cgroup.procs"
    unshare --cgroup --ipc --uts true
"""


def obstacle():
    """Return why this machine cannot boot hosts, or ``None``."""
    if os.geteuid():
        return "they need root"
    if missing := [name for name in _PROGRAMS if not shutil.which(name)]:
        return f"they need {', '.join(missing)}"
    try:
        if run_isolated(["sh", "-ec", _PROBE]):
            return "they need namespaces, overlayfs, veth and nftables"
    except OSError, subprocess.CalledProcessError:
        return "they need a writable cgroup2 mount"
    return None


def run_isolated(words):
    """Return the command's exit status. Its end also ends all hosts and mounts."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="pyconsul-hosts-") as scratch:
        cgroup = _own_cgroup() / Path(scratch).name
        cgroup.mkdir()
        try:
            return subprocess.call(
                [*_UNSHARE, "sh", "-ec", _PREPARE, "sh", *words],
                env=os.environ | {SCRATCH: scratch, CGROUP: str(cgroup)},
            )
        finally:
            remove_cgroup(cgroup)


def remove_cgroup(cgroup):
    """Remove a tree of cgroups whose processes are exiting."""
    deadline = time.monotonic() + 60
    while "populated 1" in (cgroup / "cgroup.events").read_text():
        assert time.monotonic() < deadline, f"{cgroup} still has processes"
        time.sleep(0.1)
    for directory, _, _ in os.walk(cgroup, topdown=False):
        os.rmdir(directory)


def _own_cgroup():
    mount = subprocess.check_output(["findmnt", "-nft", "cgroup2", "-o", "TARGET"])
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2]
    return Path(mount.decode().strip(), own.strip())
