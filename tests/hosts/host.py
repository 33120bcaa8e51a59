"""A Debian host with systemd as PID 1. It only works inside ``run_isolated``."""

import contextlib
import os
import shutil
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import psutil

from .isolation import CGROUP, DEBIAN, SCRATCH, remove_cgroup

# No namespace contains the effects of these capabilities.
_DROPPED = (
    "-sys_time,-sys_module,-sys_rawio,-syslog,-audit_control,-audit_read,-wake_alarm"
)
_IN_CGROUP = ("sh", "-ec", 'echo 0 > "$0/cgroup.procs"; exec "$@"')
_ENVIRONMENT = ("HOME=/root", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LANG=C.UTF-8")
# The manual's loops would continue after a failed `a && b`, so tests check the results.
_PRELUDE = """
set -eE
trap 'echo "Failed: $BASH_COMMAND" >&2' ERR
cd
fails() { ! "$@"; }
eventually() {
    local deadline=$((SECONDS + 180))
    until eval "$1" > /run/attempt 2>&1; do
        if ((SECONDS > deadline)); then echo "Never: $1"; cat /run/attempt; exit 1; fi
        sleep 0.5
    done
    cat /run/attempt
}
"""


class Host:
    """Keeps its disk between boots, and boots again after `systemctl reboot`."""

    def __init__(self, name, address):
        self.name, self.address = name, address
        self._directory = Path(os.environ[SCRATCH], name)
        self._cgroup = Path(os.environ[CGROUP], name)
        self._has_power = self._is_closed = False
        self._init = self._thread = None
        for part in ("disk", "work", "root"):
            (self._directory / part).mkdir(parents=True)

    def boot(self, *, has_address=True):
        self._has_power = True
        address = self.address if has_address else ""
        self._thread = threading.Thread(target=self._keep_running, args=[address])
        self._thread.start()
        deadline = time.monotonic() + 120
        while not self._is_up():
            is_booting = self._thread.is_alive() and time.monotonic() < deadline
            assert is_booting, (self._directory / "log").read_text()
            time.sleep(0.2)

    def cut_power(self):
        self._has_power = False
        while self._thread and self._thread.is_alive():
            if init := self._init:
                with contextlib.suppress(psutil.NoSuchProcess):
                    init.kill()
            self._thread.join(0.2)

    def close(self):
        self.cut_power()
        if not self._is_closed:
            shutil.rmtree(self._directory)
        self._is_closed = True

    def command(self, *words):
        """Return the command line that runs a program on this host as root."""
        assert self._is_up(), f"{self.name} is down"
        return [
            *(*_IN_CGROUP, str(self._cgroup / "init.scope")),
            *("nsenter", "--all", f"--target={self._init.pid}"),
            *("env", "-i", *_ENVIRONMENT, "setpriv", f"--bounding-set={_DROPPED}"),
            *words,
        ]

    def run(self, script, stdin=b""):
        """Run a Bash script, which must succeed, and return both output streams."""
        words = self.command("timeout", "-v", "600", "bash", "-c", _PRELUDE + script)
        # A background job would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace") as file:
            done = subprocess.run(words, input=stdin, stdout=file, stderr=file)
            file.seek(0)
            output = file.read()
        if done.returncode:
            raise AssertionError(f"{self.name}: {output[-5000:]}")
        return output

    def write(self, path, data):
        data = data.encode() if isinstance(data, str) else data
        self.run(f"install -D -m 644 /dev/stdin {path}", data)

    def path(self, path):
        """Return where a file that the host has written is, even while it is down."""
        return self._directory / "disk" / path.lstrip("/")

    def upload(self, file):
        self.write(file.name, file.read_bytes())

    def warnings(self):
        script = r"""
            journalctl -q -p warning | grep -Ev ' (sshd|dbus-daemon)\[' | tail -n 15
            journalctl -q -n 8 -u pyconsul -u consul -u envoy
        """
        return self.run(script) if self._is_up() else "down"

    def _is_up(self):
        init = self._init
        with contextlib.suppress(psutil.NoSuchProcess):
            return (
                init is not None
                and init.name() == "systemd"
                and os.path.exists(f"/proc/{init.pid}/root/run/dbus/system_bus_socket")
            )
        return False

    def _keep_running(self, address):
        while self._has_power:
            self._cgroup.mkdir()
            try:
                self._run_init(address)
            finally:
                self._init = None
                remove_cgroup(self._cgroup)

    def _run_init(self, address):
        words = [*_IN_CGROUP, self._cgroup, "unshare", "-mnpiuCf", "--kill-child"]
        words += ["bash", Path(__file__).with_name("init.sh"), self.name]
        words += [os.environ[DEBIAN], self._cgroup, _DROPPED, address]
        with (self._directory / "log").open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            parent = psutil.Popen(words, cwd=self._directory, **streams)
        while parent.poll() is None and not parent.children():
            time.sleep(0.05)
        (self._init,) = parent.children()
        # A constant MAC address keeps the other hosts' ARP entries valid.
        mac = f"02:00:00:00:00:{int(self.address.rpartition('.')[2]):02x}"
        link = f"ip link add name v{parent.pid} up master lan type veth"
        peer = f"peer name eth0 address {mac} netns {self._init.pid}"
        subprocess.run(f"{link} {peer}".split(), check=True)
        parent.wait()
        # Open connections can keep the old network namespace alive.
        subprocess.run(["ip", "link", "delete", f"v{parent.pid}"], capture_output=True)
