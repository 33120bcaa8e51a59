"""The platform layer on a POSIX system that differs from Linux, as macOS does."""

import errno
import fcntl
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from polling import until
from system_features import is_gone

from pyconsul_support.platform import files, host, processes

SECRET = """
import sys
from pyconsul_support.system import secret_sources
secret_sources.memory_file = lambda data: None
print(secret_sources.SecretReader().read({"from_env": "KEY"}, as_path=True), flush=True)
sys.stdin.read()
"""


def start(script):
    return processes.popen(["sh", "-c", script], stdout=subprocess.PIPE)


@pytest.mark.parametrize("is_released", [False, True])
def test_an_exited_childs_group_is_signalled_until_its_release(is_released):
    with start("sleep 60 & echo $!; exit 3") as child:
        orphan = int(child.stdout.readline())
        until(lambda: processes.peek_status(child) == 3, "the child exits")
        if is_released:
            child.poll()
            processes.release(child.pid)
        processes.signal_child(child, signal.SIGKILL, group=True)
        if is_released:
            with pytest.raises(subprocess.TimeoutExpired):
                child.communicate(timeout=0.2)
            os.kill(orphan, signal.SIGKILL)
        until(lambda: is_gone(orphan), "the orphan exits")


def test_watching_for_a_stop_does_not_lose_the_exit_status():
    with start("kill -STOP $$; exit 3") as child:
        until(lambda: processes.take_stop_signal(child.pid) == signal.SIGSTOP, "a stop")
        assert processes.peek_status(child) is None
        child.send_signal(signal.SIGCONT)
        until(lambda: is_gone(child.pid), "the child exits")
        try:
            assert processes.take_stop_signal(child.pid) == 0
        except ChildProcessError:
            pass  # Linux does not count a zombie as a child that can stop.
        assert processes.peek_status(child) == 3


@pytest.mark.parametrize("failure", [0, errno.ENOTSUP, errno.EIO])
def test_a_sync_flushes_the_drives_cache(monkeypatch, tmp_path, failure):
    requests = []

    def request(_, number):
        requests.append(number)
        if failure:
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(files, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", request)
    if failure == errno.EIO:
        with pytest.raises(OSError, match="Input/output"):
            files.sync_directory(tmp_path)
    else:
        files.sync_directory(tmp_path)
    assert requests == [51]


def test_the_file_limit_is_raised_if_an_unlimited_one_is_rejected(monkeypatch):
    limits = [256, resource.RLIM_INFINITY]

    def set_limits(_, wanted):
        if not 0 < wanted[0] <= 24576:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    host.raise_open_files_limit()
    assert host.open_files_limit() == 10240


def test_a_secrets_temporary_file_is_private_and_does_not_survive_a_kill(monkeypatch):
    monkeypatch.setenv("KEY", "a private key")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", SECRET], text=True, **pipes) as tool:
        path = Path(tool.stdout.readline().strip())
        assert path.read_text() == "a private key\n"
        assert path.stat().st_mode & 0o777 == 0o600
        tool.kill()
    until(lambda: not path.exists(), "the file is removed")
