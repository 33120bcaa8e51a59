"""A written change stays pending until its command has succeeded."""

import json
import signal

import pytest
from running_agent import free_port
from template_process import run, starter, until


@pytest.fixture
def start(tmp_path, agent):
    agent.put("/v1/kv/app/v", b"1")
    yield from starter(tmp_path, agent.ports["http"])


@pytest.fixture
def configure(tmp_path):
    address = f"127.0.0.1:{free_port()}"

    def write(command, kind="template", **more):
        block = {"contents": "{{ key('app/v') | parse_int }}", "destination": "d/out"}
        config = {"status_addr": address, "template": [block]}
        if kind == "template":
            block |= {"command": command, **more}
        else:
            block[kind], config[kind] = "g", {"g": {"command": command}}
        if kind == "atomic_dir":
            block["destination"], config[kind]["g"]["path"] = "out", "d"
        (tmp_path / "c.json").write_text(json.dumps(config))

    return write


def status(folder):
    return run(folder, "status", "-config=c.json")


@pytest.mark.parametrize("kind", ["template", "notify", "atomic_dir"])
def test_a_failed_command_survives_reloads(start, configure, tmp_path, kind):
    configure("false", kind)
    tool = start("-config=c.json")
    tool.said("retrying in")
    tool.send(signal.SIGHUP)
    tool.said("configuration reloaded")
    failing = status(tmp_path)
    assert failing.returncode == 14
    assert "command false: exit status 1" in failing.stdout
    configure("cp d/out live", kind)
    tool.send(signal.SIGHUP)
    tool.wrote("live", "1")
    until("status succeeds", lambda: status(tmp_path).returncode == 0)


@pytest.mark.parametrize("kind", ["template", "notify", "atomic_dir"])
def test_a_failed_command_survives_restarts(start, configure, tmp_path, kind):
    configure("false", kind)
    for stop in (signal.SIGTERM, signal.SIGKILL):
        tool = start("-config=c.json")
        tool.said("retrying in")
        tool.send(stop)
        tool.process.wait(60)
    configure("cp d/out live", kind)
    start("-config=c.json").wrote("live", "1")
    until("no marker is left", lambda: not any(tmp_path.rglob(".pyconsul-pending-*")))


def test_a_command_that_ends_the_tool_is_resumed_once(start, configure, tmp_path):
    configure("printf x >> runs; kill -9 $PPID")
    codes = [start("-once", "-config=c.json").process.wait(60) for _ in range(3)]
    assert codes == [-9, -9, 0]
    assert (tmp_path / "runs").read_text() == "xx"


def test_a_command_that_a_reload_interrupts_runs_again(start, configure, tmp_path):
    configure("if mkdir started; then sleep 25; else cp d/out live; fi")
    tool = start("-config=c.json")
    until("the command runs", (tmp_path / "started").exists)
    tool.send(signal.SIGHUP)
    tool.wrote("live", "1")


@pytest.mark.parametrize(("value", "log"), [(b"x", "keeping"), (b"2", "rolled back")])
def test_status_fails_until_the_value_is_reverted(
    agent, start, configure, tmp_path, value, log
):
    configure("grep 1 d/out > live", on_command_error="rollback")
    tool = start("-config=c.json")
    tool.wrote("live", "1\n")
    agent.put("/v1/kv/app/v", value)
    tool.said(log)
    assert status(tmp_path).returncode == 14
    agent.put("/v1/kv/app/v", b"1")
    until("status succeeds", lambda: status(tmp_path).returncode == 0)


def test_status_fails_while_a_childs_reload_does(agent, start, configure, tmp_path):
    configure("true")
    child = {
        "command": "echo started; exec sleep 99",
        "reload_command": "test -f works",
    }
    (tmp_path / "child.json").write_text(json.dumps({"exec": child}))
    tool = start("-config=c.json", "-config=child.json")
    tool.said("started")
    agent.put("/v1/kv/app/v", b"2")
    tool.said("retrying in")
    assert status(tmp_path).returncode == 14
    (tmp_path / "works").touch()
    until("status succeeds", lambda: status(tmp_path).returncode == 0)


def test_status_fails_while_a_lookup_is_denied(start, configure, tmp_path):
    configure("true")
    start("-config=c.json", CONSUL_HTTP_TOKEN="").said("key app/v")
    denied = status(tmp_path)
    assert denied.returncode == 14
    assert " failed\n" in denied.stdout
