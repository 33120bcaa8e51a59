"""A small web application and helpers for the tests of rollouts and registration."""

from __future__ import annotations

import base64
import json
import shutil
import sys

import pytest
from template_process import until
from ui_browser import demo_module

APP = """
import os, signal, socket, sys
parent = os.getppid()
signal.alarm(120)  # The tool can be killed before the line above runs.
mode = open(sys.argv[2]).read().split()[0] if sys.argv[2:] else os.environ["MODE"]
print("start", mode, os.environ.get("db/port", ""), flush=True)
if mode == "crash":
    sys.exit(3)
def stop(*_):
    print("stop", flush=True)
    sys.exit(0)
signal.signal(signal.SIGINT, stop)
signal.signal(signal.SIGTERM, stop)
with socket.create_server(("127.0.0.1", int(sys.argv[1]))) as server:
    server.settimeout(0.1)
    while os.getppid() == parent:
        try:
            with server.accept()[0] as client:
                client.recv(4096)
                status = 500 if mode.startswith("sick") else 200
                client.sendall(b"HTTP/1.0 %d X\\r\\n\\r\\n" % status)
        except OSError:
            pass
"""
PREFIX = "rollouts/web"

needs_haproxy = pytest.mark.skipif(
    shutil.which("haproxy", path="/usr/sbin:/usr/local/sbin:/usr/bin") is None,
    reason="haproxy is not installed",
)


def play_demo(environments):
    """Run ``make demo-rollout`` against an agent, and check what it must show."""
    with demo_module("run").Scene() as scene:
        demo = demo_module("rollout").Demo(scene, environments)
        demo.play()
        assert (demo.failures, list(demo.responses)) == ([], ["bonjour"])
        hosts = demo.status()["Hosts"]
        assert [host["Status"] for host in hosts] == ["failed", *["held"] * 4]
        logs = [scene.log_of(host["Host"]) for host in hosts]
        assert "invalid literal" in logs[0]
        assert not any("invalid literal" in log for log in logs[1:])
        assert not any("cannot" in log for log in logs), logs


def app(port, *file):
    """Return the command of the application, which takes MODE or a file's content."""
    return [sys.executable, "-IS", "-c", APP, str(port), *file]


def rollout(port, name, **keys):
    healthy = {"http": f"http://127.0.0.1:{port}/", "stable": "0s", "timeout": "60s"}
    healthy |= keys.pop("healthy", {})
    return {"lock": PREFIX, "host": name, "healthy": healthy, **keys}


def records(pairs):
    """Return the state and the hosts' records, by name, from the rollout's keys."""
    values = {
        pair["Key"]: json.loads(base64.b64decode(pair["Value"]))
        for pair in pairs or ()
        if "/.crashed/" not in pair["Key"]
    }
    values.pop(f"{PREFIX}/.ledger", None)
    values.pop(f"{PREFIX}/.last-release", None)
    state = values.pop(f"{PREFIX}/.lock", {})
    return state, {record["Host"]: record for record in values.values()}


def until_statuses(agent, *expected):
    """Wait until the hosts have these statuses and hold no more slots than they use."""

    def has_them(pairs):
        state, hosts = records(pairs)
        reported = {(each["Status"], each.get("Health")) for each in hosts.values()}
        if ("current", "unknown") in reported:  # The host has only just started.
            return False
        busy = sum(status in ("applying", "canary") for status in expected)
        statuses = sorted(record["Status"] for record in hosts.values())
        return statuses == sorted(expected) and len(state.get("Holders", ())) == busy

    path = f"/v1/kv/{PREFIX}/?recurse"
    until("a host", lambda: agent.request("GET", path)[0] == 200)
    return records(agent.eventually(path, has_them))


def modes(tool):
    return [line.split()[1] for line in tool.text().splitlines() if line != "stop"]
