"""The README's four uses work against a real agent, without root or other programs."""

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest
from running_agent import RunningAgent
from typed_docs import blocks, script


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agent")
    agent = RunningAgent(folder, "-dev", "-hcl=disable_remote_exec = false")
    try:
        agent.put("/v1/agent/service/register", {"Name": "web", "Port": 8080})
        agent.eventually("/v1/health/service/web?passing", bool)
        agent.eventually("/v1/health/node/n1", bool)
        yield agent
    finally:
        agent.stop()


@pytest.fixture
def shell(agent, tmp_path):
    env = {name: value for name, value in os.environ.items() if "CONSUL" not in name}
    env["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{agent.ports['http']}"
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
    return lambda text: subprocess.check_output(
        ["sh", "-ec", text], cwd=tmp_path, env=env, text=True, timeout=90
    )


def example(command):
    [text] = (one for one in script(blocks("README.md", "Four uses")) if command in one)
    return text


def test_a_template_lists_the_instance(shell):
    assert " 127.0.0.1:8080 weight 1 check\n" in shell(example("pyconsul-template"))


def test_envconsul_passes_a_key(shell):
    assert shell(example("envconsul")).endswith("the limit is 10\n")


def test_a_watch_runs_its_handler(shell):
    [instance] = json.loads(shell(example("pyconsul watch")))
    assert instance["Service"]["Port"] == 8080


def test_exec_runs_a_command_on_the_node(shell):
    # The other lines restart the agent on the default ports.
    command = example("pyconsul exec").splitlines()[-1]
    assert f"n1: {platform.system()}\n" in shell(command)
