"""The ``rollout`` and ``register`` blocks of pyconsul-template."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess

import pytest
from envconsul_process import put
from rollouts.hosts import PREFIX, app, rollout, until_statuses
from running_agent import free_port
from scale import scaled, soak_only
from template_process import PROGRAM, Process, until

TEMPLATE = '{{ key "app/mode" }}{{ range service "db" }} {{ .Port }}{{ end }}'


@pytest.fixture
def start(tmp_path, agent):
    """Return a function that starts the tool as the host ``name``."""
    put(agent, app__mode="one")
    processes = []

    def start(name, *flags, template=None, others=(), **settings):
        (folder := tmp_path / name).mkdir(exist_ok=True)
        block = {"contents": TEMPLATE, "destination": "out", **(template or {})}
        settings = {"rollout": {"lock": PREFIX, "host": name}} | settings
        settings["rollout"].setdefault("healthy", {"stable": "0s"})
        (folder / "c.json").write_text(
            json.dumps({"template": [block, *others], **settings})
        )
        environ = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
        processes.append(Process(folder, (PROGRAM, "-config=c.json", *flags), environ))
        return processes[-1]

    yield start
    for process in processes:
        process.end(signal.SIGKILL)


def runs(tool):
    return (tool.folder / "runs").read_text().splitlines()


@pytest.mark.grants("service:read", "node:read")
def test_a_failed_command_restores_the_files_and_membership_continues(agent, start):
    command = {"command": "cat out >> runs; echo >> runs; ! grep -q bad out"}
    tools = {name: start(name, template=command, cache="cache") for name in "ab"}
    until_statuses(agent, "current", "current")
    put(agent, app__mode="two")
    for tool in tools.values():
        tool.wrote("out", "two")
    until_statuses(agent, "current", "current")
    put(agent, app__mode="bad")
    state, _ = until_statuses(agent, "failed", "held")
    failed, other = tools.pop(state["FailedHost"]), *tools.values()
    assert state["Reason"] == "a template's command failed"
    assert (runs(failed), runs(other)) == (["one", "two", "bad", "two"], ["one", "two"])

    # Hosts that start now do not write the failed version.
    other.end()
    other = start(other.folder.name, template=command, cache="cache")
    other.said("has failed; starting with the cached keys")
    waits = {"lock": PREFIX, "host": "c", "on_halted_start": "wait"}
    new, once = start("c", rollout=waits), start("d", "-once")
    new.said("has failed; no file is written")
    assert once.process.wait(60) == 14
    assert not any((tool.folder / "out").exists() for tool in (new, once))

    agent.put("/v1/agent/service/register", {"Name": "db", "Port": 7})
    failed.send(signal.SIGHUP)
    for tool in (failed, other):
        tool.wrote("out", "two 7")
    put(agent, app__mode="three")
    for tool in (failed, other, new):
        tool.wrote("out", "three 7")
    until_statuses(agent, "current", "current", "current")
    assert not any("bad" in run for run in runs(other))


@pytest.mark.grants("service:read", "node:read")
def test_a_host_with_only_its_files_follows_the_catalog(agent, start, tmp_path):
    block = {"lock": PREFIX, "host": "a", "canary": "1h"}
    start("a", template={"command": "! grep -q bad out"}, rollout=block)
    until_statuses(agent, "current")
    put(agent, app__mode="bad")
    until_statuses(agent, "failed")
    (tmp_path / "b").mkdir()
    for name in ("out", "ports"):
        (tmp_path / "b" / name).write_text("one")
    ports = {"contents": "db" + TEMPLATE.partition("}}")[2], "destination": "ports"}
    child = {"command": "cat out ports; echo; exec sleep 120"}
    wiped = start("b", others=[ports], exec=child)
    wiped.said("onedb\n")
    agent.put("/v1/agent/service/register", {"Name": "db", "Port": 7})
    wiped.said("onedb 7\n")
    put(agent, app__mode="two")
    wiped.said("two 7db 7\n")


def test_errors_that_would_end_the_tool_roll_back_instead(agent, start):
    put(agent, app__mode="1")
    template = {
        "contents": '{{ key "app/mode" | parseInt }}',
        "check": "grep -v 13 {{path}}",
    }
    tool = start("a", template=template)
    until_statuses(agent, "current")
    changes = {
        "failed to render": lambda: put(agent, app__mode="x"),
        "output was rejected": lambda: put(agent, app__mode="13"),
        "does not exist": lambda: agent.request("DELETE", "/v1/kv/app/mode"),
    }
    for count, (reason, change) in enumerate(changes.items(), 1):
        change()
        tool.said("rolled back version", count)
        assert reason in until_statuses(agent, "failed")[0]["Reason"]
        tool.wrote("out", "1")
    put(agent, app__mode="2")
    tool.wrote("out", "2")


def test_a_child_is_drained_restarted_and_rolled_back(agent, start):
    port = free_port()
    tool = start(
        "a",
        exec={"command": app(port, "out"), "kill_signal": "SIGTERM"},
        rollout=rollout(port, "a"),
        register={"name": "web", "port": port, "drain": "200ms"},
        log_level="info",
    )
    agent.eventually("/v1/health/service/web?passing", bool)
    until_statuses(agent, "current")
    put(agent, app__mode="crash")
    state, _ = until_statuses(agent, "failed")
    assert state["Reason"] == "the child exited with status 3"
    tool.said("start one", 2)
    assert tool.text().index("draining service") < tool.text().index("stop\n")
    agent.eventually("/v1/health/service/web?passing", bool)
    assert tool.end() == 0
    assert tool.text().count("draining service") == 2
    until("deregistration", lambda: agent.get("/v1/agent/services") == {})
    assert agent.get("/v1/session/list") == []


def test_thousands_of_separately_read_keys_roll_out(agent, start):
    count = scaled(400, 10_000)
    folder = "app/" + "long-name-" * 40 * (count < 10_000)
    keys = [f"{folder}{number}" for number in range(count)]
    for at in range(0, count, 64):
        batch = [
            {"Verb": "set", "Key": key, "Value": "eA=="} for key in keys[at : at + 64]
        ]
        agent.put("/v1/txn", [{"KV": each} for each in batch])
    assert agent.run("kv", "history", "-enable", "app/").returncode == 0
    template = {
        "contents": f'{{{{ key "app/mode" }}}}{{{{ range loop {count} }}}}'
        f'{{{{ key (printf "{folder}%d" .) }}}}{{{{ end }}}}',
        "command": "head -c 3 out >> runs; echo >> runs; ! grep -q bad out",
    }
    tool, rest = start("a", template=template), "x" * count
    until_statuses(agent, "current")
    put(agent, app__mode="two")
    assert agent.run("rollout", "wait", PREFIX, "app/mode").returncode == 0
    put(agent, app__mode="bad")
    assert agent.run("rollout", "wait", PREFIX, "app/mode").returncode == 2
    new = start("b", template=template)
    new.wrote("out", "two" + rest)
    assert "restore app/mode" in agent.run("rollout", "revert", PREFIX).stdout
    until_statuses(agent, "current", "current")
    assert (runs(tool), runs(new)) == (["one", "two", "bad", "two"], ["two"])


HAPROXY = """defaults
mode http
timeout client 5s
frontend web
bind 127.0.0.1:%d
http-request return status 200
bind 127.0.0.1:{{ key "app/mode" }}
"""
NGINX = """daemon off; pid pid; events {}
http {
  access_log off; client_body_temp_path tmp; proxy_temp_path tmp;
  fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  server { listen 127.0.0.1:%d; listen 127.0.0.1:{{ key "app/mode" }}; return 200; }
}
"""


@pytest.mark.parametrize(
    ("name", "reload"),
    [
        ("haproxy", "reload_signal"),
        ("nginx", "command"),
        pytest.param("haproxy", "command", marks=soak_only()),
        pytest.param("nginx", "reload_signal", marks=soak_only()),
        pytest.param("nginx", "reload_command", marks=soak_only()),
    ],
)
def test_a_rejected_reload_fails_the_change(
    agent, start, tmp_path, request, name, reload
):
    if not (program := shutil.which(name) or shutil.which(name, path="/usr/sbin")):
        pytest.skip(f"needs {name}")
    (folder := tmp_path / "a").mkdir()
    port, first, out = free_port(), str(free_port()), folder / "out"
    if name == "nginx":
        argv = [program, "-e", "stderr", "-p", str(folder), "-c", str(out)]
        contents, number, command = NGINX % port, "SIGHUP", [*argv, "-s", "reload"]
    else:
        if reload == "reload_signal":  # Builds from source often have such a name.
            program = str(shutil.copy(program, folder / "haproxy-2.6"))
        argv = [program, "-W", "-db", "-p", "pid", "-f", str(out)]
        contents, number = HAPROXY % port, "SIGUSR2"
        # HAProxy's systemd unit sends the same signal.
        (folder / "systemctl").write_text("#!/bin/sh\nkill -USR2 $(cat pid)\n")
        (folder / "systemctl").chmod(0o755)
        command = "./systemctl reload-or-restart haproxy"
    settings = {"template": {"contents": contents, "destination": str(out)}}
    if reload == "command":
        settings["template"]["command"] = command
        out.write_text(contents.replace('{{ key "app/mode" }}', first))
        proxy = subprocess.Popen(argv, cwd=folder)
        request.addfinalizer(proxy.wait)
        request.addfinalizer(proxy.terminate)
    else:
        how = number if reload == "reload_signal" else command
        settings["exec"] = {"command": argv, reload: how}
    put(agent, app__mode=first)
    block = rollout(port, "a", healthy={"timeout": "15s"})
    request.addfinalizer(start("a", rollout=block, **settings).end)
    until_statuses(agent, "current")
    for value, status in ((free_port(), 0), (agent.ports["http"], 2)):
        put(agent, app__mode=str(value))
        done = agent.run("rollout", "wait", PREFIX)
        assert done.returncode == status, done
    state, _ = until_statuses(agent, "failed")
    assert state["Reason"] == f"{name} has rejected the reload"


def test_the_restarts_after_an_edit_and_a_reload_take_turns(agent, start, tmp_path):
    def starts():
        return (tmp_path / "starts").read_text().splitlines()

    child = {"command": 'echo "$(cat out) $(date +%s)" >> ../starts; exec sleep 120'}
    tools = []
    for name in "ab":
        block = {"lock": PREFIX, "host": name, "healthy": {"stable": "3s"}}
        tools.append(start(name, rollout=block, exec=child))
    until_statuses(agent, "current", "current")
    until("both children", lambda: len(starts()) == 2)
    for tool in tools:
        config = tool.folder / "c.json"
        config.write_text(config.read_text().replace("{{ end }}", "{{ end }}-edited"))
        tool.send(signal.SIGHUP)
    until("both restarts", lambda: len(starts()) == 4)
    first, second = (int(line.removeprefix("one-edited ")) for line in starts()[2:])
    assert second - first >= 2
