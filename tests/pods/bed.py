"""The requirements and the cache of the test node."""

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

from deployment import releases

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("PYCONSUL_PODS_CACHE", ROOT / "build/pods")).resolve()
PREVIOUS = CACHE / releases.RELEASES[releases.PREVIOUS]
"""The source of the release from which the tests upgrade."""
PROGRAMS = "apt-get", "dpkg", "gcc", "git", "ip", "micromamba", "openssl", "unshare"


def obstacle():
    """Return why this machine cannot run the node, or an empty string."""
    if sys.platform != "linux" or os.geteuid():
        return "they need root on Linux"
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        return f"these programs are missing: {', '.join(missing)}"
    if not os.access("/sys/fs/cgroup/memory/tasks", os.W_OK):
        return "they need writable cgroup v1 hierarchies, and do not support cgroup v2"
    if "overlay" not in Path("/proc/filesystems").read_text():
        return "the kernel has not loaded overlayfs"
    if not Path("/proc/sys/net/bridge").exists():
        return "the kernel has not loaded br_netfilter"
    command = "unshare --cgroup --net --mount --pid --fork ip link add type veth"
    done = subprocess.run(command.split(), capture_output=True, text=True, check=False)
    if done.returncode:
        return f"they need namespaces and veth devices: {done.stderr.strip()}"
    return ""


def prepare():
    """Fetch the programs and build both images, unless the cache has them."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run([HERE / "fetch.sh"], check=True)
        if not PREVIOUS.exists():
            tar = subprocess.check_output(["git", "archive", PREVIOUS.name], cwd=ROOT)
            partial = PREVIOUS.with_suffix(".partial")
            partial.mkdir(exist_ok=True)
            subprocess.run(["tar", "x", "-C", partial], input=tar, check=True)
            partial.rename(PREVIOUS)
        subprocess.run([HERE / "image.sh", ROOT, "current"], check=True)
        subprocess.run([HERE / "image.sh", PREVIOUS, "previous"], check=True)
