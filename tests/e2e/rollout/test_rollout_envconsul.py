"""The ``rollout`` and ``register`` blocks of envconsul, and ``pyconsul rollout``."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess

import pytest
from envconsul_process import Tool, put, write
from rollouts.hosts import PREFIX, app, modes, rollout, until_statuses
from running_agent import free_port
from secured_agent import inherited
from template_process import until

HEALTH = "/v1/health/service/web"


@pytest.fixture
def start(tmp_path, agent):
    """Return a function that starts envconsul as the host ``name``."""
    put(agent, app__MODE="one")
    tools = []

    def start(name, *, keys=None, register=None, **block):
        port = free_port()
        (folder := tmp_path / name).mkdir(exist_ok=True)
        settings = {"prefix": {"path": "app"}, "wait": "10ms", **(keys or {})}
        if register is None:
            settings["rollout"] = rollout(port, name, **block)
        else:
            settings["register"] = {"name": "web", "port": port, **register}
        flag = write(folder, **settings)
        tools.append(Tool(folder, agent.ports["http"], flag, *app(port)))
        return tools[-1]

    yield start
    for tool in tools:
        tool.process.kill()
        tool.wait()


def register_db(agent, port):
    agent.put("/v1/agent/service/register", {"Name": "db", "Port": port})


@pytest.mark.grants("service:read", "node:read")
def test_a_bad_change_stops_at_the_first_host(agent, start):
    register_db(agent, 1)
    keys = {"service": {"query": "db"}, "cache": "cache.json"}
    tools = {name: start(name, keys=keys) for name in "ab"}
    until_statuses(agent, "current", "current")
    put(agent, app__MODE="crash", app__PASSWORD="hunter2")
    state, hosts = until_statuses(agent, "failed", "held")
    failed, other = tools.pop(state["FailedHost"]), *tools.values()
    assert state["Reason"] == "the child exited with status 3"
    assert (modes(failed)[-2:], modes(other)) == (["crash", "one"], ["one"])
    # A version is an index, so no record depends on a value.
    assert state["Version"] == agent.get("/v1/kv/app/PASSWORD")[0]["ModifyIndex"]
    assert "hunter2" not in json.dumps([state, hosts])
    status = agent.run("rollout", "status", PREFIX)
    assert status.returncode == 2
    assert f"failed on {state['FailedHost']}: the child exited" in status.stdout

    # Membership passes the halt, with the previous keys.
    register_db(agent, 2)
    for tool in (failed, other):
        tool.until("start one 2")

    # A host that starts now uses its cache, or waits.
    assert other.end() == 12
    other = start(other.folder.name, keys=keys)
    other.said("has failed; starting with the cached keys")
    new = start("c", on_halted_start="wait")
    new.said("has failed; the child starts when the rollout continues")
    other.until("start one 2")
    assert modes(new) == []

    put(agent, app__MODE="two")
    until_statuses(agent, "current", "current", "current")
    for tool in (failed, other, new):
        tool.until("start two")
    assert "crash" not in modes(other) + modes(new)
    until("the cache", lambda: "two" in (other.folder / "cache.json").read_text())


def test_an_unhealthy_child_is_rolled_back_and_deleting_the_key_ends_the_halt(
    agent, start
):
    keys = {"key": {"name": "MODE", "path": "override"}}
    tool = start("a", keys=keys, healthy={"timeout": "1s"})
    until_statuses(agent, "current")
    put(agent, override="sick")
    state, _ = until_statuses(agent, "failed")
    assert state["Reason"] == "it was not healthy after 1s"
    tool.until("start one", 2)
    agent.request("DELETE", "/v1/kv/override")
    until_statuses(agent, "current")
    until("no halt", lambda: agent.run("rollout", "status", PREFIX).returncode == 0)
    assert modes(tool).count("one") == 2


def test_an_oversized_variable_fails_the_rollout_without_a_restart(agent, start):
    tool = start("a", keys={"status_addr": "unix:s.sock"})
    until_statuses(agent, "current")
    put(agent, app__BIG="x" * 140_000)
    state, _ = until_statuses(agent, "failed")
    assert "'BIG' is over" in state["Reason"]
    assert (tool.ask("/health")[0], modes(tool)) == (503, ["one"])
    agent.request("DELETE", "/v1/kv/app/BIG")
    until_statuses(agent, "current")
    assert (tool.ask("/health")[0], modes(tool)) == (200, ["one"])


def test_pause_resume_and_abort(agent, start):
    tools = [start(name, canary="1h", limit="100%") for name in "ab"]
    until_statuses(agent, "current", "current")
    assert "has no change in progress" in agent.run("rollout", "abort", PREFIX).stderr
    assert agent.run("rollout", "pause", PREFIX).returncode == 0
    put(agent, app__MODE="two")
    until_statuses(agent, "waiting", "waiting")
    listing = agent.run("rollout", "status").stdout.splitlines()[1].split()
    assert listing[:2] + listing[3:] == [PREFIX, "paused", "0", "of", "2"]
    assert agent.run("rollout", "resume", PREFIX).returncode == 0
    until_statuses(agent, "canary", "waiting")
    until("the canary", lambda: any("two" in modes(tool) for tool in tools))
    screen, terminal = pty.openpty()
    watch = subprocess.Popen(
        [*agent.PROGRAM, "rollout", "status", "-watch", PREFIX],
        env=inherited()
        | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}", "NO_COLOR": "1"},
        stdout=terminal,
    )
    shown = os.read(screen, 65536)
    assert agent.run("rollout", "abort", PREFIX).returncode == 0
    while b"was aborted" not in shown:
        shown += os.read(screen, 65536)
    assert watch.wait(60) == 2
    os.close(screen)
    os.close(terminal)
    # Each screen replaces exactly the lines of the one before it.
    first, height, rest = re.split(rb"\x1b\[(\d+)F", shown, maxsplit=1)
    assert re.match(rb"(?s)\[\.+\] rollouts/web.*canary", first)
    assert int(height) == first.count(b"\n")
    assert b"aborted" in rest
    until_statuses(agent, "failed", "held")
    assert sorted(map(modes, tools)) == [["one"], ["one", "two", "one"]]
    status = json.loads(agent.run("rollout", "status", "-format=json", PREFIX).stdout)
    assert status["Status"] == "aborted"
    assert agent.run("rollout", "resume", PREFIX).returncode == 0
    until_statuses(agent, "canary", "waiting")


def test_an_unreachable_cluster_stops_no_child(agent, start):
    tool = start("a", canary="1s")
    until_statuses(agent, "current")
    put(agent, app__MODE="two")
    tool.until("start two")
    agent.stop(signal.SIGKILL)
    tool.said("cannot ")
    assert tool.end() == 12
    assert modes(tool) == ["one", "two"]


def test_the_child_is_registered_when_ready_and_drained_before_it_stops(agent, start):
    block = {"drain": "1h", "tags": ["v1"], "meta": {"team": "shop"}}
    tool = start("a", register=block)
    (entry,) = agent.eventually(f"{HEALTH}?passing", bool)
    assert (entry["Service"]["Tags"], entry["Service"]["Meta"]) == (
        ["v1"],
        {"team": "shop"},
    )
    tool.process.send_signal(signal.SIGTERM)
    agent.eventually(HEALTH, lambda entries: "draining" in json.dumps(entries))
    assert agent.get(f"{HEALTH}?passing") == []
    assert "stop" not in tool.text()
    assert tool.end(signal.SIGTERM) == 0  # A second signal ends the drain.
    agent.eventually(HEALTH, lambda entries: entries == [])


def test_a_killed_tool_leaves_no_passing_instance(agent, start):
    tool = start("a", register={"ttl": "1s"})
    agent.eventually(f"{HEALTH}?passing", bool)
    tool.end(signal.SIGKILL)
    agent.eventually(f"{HEALTH}?passing", lambda entries: entries == [])


def test_a_child_that_is_not_ready_is_critical(agent, start, tmp_path):
    check = {"command": "echo >> probed; test -e ready"}
    start("a", register={"check": check, "interval": "50ms"})
    until("probes", lambda: len((tmp_path / "a/probed").read_text()) > 2)
    agent.eventually(HEALTH, bool)
    assert agent.get(f"{HEALTH}?passing") == []
    (tmp_path / "a/ready").touch()
    agent.eventually(f"{HEALTH}?passing", bool)
    (tmp_path / "a/ready").unlink()
    agent.eventually(f"{HEALTH}?passing", lambda entries: entries == [])
