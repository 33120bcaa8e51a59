"""Root file systems that have a shell and a few utilities, but no Python."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from standalone import glibc
from standalone.architectures import native
from standalone.common import ROOT, VERSION, write

from . import debian

DIST = ROOT / "dist"
MOUNT = "/srv/moved here"
NOBODY = 65534
_UTILITIES = "bash cat chmod cp env grep id ln mkdir mv readlink rm sh sleep touch"
_PRELUDE = """
set -eE
trap 'echo "failed: $BASH_COMMAND" >&2; grep -H "" /tmp/*.log >&2' ERR
eventually() {
    for attempt in {1..1200}; do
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
_BASE_PACKAGE = """\
Package: base
Status: install ok installed
Version: 1
Architecture: all
Multi-Arch: foreign
Maintainer: none
Description: the files of this root
Provides: libc6 (= 2.28), passwd
"""

without_glibc = pytest.mark.parametrize("root", ["musl"], indirect=True)
with_each_libc = pytest.mark.parametrize("root", ["glibc", "musl"], indirect=True)


def archive(variant, arch=None):
    name = "pyconsul" if variant == "basic" else f"pyconsul-{variant}"
    return DIST / f"{name}-{VERSION}-linux-{(arch or native()).name}.tar.xz"


def _find_programs(names):
    search = f"/usr/bin:/bin:/usr/sbin:/sbin:{os.environ['PATH']}"
    programs = {name: shutil.which(name, path=search) for name in names}
    assert all(programs.values()), f"a program is not installed: {programs}"
    return programs


def _libraries(programs):
    linked = subprocess.run(["ldd", *programs], capture_output=True, text=True)
    return set(map(Path, re.findall(r"(/\S+) \(0x", linked.stdout)))


class Root:
    """Has glibc, and runs scripts in private user, mount, PID and net namespaces."""

    def __init__(self, directory, tree):
        self.directory = directory
        self.tree = tree
        self.wrapper = []
        self.last_options = []
        for name in ("dev", "proc", "tmp", "opt", "usr/bin", MOUNT):
            self.path(name).mkdir()
        self.path("bin").symlink_to("usr/bin")
        self.path("etc/hosts").write_text("127.0.0.1 localhost\n")
        self._add_system()

    def _add_system(self):
        self.add_programs(_UTILITIES)
        self.add_glibc()

    def add_glibc(self):
        (libc,) = (path for path in _libraries(["/bin/sh"]) if path.name == "libc.so.6")
        for path in (native().loader, *map(libc.with_name, glibc.LIBRARIES)):
            self.add_file(path)
        # With this locale installed, Python changes LC_CTYPE when it starts.
        self.add_file("/usr/lib/locale/C.utf8/LC_CTYPE")

    def path(self, name):
        path = self.directory / str(name).lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def add_file(self, path):
        shutil.copy(path, self.path(path))

    def add_programs(self, names):
        programs = _find_programs(names.split())
        for name, program in programs.items():
            shutil.copy(program, self.path(f"usr/bin/{name}"))
        for library in _libraries(programs.values()):
            self.add_file(library)

    def add_administration(self):
        """Add what the installation scripts need."""
        self.add_programs("curl dirname getent groupadd rmdir tar tr useradd")
        self.path("etc/passwd").write_text("root:x:0:0::/:/bin/sh\n")
        self.path("etc/group").write_text("root:x:0:\n")

    def add_dpkg(self):
        self.add_programs("diff dpkg dpkg-deb dpkg-split ldconfig start-stop-daemon")
        self.path("var/lib/dpkg/status").write_text(_BASE_PACKAGE)

    def add_rpm(self):
        self.add_programs("rpm")
        shutil.copytree("/usr/lib/rpm", self.path("usr/lib/rpm"), symlinks=True)

    def run(self, script, *options):
        """Run a script without privileges. Only /tmp is writable."""
        user = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
        options = ["--ro-bind", self.directory, "/", *options]
        return self._run(script, options, user if os.geteuid() == 0 else {})

    def run_as_root(self, script, *options):
        """Run a script that can change this root."""
        options = ["--bind", self.directory, "/", "--uid", "0", "--gid", "0", *options]
        return self._run(script, options, {})

    def _run(self, script, options, user):
        self.path("script").write_bytes(os.fsencode(_PRELUDE + script))
        done = subprocess.run(
            [
                *self.wrapper,
                *(shutil.which("bwrap") or "bwrap", "--die-with-parent", *options),
                *("--unshare-user", "--unshare-all", "--hostname", "host"),
                *("--dev", "/dev", "--proc", "/proc", "--tmpfs", "/tmp"),
                *("--ro-bind", self.tree, MOUNT, *self.last_options),
                *("--chdir", "/tmp", "bash", "/script"),
            ],
            env={"PATH": f"{MOUNT}/bin:/usr/bin"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            **user,
        )
        assert done.returncode == 0, done.stderr.decode(errors="replace")
        return os.fsdecode(done.stdout)


class MuslRoot(Root):
    """Has BusyBox and musl instead of glibc, as Alpine Linux does."""

    MUSL = f"/lib/ld-musl-{native().machine}.so.1"

    def _add_system(self):
        busybox = self.path("usr/bin/busybox")
        debian.copy_file("busybox-static", "bin/busybox", busybox)
        debian.copy_file("bash-static", "bin/bash-static", self.path("usr/bin/bash"))
        debian.copy_file("musl", "libc.so", self.path(self.MUSL))
        applets = subprocess.check_output([busybox, "--list"], text=True).split()
        for name in set(applets) - {"busybox"}:
            busybox.with_name(name).symlink_to("busybox")

    def add_programs(self, names):
        """Add what BusyBox lacks, with its libraries where no other program looks."""
        present = os.listdir(self.path("usr/bin"))
        programs = _find_programs(set(names.split()).difference(present))
        for path in map(Path, (*programs.values(), *_libraries(programs.values()))):
            shutil.copy(path, self.path(f"private/{path.name}"))
        loader = f"/private/{Path(native().loader).name} --library-path /private"
        for name in programs:
            script = f'#!/bin/sh\nexec {loader} /private/{name} "$@"\n'
            write(self.path(f"usr/bin/{name}"), script, 0o755)
