"""The agent and a tool under the service control manager."""

import os
import socket
import sys
from contextlib import closing
from pathlib import Path

import pytest
from windows_agent import Agent, Service, until

from pyconsul_support.platform import windows_security, windows_service_log
from pyconsul_support.platform.service import service_state
from pyconsul_support.platform.windows_service_log import RotatedLog, log_path, open_log


def service(module, function, *arguments):
    """Install an entry point. A service does not inherit PYTHONPATH."""
    code = (
        f"import sys; sys.path[:] = {sys.path!r}; import {module} as m; m.{function}()"
    )
    argv = [sys.executable, "-c", code, *arguments]
    return closing(Service(f"test-{os.urandom(4).hex()}", argv))


def log_of(installed):
    return Path(log_path(installed.name)).read_text("utf-8")


@pytest.mark.long
def test_the_agent_leaves_gracefully_and_restarts_immediately(tmp_path):
    server = Agent(tmp_path / "server", node_name="server")
    client = Agent(
        tmp_path / "client",
        data_dir=str(tmp_path / "data"),
        retry_join=[f"127.0.0.1:{server.ports['serf_lan']}"],
    )

    def serf_status():
        members = server.get("/v1/agent/members")
        return {one["Name"]: one["Status"] for one in members}.get("windows")

    with (
        server.running("-dev"),
        service("pyconsul.cli.main", "program", *client.arguments) as installed,
    ):
        for starts in (1, 2):
            installed.start()
            until(lambda n=starts: log_of(installed).count("agent running!") == n)
            until(lambda: serf_status() == 1)
            assert service_state(installed.name) == "running"
            installed.stop()
            assert log_of(installed).count("Exit code: code=0") == starts
            with socket.socket() as port:
                port.bind(("127.0.0.1", client.ports["serf_lan"]))
            assert installed.status()["Win32ExitCode"] == 0
            assert serf_status() == 3  # The agent has left, and has not failed.
        assert "Waiting for data_dir" not in log_of(installed)
        assert "Traceback" not in log_of(installed)


def test_a_failed_start_is_logged_and_reported():
    with service("pyconsul.cli.main", "program", "agent", "-no-such-flag") as installed:
        installed.start()
        until(installed.is_stopped)
        status = installed.status()
        assert (status["Win32ExitCode"], status["ServiceSpecificExitCode"]) == (1066, 1)
        assert "-no-such-flag" in log_of(installed)


@pytest.mark.long
def test_a_service_reports_all_32_bits_of_its_status():
    program = "run_program(lambda: 0xC0000005) or str"
    with service("pyconsul_support.platform.service", program) as installed:
        installed.start()
        until(installed.is_stopped)
        assert installed.status()["ServiceSpecificExitCode"] % 2**32 == 0xC0000005


def test_the_log_keeps_one_older_file(tmp_path, monkeypatch):
    monkeypatch.setattr(windows_service_log, "ROTATE_BYTES", 4)
    path = tmp_path / "logs" / "output.log"
    with closing(RotatedLog(str(path))) as log:
        for line in (b"one\n", b"two\n", b"three\n"):
            log.write(line)
        with path.open("rb"):  # A reader delays the rotation, and nothing is lost.
            log.write(b"four\n")
    found = {one.name: one.read_bytes() for one in path.parent.iterdir()}
    assert found == {"output.log": b"three\nfour\n", "output.log.1": b"two\n"}


def test_a_service_starts_although_its_old_log_is_inaccessible(tmp_path, monkeypatch):
    monkeypatch.setenv("PROGRAMDATA", str(tmp_path))
    open_log("web").close()
    # Wine has one account. Opening a directory is denied like another account's file.
    os.remove(log_path("web"))
    os.mkdir(log_path("web"))
    with closing(open_log("web")) as log:
        log.write(b"started")
    path = tmp_path / f"pyconsul-web-{windows_security.account_sid()}" / "output.log"
    assert path.read_bytes() == b"started"
    assert windows_security.is_private(str(path))
