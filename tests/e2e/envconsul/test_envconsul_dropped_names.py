"""A command string gets names such as `log-level`, and behaves as it does without."""

import signal
import subprocess
import sys

import pytest
from envconsul_process import put, shown

PROBE = subprocess.run(["/bin/sh", "-c", "/usr/bin/env"], env={"a.b": "1"}, stdout=-1)
pytestmark = pytest.mark.skipif(b"a.b" in PROBE.stdout, reason="sh keeps every name")
WARNING = "shell drops the variable"


def script(folder, text, first_line="#!/bin/sh\n"):
    (folder / "app").write_text(first_line + text)
    (folder / "app").chmod(0o755)
    return "-exec=./app"


@pytest.fixture(params=["plain", "log-level"])
def name(request, agent):
    """The name of the only key, which decides whether the shell is omitted."""
    put(agent, **{f"app/{request.param}": "1"})
    return request.param


@pytest.mark.parametrize("mode", ["-once", "-watch=false", "-pristine"])
def test_a_one_word_command_gets_every_name_and_pwd(agent, start, tmp_path, mode):
    names = {"spring.datasource.url": "jdbc", "log-level": "info", "2fa": "on"}
    put(agent, **{f"app/{name}": value for name, value in names.items()})
    tool = start("-prefix=app", mode, "-exec=env", PWD="/")
    assert names.items() <= shown(tool).items()
    assert f"PWD={tmp_path.resolve()}" in tool.text().splitlines()
    assert tool.err.read_text() == ""


def test_the_program_is_found_on_the_childs_path(agent, start, tmp_path, name):
    script(tmp_path, "echo own")
    (tmp_path / "app").rename(tmp_path / "env")
    put(agent, app__PATH=str(tmp_path))
    tool = start("-prefix=app", "-exec=env")
    assert (tool.wait(), tool.text()) == (0, "own\n")


def test_a_script_without_an_interpreter_line_still_runs(start, tmp_path, name):
    for mode in "-once", "-watch=false":
        tool = start("-prefix=app", mode, script(tmp_path, "echo ran", ""))
        assert (tool.wait(), tool.text()) == (0, "ran\n")


def test_exit_statuses_are_those_of_a_shell(start, tmp_path, name):
    assert start("-prefix=app", "-exec=./absent").wait() == 127
    assert start("-prefix=app", script(tmp_path, "exit 3")).wait() == 3
    tool = start("-prefix=app", script(tmp_path, "kill -KILL $$"))
    assert (tool.wait(), tool.err.read_text()) == (137, "Killed\n")


def test_a_signal_reaches_the_program_behind_a_trap(start, tmp_path, name):
    (tmp_path / "server.py").write_text(
        "import signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(print('stopped')))\n"
        "print('started', flush=True)\n"
        "time.sleep(60)\n"
    )
    text = f"trap 'echo cleanup; exit 5' TERM\n{sys.executable} server.py\n"
    tool = start("-prefix=app", script(tmp_path, text))
    tool.until("started")
    assert tool.end(signal.SIGTERM) == 5
    assert tool.text().split() == ["started", "stopped", "cleanup"]


def test_the_program_can_start_a_session(start, tmp_path, name):
    text = "import os, sys\nos.setsid()\nsys.exit(5)\n"
    command = script(tmp_path, text, f"#!{sys.executable}\n")
    assert start("-prefix=app", command).wait() == 5


def test_the_id_of_the_group_stays_reserved(start, tmp_path, name):
    text = "import os, time\ngroup = os.getpgrp()\nos.setsid()\ntime.sleep(0.3)\n"
    command = script(tmp_path, text + "os.kill(group, 0)\n", f"#!{sys.executable}\n")
    assert start("-prefix=app", command).wait() == 0


def test_a_forwarded_signal_that_ends_the_program(start, tmp_path, name):
    tool = start("-prefix=app", script(tmp_path, "echo started; exec sleep 60"))
    tool.until("started")
    assert tool.end(signal.SIGTERM) == 255


def test_a_shell_that_remains_causes_one_warning(agent, start):
    put(agent, **{"app/log-level": "hunter2"})
    tool = start("-prefix=app", "-once", "-exec=env -0")
    assert (tool.wait(), tool.err.read_text()) == (0, "")
    tool = start("-prefix=app", "-wait=0s", "-exec=echo started; exec sleep 60")
    tool.until("started")
    put(agent, **{"app/a.b": "1"})
    tool.until("started", 2)
    assert tool.end() == 12
    assert tool.err.read_text().count(f"{WARNING} 'log-level'; give") == 1
    assert tool.err.read_text().count(WARNING) == 1
    assert "hunter2" not in tool.err.read_text()


def test_an_inherited_name_causes_no_warning(agent, start):
    put(agent, app__A="1")
    tool = start("-prefix=app", "-exec=env -0", **{"npm_config_a-b": "1"})
    assert (tool.wait(), tool.err.read_text()) == (0, "")
