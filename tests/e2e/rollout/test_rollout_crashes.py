"""A host whose child has failed stays visible, and a stopped host does not."""

from __future__ import annotations

import base64
import json
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest
from envconsul_process import put
from rollouts.commands import run_pyconsul
from rollouts.hosts import PREFIX, until_statuses
from template_process import DEADLINE_S, Process, until

from pyconsul_toolkit.rollout.shared.crashes import RECENT_S

BIN = Path(sys.executable).parent
HEALTH = "/v1/health/service/web"
CRASHES = f"/v1/kv/{PREFIX}/.crashed/?recurse"
CHILD = "echo $$ > pid; until test -e status; do sleep 0.05; done; exit $(cat status)"
both_tools = pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])


class Host:
    """A tool whose child exits with the status in a file."""

    def __init__(self, folder, agent, tool, *, has_rollout, command):
        self._folder, self._argv = folder, (BIN / tool, "-config=c.json")
        self._environ = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
        check = {"command": "test -e pid -a ! -e status"}
        register = {"name": "web", "id": folder.name, "drain": "0s", "check": check}
        settings = {"exec": {"command": command}, "register": register}
        if tool == "envconsul":
            settings["prefix"] = {"path": "app"}
        else:
            settings["env_template"] = {"MODE": {"contents": '{{ key "app/MODE" }}'}}
        if has_rollout:
            block = {"lock": PREFIX, "host": folder.name, "healthy": {"stable": "0s"}}
            settings["rollout"] = block
        folder.mkdir()
        (folder / "c.json").write_text(json.dumps(settings))
        self.start()

    def start(self):
        self.tool = Process(self._folder, self._argv, self._environ)

    def wait(self):
        return self.tool.process.wait(DEADLINE_S)

    def end_child(self, status):
        (self._folder / "next").write_text(str(status))
        (self._folder / "next").replace(self._folder / "status")
        return self.wait()

    def signal_child(self, number):
        psutil.Process(int((self._folder / "pid").read_text())).send_signal(number)
        self.wait()

    def repair(self):
        (self._folder / "status").unlink()
        self.start()


@pytest.fixture
def start(tmp_path, agent):
    put(agent, app__MODE="one")
    hosts = []

    def start(name, tool="envconsul", *, has_rollout=True, command=("sh", "-c", CHILD)):
        folder = tmp_path / name
        hosts.append(
            Host(folder, agent, tool, has_rollout=has_rollout, command=command)
        )
        return hosts[-1]

    yield start
    for host in hosts:
        host.tool.end()


@pytest.fixture
def rollout(tmp_path, agent):
    return lambda *words: run_pyconsul(agent, tmp_path, "rollout", *words, PREFIX)


def checks(agent):
    found = agent.get("/v1/agent/checks").values()
    return {each["ServiceID"]: (each["Status"], each["Output"]) for each in found}


def until_passing(agent, count):
    agent.eventually(f"{HEALTH}?passing", lambda entries: len(entries) == count)


def crash_records(agent):
    status, pairs = agent.request("GET", CRASHES)[:2]
    assert status in (200, 404), pairs
    return pairs if status == 200 else []


@both_tools
def test_a_crash_leaves_a_critical_instance(agent, start, tool):
    host = start("a", tool, has_rollout=False)
    until_passing(agent, 1)
    assert host.end_child(3) == 3
    assert checks(agent) == {"a": ("critical", "the child exited with status 3")}
    host.repair()
    until_passing(agent, 1)
    host.signal_child(signal.SIGKILL)
    assert checks(agent) == {"a": ("critical", "the child exited with signal 9")}


@both_tools
def test_a_child_that_fails_before_it_is_ready_is_registered(agent, start, tool):
    assert start("a", tool, has_rollout=False, command=["false"]).wait() == 1
    assert checks(agent) == {"a": ("critical", "the child exited with status 1")}


