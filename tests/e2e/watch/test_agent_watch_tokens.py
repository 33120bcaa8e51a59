"""A configured watch without a token sees what the default or the agent token can."""

import json
import signal

import pytest
from polling import eventually
from secured_agent import MANAGEMENT

NODE = 'node "client" { policy = "write" }\n'
READER = """
key_prefix "app/" { policy = "read" }
event "deploy" { policy = "read" }
node_prefix "" { policy = "read" }
service "consul" { policy = "read" }
"""
NARROW = 'key "app/a" { policy = "read" }'
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
WATCHES = (
    ({"type": "key", "key": "app/b"}, "app/b"),
    ({"type": "keyprefix", "prefix": "app/"}, "app/b"),
    ({"type": "services"}, "consul"),
    ({"type": "nodes"}, "n1"),
    ({"type": "service", "service": "consul"}, "n1"),
    ({"type": "checks"}, "n1"),
    ({"type": "event", "name": "deploy"}, "[]"),
)


@pytest.mark.parametrize(
    "rules",
    [
        pytest.param({"agent": NODE + NARROW, "default": READER}, id="default"),
        pytest.param({"agent": NODE + READER, "default": NARROW}, id="agent"),
        pytest.param({"agent": NODE + READER}, id="no-default"),
        pytest.param({"agent": NODE}, id="anonymous"),
    ],
)
def test_the_first_call_has_all_data(agent, agents, tmp_path, rules):
    if rules == {"agent": NODE}:
        policy = agent.put("/v1/acl/policy", {"Name": "all", "Rules": READER})
        agent.put(f"/v1/acl/token/{ANONYMOUS}", {"Policies": [{"ID": policy["ID"]}]})
    agent.put("/v1/kv/app/a")
    agent.put("/v1/kv/app/b")
    agent.eventually("/v1/health/service/consul", bool)
    tokens = {kind: agent.new_token(text) for kind, text in rules.items()}
    config = {
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "data_dir": str(tmp_path / "client"),
        "retry_join": [f"127.0.0.1:{agent.ports['serf_lan']}"],
        "watches": [
            watch | {"args": ["sh", "-c", f"cat >>{tmp_path / watch['type']}"]}
            for watch, _ in WATCHES
        ],
    }
    (tmp_path / "client.json").write_text(json.dumps(config))
    client = agents(f"-config-file={tmp_path}/client.json", node="client")
    for watch, expected in WATCHES:
        assert (
            expected in eventually((tmp_path / watch["type"]).read_text).split("\n")[0]
        )

    def fire():
        event = agent.put("/v1/event/fire/deploy")["ID"]
        return eventually((tmp_path / "event").read_text, lambda text: event in text)

    fire()
    rotated = {"Token": agent.new_token(READER)}
    client.put(f"/v1/agent/token/default?token={MANAGEMENT}", rotated)
    assert fire().count("deploy") == 2
    client.stop(signal.SIGKILL)
