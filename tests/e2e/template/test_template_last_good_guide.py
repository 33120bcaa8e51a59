"""The manual's examples of ``keep_last_good``, with real agents and HAProxy."""

import json
import signal
from contextlib import ExitStack
from urllib.request import urlopen

import haproxy_guide
import pytest
from haproxy_process import HAPROXY, RunningHaproxy
from running_agent import RunningAgent, free_port
from template_process import run, until, write
from typed_docs import blocks


def register(agent, port):
    service = {"Service": "web", "Port": port}
    body = {"Node": "a", "Address": "127.0.0.1", "Service": service}
    agent.put("/v1/catalog/register", body)


@pytest.mark.grants("key:write")
def test_a_route_and_its_access_rule_are_applied_together(agent, start, tmp_path):
    [*_, (_, example)] = blocks("docs/reference/template-last-good.md")
    template = {
        "contents": "{{ key('app/route', '/') }} {{ key('app/allow', 'all') }}\n",
        "destination": "out",
        "check": "grep -qv /80 {{path}}",
        "command": "cat out >>loaded",
        "keep_last_good": True,
    }
    address = f"127.0.0.1:{free_port()}"
    config = write(tmp_path, template, status_addr=address)
    tool = start(config)
    tool.wrote("loaded", "/ all\n")

    def transact(script):
        assert start("-c", script, program=("sh",)).process.wait(60) == 0

    def both_are_held():
        with urlopen(f"http://{address}/status", timeout=30) as response:
            held = json.load(response)["templates"][0]["held_inputs"]
        return held == ["key app/allow", "key app/route"]

    bad = example.replace("/8 ", "/80 ")
    transact(bad)
    until("the transaction is held", both_are_held)
    status = run(tmp_path, "status", config)
    assert status.returncode == 14
    assert "last good value of key app/allow, key app/route: check" in status.stdout
    transact(example)
    tool.wrote("loaded", "/ all\n/admin 10.0.0.0/8\n")
    assert tool.end() == 0
    transact(bad.replace('"set"', '"delete"', 1))
    agent.put("/v1/kv/app/unrelated", b"raises the index of the store")
    tool = start(config)
    until("the deletion is also held", both_are_held)
    agent.put("/v1/kv/app/allow", b"none")
    tool.wrote("loaded", "/ all\n/admin 10.0.0.0/8\n/ none\n")
    tool.said("all inputs are current again")


@pytest.mark.interop
@pytest.mark.open_agent
@pytest.mark.skipif(not HAPROXY, reason="haproxy is not installed")
def test_backups_and_a_held_key_survive_a_restart_without_dc2(agent, start, tmp_path):
    head = haproxy_guide.section("Example template")[0].rpartition("backend web")[0]
    head = head.replace(":80", f"127.0.0.1:{free_port()}")
    [backend] = haproxy_guide.section("Use another datacenter as a backup")
    [config] = haproxy_guide.section("Keep HAProxy up to date")
    for name, text in {"haproxy.cfg.j2": head + backend, "c.hcl": config}.items():
        text = haproxy_guide.localized(text, tmp_path, "echo >>reloads", HAPROXY)
        (tmp_path / name).write_text(text)
    haproxy, file = RunningHaproxy(str(tmp_path / "admin")), tmp_path / "haproxy.cfg"

    def move(owner, server):
        register(owner, port := free_port())
        until(server, lambda: haproxy.address_of(server) == ("127.0.0.1", port))
        until("the file", lambda: f":{port} " in file.read_text())
        return port

    with ExitStack() as stack:
        join = f"-retry-join-wan=127.0.0.1:{agent.ports['serf_wan']}"
        remote = RunningAgent(tmp_path, "-dev", "-datacenter=dc2", join, node="far")
        stack.callback(remote.stop, signal.SIGKILL)
        tool = start("-config=c.hcl")
        tool.wrote("reloads", "\n")
        start("-f", str(file), program=(HAPROXY,))
        until("HAProxy has started", lambda: haproxy.command("show info"))
        backup = move(remote, "web/web_a_dc2")
    agent.put("/v1/kv/app/timeout", b"soon")
    move(agent, "web/web_a_dc1")
    assert tool.end() == 0
    tool = start("-config=c.hcl")
    move(agent, "web/web_a_dc1")
    tool.said("last good value of key app/timeout, service web (dc2, passing)")
    assert f":{backup} weight 1 check backup" in file.read_text()
    assert "timeout server 30s" in file.read_text()
    assert (tmp_path / "reloads").read_text() == "\n"
