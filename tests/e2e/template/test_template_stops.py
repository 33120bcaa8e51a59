"""A stop waits for the running command, but the children do not."""

import signal

import pytest
from template_process import DEADLINE_S, run, until, write

WAITING = "waiting up to 30s for the running command"
MARKERS = ".local/state/pyconsul/pending-commands/*"
HOLD = "touch begun; until test -e go; do sleep 0.05; done"


def block(command, **more):
    return {"contents": "new", "destination": "out", "command": command, **more}


def begin(start, tmp_path, *blocks, **more):
    tool = start(write(tmp_path, *blocks, **more))
    until("the command runs", (tmp_path / "begun").exists)
    (tmp_path / "begun").unlink()
    return tool


def finish(tool):
    tool.said(WAITING)
    (tool.folder / "go").touch()
    return tool.process.wait(DEADLINE_S)


@pytest.mark.parametrize(
    "signals",
    [[signal.SIGINT], [signal.SIGHUP, signal.SIGTERM]],
    ids=["stop", "during a reload"],
)
def test_the_commands_of_the_pass_finish(start, tmp_path, signals):
    second = block("touch second", destination="other")
    tool = begin(start, tmp_path, block(f"{HOLD}; touch first"), second)
    for number in signals:
        tool.send(number)
    assert finish(tool) == 0
    assert (tmp_path / "first").exists()
    assert (tmp_path / "second").exists()
    assert not [*tmp_path.glob(MARKERS)]


def test_a_second_signal_kills_the_command_which_stays_pending(start, tmp_path):
    tool = begin(start, tmp_path, block(HOLD))
    tool.send(signal.SIGINT)
    tool.said(WAITING)
    tool.send(signal.SIGTERM)
    assert tool.process.wait(10) == 0
    assert "was stopped before it finished" in tool.text()
    (tmp_path / "go").touch()
    begin(start, tmp_path, block(HOLD))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_child_stops_before_the_command_ends(agent, start, tmp_path, number):
    agent.put("/v1/kv/a", b"1")
    command = f"grep -q 1 out || {{ {HOLD}; touch done; }}"
    script = "trap 'touch stopped; exit' INT TERM; touch up; while :; do sleep .1; done"
    child = {"command": ["sh", "-c", script], "reload_signal": "SIGNULL"}
    tool = start(write(tmp_path, block(command, contents="{{ key('a') }}"), exec=child))
    until("the child runs", (tmp_path / "up").exists)
    agent.put("/v1/kv/a", b"2")
    until("the command runs", (tmp_path / "begun").exists)
    tool.send(number)
    until("the child stops", (tmp_path / "stopped").exists)
    finish(tool)
    assert (tmp_path / "done").exists()


@pytest.mark.parametrize(("end", "text"), [("exit 1", "old"), ("kill $$", "new")])
def test_only_a_command_that_has_failed_itself_rolls_back(start, tmp_path, end, text):
    (tmp_path / "out").write_text("old")
    tool = begin(start, tmp_path, block(f"{HOLD}; {end}", on_command_error="rollback"))
    tool.send(signal.SIGINT)
    assert finish(tool) == 0
    assert (tmp_path / "out").read_text() == text


def test_a_command_that_restarts_the_tool_runs_only_twice(start, tmp_path):
    """Like ``systemctl restart``, it waits for the tool until its timeout."""
    restart = block("echo >>runs; kill -INT $PPID; sleep 60", command_timeout="300ms")
    config = write(tmp_path, restart)
    for _ in range(2):
        assert start(config).process.wait(DEADLINE_S) == 0
    assert run(tmp_path, "-once", config).returncode == 0
    assert (tmp_path / "runs").read_text() == "\n\n"