@pytest.mark.parametrize("status", ["passing", "critical"])
def test_a_failed_start_keeps_an_existing_instance(agent, start, status):
    check = {"CheckID": "service:a", "TTL": "10m", "Status": status}
    serving = {"ID": "a", "Name": "web", "Port": 9001, "Check": check}
    agent.put("/v1/agent/service/register", serving)
    never_ready = CHILD.replace("echo $$ > pid; ", "")
    host = start("a", has_rollout=False, command=["sh", "-c", never_ready])
    # This is the heartbeat of another program, or its expiry.
    agent.put("/v1/agent/check/update/service:a", {"Status": status, "Output": "old"})
    assert host.end_child(3) == 3
    assert agent.get("/v1/agent/service/a")["Port"] == 9001
    output = "old" if status == "passing" else "the child exited with status 3"
    assert checks(agent) == {"a": (status, output)}


@both_tools
def test_a_child_that_cannot_be_started_again_has_crashed(agent, start, tmp_path, tool):
    (program := tmp_path / "app").write_text(f"#!/bin/sh\n{CHILD}\n")
    program.chmod(0o755)
    host = start("a", tool, has_rollout=False, command=[str(program), "serve"])
    until_passing(agent, 1)
    program.unlink()
    put(agent, app__MODE="two")
    assert host.wait()
    assert checks(agent) == {"a": ("critical", "the child cannot be started")}


@both_tools
def test_a_scale_in_leaves_nothing(agent, start, rollout, tool):
    _, stopped, finished, signalled = (start(name, tool) for name in "abcd")
    until_passing(agent, 4)
    until_statuses(agent, *["current"] * 4)
    stopped.tool.end()
    finished.end_child(0)
    signalled.signal_child(signal.SIGTERM)  # An init system can signal it first.
    assert ([*checks(agent)], crash_records(agent)) == (["a"], [])
    status = rollout("status")
    assert (status.returncode, status.stderr) == (0, "")
    assert "No action is needed" in status.stdout


@both_tools
def test_the_status_names_a_crashed_host_until_it_recovers(agent, start, rollout, tool):
    _, crashed = start("web1", tool), start("web2", tool)
    until_statuses(agent, "current", "current")
    crashed.end_child(3)
    status = rollout("status")
    # A container might have been replaced, so one crash changes no exit status.
    assert status.returncode == 0
    assert "its child failed on web2" in status.stderr
    assert "web2 crashed - the child exited" in " ".join(status.stdout.split())
    assert "crashed hosts, unless they have been replaced" in status.stdout
    assert rollout("wait").returncode == 0

    crashed.start()
    assert crashed.wait() == 3
    status = rollout("status", "-format=json")
    shown = json.loads(status.stdout)
    assert (status.returncode, shown["Summary"]) == (4, "waiting")
    assert [(h["Host"], h["Count"]) for h in shown["CrashedHosts"]] == [("web2", 2)]
    assert [host["Host"] for host in shown["Hosts"]] == ["web1"]

    # Older hosts count each session under the prefix as a host.
    (record,) = crash_records(agent)
    assert not record.get("Session")
    put(agent, app__MODE="two")
    wait = rollout("wait")
    assert (wait.returncode, "failed on web2" in wait.stdout) == (4, True)
    assert "1 of 1 hosts run the change" in wait.stderr
    assert "keeps crashing on web2" in wait.stderr

    crashed.repair()
    until("no record", lambda: not crash_records(agent))
    status = rollout("status")
    assert (status.returncode, status.stderr) == (0, "")
    assert "complete, 2 of 2" in status.stdout
    assert rollout("wait").returncode == 0


def test_the_record_of_a_replaced_host_expires(agent, start, rollout):
    _, replaced = start("web1"), start("web2")
    until_statuses(agent, "current", "current")
    replaced.end_child(3)
    (pair,) = crash_records(agent)
    start("web3")
    until_statuses(agent, "current", "current")
    assert "web2" in rollout("status").stdout

    record = json.loads(base64.b64decode(pair["Value"]))
    agent.put(f"/v1/kv/{pair['Key']}", record | {"Time": time.time() - RECENT_S})
    assert "web2" not in rollout("status").stdout
    start("web4")
    until("no record", lambda: not crash_records(agent))
