"""Real processes with one ``register`` ID leave the instance to its owner."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest
from envconsul_process import put
from template_process import DEADLINE_S, Process, until

BIN = Path(sys.executable).parent
WAITING = "belongs to another tool"
CHILD = "until test -e status; do sleep 0.05; done; exit $(cat status)"


@pytest.fixture
def start(tmp_path, agent):
    put(agent, app__MODE="one")
    tools = []

    def start(*flags, tool="envconsul", check="true", instance="web"):
        (folder := tmp_path / str(len(tools))).mkdir()
        flags += "-register-name=web", f"-register-check-command={check}"
        flags += f"-register-id={instance}", "-register-drain=0s", "-log-level=info"
        if tool == "envconsul":
            flags += "-prefix=app", "sh", "-c", CHILD
        else:
            (folder / "in").write_text('{{ key "app/MODE" }}')
            flags += "-template=in:out", f"-exec={CHILD}"
        environ = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
        tools.append(Process(folder, (BIN / tool, "-register-ttl=1h", *flags), environ))
        return tools[-1]

    yield start
    for tool in tools:
        tool.send(signal.SIGCONT)
        end_child(tool)


def end_child(tool, status=0):
    (tool.folder / "next").write_text(str(status))
    (tool.folder / "next").replace(tool.folder / "status")
    return tool.process.wait(DEADLINE_S)


def check(agent):
    return agent.get("/v1/agent/checks").get("service:web", {})


def until_owner(agent, tool, status="passing"):
    def is_owner():
        found = check(agent)
        is_reported = found.get("Status") == status and found["Output"]
        return is_reported and f"PID {tool.process.pid} " in found["Notes"]

    until(f"the instance is {status}", is_owner)
    return check(agent)


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_a_job_leaves_the_application_alone(agent, start, tool):
    before = until_owner(agent, start(tool=tool))
    jobs = [start(*once, tool=tool) for once in ([], [], ["-once"], ["-once"])]
    for job, status in zip(jobs, (0, 3, 0, 3), strict=True):
        job.said(WAITING)
        assert end_child(job, status) == status
        assert check(agent) == before


@pytest.mark.parametrize("instance", ['a"b', "a\\b", "é/x y"])
def test_any_id_can_have_an_owner(agent, start, instance):
    (server := start(instance=instance)).said("registered service")
    start("-once", check="false", instance=instance).said(WAITING)
    server.end()
    assert agent.get("/v1/agent/services") == {}


def test_a_server_with_once_follows_its_predecessor(agent, start):
    until_owner(agent, first := start("-once"))
    (second := start("-once")).said(WAITING)
    first.end()
    until_owner(agent, second)


def test_a_killed_tool_is_replaced_before_its_ttl(agent, start):
    until_owner(agent, killed := start())
    killed.end(signal.SIGKILL)
    until_owner(agent, start(check="false"), "critical")


def test_a_hanging_tool_loses_the_instance_until_it_continues(agent, start):
    until_owner(agent, first := start("-register-ttl=1s"))
    first.send(signal.SIGSTOP)
    until_owner(agent, second := start("-register-ttl=1s"))
    first.send(signal.SIGCONT)
    until_owner(agent, first)
    second.said(WAITING)


def test_a_ready_child_at_another_port_takes_over(agent, start):
    until_owner(agent, blue := start("-register-port=1"))
    before = until_owner(agent, start("-register-port=2"))
    blue.end()
    assert (agent.get("/v1/agent/service/web")["Port"], check(agent)) == (2, before)


@pytest.mark.parametrize(
    ("status", "output"),
    [("passing", "the child is ready"), ("critical", "the child is draining")],
)
def test_a_job_leaves_the_instance_of_an_older_tool_alone(agent, start, status, output):
    older = {"CheckID": "service:web", "Name": "Child is ready", "TTL": "1h"}
    agent.put("/v1/agent/service/register", {"Name": "web", "Check": older})
    result = {"Status": status, "Output": output}
    agent.put("/v1/agent/check/update/service:web", result)
    before = check(agent)
    (job := start("-once")).said(WAITING)
    end_child(job)
    assert check(agent) == before
