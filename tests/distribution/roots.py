"""A root file system that has glibc, a shell and a few utilities, but no Python."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from typed_docs import ROOT

DIST = ROOT / "dist"
MOUNT = "/srv/moved here"
NOBODY = 65534
_UTILITIES = "bash cat chmod cp env grep id ln mkdir mv readlink rm sh sleep touch"
_PRELUDE = """
set -eE
trap 'echo "failed: $BASH_COMMAND" >&2; grep -H "" /tmp/*.log >&2' ERR
eventually() {
    for attempt in {1..600}; do
        if "$@" 2>/dev/null; then return; fi
        sleep 0.1
    done
    echo "never succeeded: $*" >&2
    return 1
}
fails() { ! "$@"; }
start_agent() {
    pyconsul agent -dev "$@" >/tmp/agent.log 2>&1 &
    agent=$!
    pyconsul wait -timeout=60s >&2
}
"""


class Root:
    """Runs scripts in private user, mount, PID and network namespaces."""

    def __init__(self, directory, tree):
        self.directory = directory
        self.tree = tree
        for name in ("dev", "proc", "tmp", "opt", "usr/bin", MOUNT):
            self.path(name).mkdir()
        self.path("bin").symlink_to("usr/bin")
        self.path("etc/hosts").write_text("127.0.0.1 localhost\n")
        self.add_programs(_UTILITIES)
        libc = next(directory.rglob("libc.so.6")).relative_to(directory)
        for name in ("dl.so.2", "m.so.6", "pthread.so.0", "rt.so.1", "util.so.1"):
            self.add_file(Path("/", libc).with_name(f"lib{name}"))
        # With this locale installed, Python changes LC_CTYPE when it starts.
        self.add_file("/usr/lib/locale/C.utf8/LC_CTYPE")

    def path(self, name):
        path = self.directory / str(name).lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def add_file(self, path):
        shutil.copy(path, self.path(path))

    def add_programs(self, names):
        search = f"/usr/bin:/bin:/usr/sbin:/sbin:{os.environ['PATH']}"
        programs = {name: shutil.which(name, path=search) for name in names.split()}
        for name, program in programs.items():
            assert program, f"{name} is not installed"
            shutil.copy(program, self.path(f"usr/bin/{name}"))
        linked = subprocess.run(["ldd", *programs.values()], capture_output=True)
        for library in set(re.findall(r"(/\S+) \(0x", linked.stdout.decode())):
            self.add_file(library)

    def run(self, script, *options):
        """Run a script without privileges. Only /tmp is writable."""
        user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
        options = ["--ro-bind", self.directory, "/", *options]
        return self._run(script, options, user if os.geteuid() == 0 else {})

    def run_as_root(self, script):
        """Run a script that can change this root."""
        options = ["--bind", self.directory, "/", "--uid", "0", "--gid", "0"]
        return self._run(script, options, {})

    def _run(self, script, options, user):
        self.path("script").write_bytes(os.fsencode(_PRELUDE + script))
        done = subprocess.run(
            [
                *(shutil.which("bwrap") or "bwrap", "--die-with-parent", *options),
                *("--unshare-user", "--unshare-all", "--hostname", "host"),
                *("--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp"),
                *("--ro-bind", self.tree, MOUNT, "--chdir", "/tmp", "bash", "/script"),
            ],
            env={"PATH": f"{MOUNT}/bin:/usr/bin"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            **user,
        )
        assert done.returncode == 0, done.stderr.decode(errors="replace")
        return os.fsdecode(done.stdout)
