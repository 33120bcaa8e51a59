"""``leave``, ``reload`` and ``maint`` reach the intended agent, and name it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from pyconsul_client.override_names import maint_rule_name

REMOTE = "192.0.2.1"


@pytest.fixture
def load_env(agent, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    agent.answer("GET /v1/agent/self", {"Config": {"NodeName": "n1"}})
    for path in ("leave", "reload", "maintenance?enable=true"):
        agent.answer(f"PUT /v1/agent/{path}")

    def load(*arguments):
        assert run("secure-init", *arguments)[0] == 0
        text = subprocess.check_output(
            ["sh", "-c", ". dc1/keep/env.sh; env"], text=True
        )
        for name, value in re.findall(r"(?m)^(\w*CONSUL_\w+)=(.*)", text):
            monkeypatch.setenv(name, value)

    return load


def test_only_an_explicit_address_stops_another_host(agent, run, load_env, monkeypatch):
    load_env(REMOTE)
    assert run("leave")[0] == 1
    assert run("leave", f"-config-dir=dc1/server-{REMOTE}")[0] == 1
    assert run("leave", "-config-dir=")[0] == 1
    assert agent.asked == []
    done = (0, "Graceful leave complete\n", "")
    assert run("leave", f"-http-addr=https://{REMOTE}:8501") == done
    monkeypatch.setenv("CONSUL_HTTP_ADDR", "https://192.0.2.2:8501")
    assert run("leave") == done


@pytest.mark.parametrize(
    "words", ["reload", "maint -enable", "maint -disable", "maint"]
)
def test_the_environment_selects_no_other_host(agent, run, load_env, words):
    load_env(REMOTE)
    status, _, error = run(*words.split())
    assert (status, "points to another host" in error, agent.asked) == (1, True, [])


def test_an_address_or_a_node_selects_another_host(agent, run, load_env):
    load_env(REMOTE)
    for words in "reload", "maint -enable":
        assert run(*words.split(), f"-http-addr=https://{REMOTE}:8501")[0] == 0
    agent.answer("GET /v1/catalog/node/n2", {"Node": {"Node": "n2"}})
    agent.answer(f"PUT /v1/override/{maint_rule_name('n2', '')}", {})
    assert run("maint", "-enable", "-node=n2")[::2] == (0, "")


def test_the_environment_still_stops_a_server_on_this_host(run, load_env):
    load_env("127.0.0.2")
    assert run("leave") == (0, "Graceful leave complete\n", "")


def test_removing_a_server_protects_an_older_script(run, load_env):
    run("secure-init", "127.0.0.1")
    script = Path("dc1/keep/env.sh")
    script.write_text(re.sub(".*CLUSTER_ADDR.*\n", "", script.read_text()))
    load_env("-remove=127.0.0.1", REMOTE)
    assert "another host" in run("leave")[2]


@pytest.mark.parametrize(
    ("words", "kind"),
    [
        ("leave", "agent_recovery"),
        ("reload", "agent_recovery"),
        ("maint -enable", "agent"),
    ],
)
def test_the_configuration_overrides_the_environment(agent, run, load_env, words, kind):
    load_env(REMOTE)
    status, _, err = run(*words.split(), "-config-dir=dc1/client")
    assert (status, err) == (0, "Node: n1 at 127.0.0.1:8500\n")
    token = agent.asked[-1][2]["X-Consul-Token"]
    assert f'{kind} = "{token}"' in Path("dc1/client/tokens.hcl").read_text()


def test_a_restart_reports_only_its_own_result(agent, run, load_env):
    load_env(REMOTE)
    assert "env.sh points to another host" in run("restart")[2]
    words = ("restart", "-config-dir=dc1/client")
    assert "Stop and start it" in run(*words)[2]
    agent.answer("PUT /v1/agent/restart", {"ID": "a", "Status": "running"})
    ended = {"Status": "complete", "PreviousVersion": "1", "Version": "2"}
    agent.answer("GET /v1/agent/restart", ended | {"ID": "b"})
    assert run(*words)[:2] == (1, "")
    agent.answer("GET /v1/agent/restart", ended | {"ID": "a"})
    assert run(*words)[:2] == (0, "Agent restarted: 1 -> 2\n")


def test_a_terminal_shows_the_node(agent, run, load_env, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    out = "Configuration reload triggered\n"
    assert run("reload") == (0, out, "Node: n1 at 127.0.0.1:8500\n")
    agent.answer("GET /v1/agent/self", b"Permission denied", 403)
    assert run("reload") == (0, out, "Node: the agent at 127.0.0.1:8500\n")


@pytest.mark.parametrize(
    ("status", "body", "setting"),
    [
        (403, b"Permission denied", "acl.tokens.agent_recovery"),
        (403, b"Access is restricted", "allow_write_http_from"),
        (403, b"Endpoint is blocked by agent configuration", "block_endpoints"),
        (429, b"", "http_max_conns_per_client"),
    ],
)
def test_a_rejection_shows_its_setting(agent, run, load_env, status, body, setting):
    load_env(REMOTE)
    agent.answer("PUT /v1/agent/restart", body, status)
    code, _, error = run("restart", "-config-dir=dc1/client")
    assert (code, setting in error) == (1, True)
    assert ("agent_recovery" in error) == ("agent_recovery" in setting)
