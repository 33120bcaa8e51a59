"""SIGTERM ends a program at every moment of its start, also as PID 1."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from cluster import Namespaces
from polling import until
from typed_docs import ROOT

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="may not make network namespaces"
)
BIN = Path(sys.executable).parent
ENTRYPOINT = ROOT / "contrib/docker/entrypoint.sh"
AGENT = "agent -server -bootstrap -bind=127.0.0.1 -data-dir=data"
COMMANDS = [
    f"pyconsul {AGENT}",
    "pyconsul wait -timeout=0",
    "pyconsul-template -template=in.tpl:out",
    "envconsul -prefix=app sleep 600",
    "pyconsul-replicate -prefix=app@dc2",
]
# This module pauses Python before the program, or at one of its first imports.
PAUSE = """
import os, sys, time

def pause():
    open("paused", "w").close()
    while not os.path.exists("continue"):
        time.sleep(0.01)

class Finder:
    def find_spec(self, name, *_):
        if name == "pyconsul_client.commandline":
            pause()

if os.getpid() == 1:
    sys.meta_path.insert(0, Finder()) if os.environ["AT"] == "import" else pause()
"""


@contextmanager
def as_pid_1(directory, command, **variables):
    """Yield the ``unshare`` process, and the ID of the namespace's first process."""
    (directory / "in.tpl").write_text('{{ key "a" }}')
    environment = {"PATH": f"{BIN}:{os.environ['PATH']}", "TMPDIR": str(directory)}
    environment |= {"CONSUL_CONFIG_DIR": str(directory), **variables}
    unshare = [
        "unshare",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
    ]
    script = f"ip link set lo up && exec {command} > log 2>&1"
    with subprocess.Popen([*unshare, script], cwd=directory, env=environment) as parent:
        try:
            until((directory / "log").exists, command)
            children = Path(f"/proc/{parent.pid}/task/{parent.pid}/children")
            yield parent, int(children.read_text())
        finally:
            parent.kill()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("prefix", "at"), [("", "import"), (ENTRYPOINT, "start")])
def test_a_signal_before_the_program_has_loaded_ends_it(tmp_path, command, prefix, at):
    (tmp_path / "sitecustomize.py").write_text(PAUSE)
    variables = {"PYTHONPATH": str(tmp_path), "AT": at}
    with as_pid_1(tmp_path, f"{prefix} {command}", **variables) as (parent, pid):
        until((tmp_path / "paused").exists, command)
        os.kill(pid, signal.SIGTERM)
        (tmp_path / "continue").touch()
        assert parent.wait(30) == 128 + signal.SIGTERM
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("delay_s", [0, 0.1, 0.2, 0.3, 0.4, 0.6, 0.9])
def test_the_agent_stops_whenever_the_signal_arrives(tmp_path, delay_s):
    def runs_python():
        return b"/pyconsul\0agent" in Path(f"/proc/{pid}/cmdline").read_bytes()

    with as_pid_1(tmp_path, f"{ENTRYPOINT} {AGENT}") as (parent, pid):
        until(runs_python, pid)
        time.sleep(delay_s)
        os.kill(pid, signal.SIGTERM)
        assert parent.wait(30) in (1, 128 + signal.SIGTERM)


def test_a_child_does_not_inherit_the_blocked_signal(tmp_path):
    command = "pyconsul-template -once -exec 'grep SigBlk /proc/self/status'"
    with as_pid_1(tmp_path, f"{ENTRYPOINT} {command}") as (parent, _):
        assert parent.wait(30) == 0
    assert "SigBlk:\t0000000000000000\n" in (tmp_path / "log").read_text()
