"""New rules must give each attribute one value, and stored rules keep their meaning."""

import json

import pytest

from pyconsul.acl import rules
from pyconsul.agent.cluster.first_tokens import first_tokens
from pyconsul.cli.main import main
from pyconsul.config.model import AgentConfig
from pyconsul.lib.timeslice import run_to_end
from pyconsul.testing import run_agent
from pyconsul.types.errors import ConsulError, StartError
from pyconsul_client.errors import ApiError

ROOT = "5f0c9d1e-2b7a-4c55-9d3e-8a1b6c7d2e4f"
JOINED = 'operator = "deny"\nkey "a" { policy = "read" }\noperator = "write"'


@pytest.mark.parametrize("check", [rules.check_enforceable, rules.check_legacy])
@pytest.mark.parametrize(
    "text",
    [
        JOINED,
        'acl = "deny" ACL = "write"',
        'acl = "deny" acl = ""',
        'key_prefix "a" { policy = "deny" policy = "write" }',
        'service "a" { policy = "read" intentions = "deny" Intentions = "write" }',
        '{"operator": "deny", "operator": "write"}',
        '{"key": {"a": {"policy": "deny", "policy": "write"}}}',
    ],
)
def test_only_new_rules_are_rejected(check, text):
    meaning = rules.parse(text)  # The cache must not let the rules pass.
    with pytest.raises(ConsulError, match=r"At \d+:\d+: \w+ is already set"):
        run_to_end(check(text))
    run_to_end(check(text, is_stored=True))
    assert rules.parse(text) == meaning
    assert run_to_end(rules.has_conflict(text))


@pytest.mark.parametrize(
    "text",
    [
        'operator = "read" operator = "Read"',
        'key "a" { policy = "deny" } key "a" { policy = "write" }',
        'key { a { policy = "deny" } a { policy = "write" } }',
        '{"service": {"mesh": {"policy": "read"}, "mesh": {"policy": "write"}}}',
        'identity = "a" identity = "b"',
    ],
)
def test_repeated_blocks_and_equal_values_stay_valid(text):
    run_to_end(rules.check_enforceable(text))
    assert not run_to_end(rules.has_conflict(text))


def test_first_tokens_do_not_stop_a_server_that_has_run(tmp_path):
    raw = {"acl": {"first_tokens": [{"name": "a", "secret": ROOT, "rules": JOINED}]}}
    config = AgentConfig(node_name="n", data_dir=str(tmp_path), raw=raw)
    with pytest.raises(StartError, match=r"first_tokens\[0\].*At 3:1: operator"):
        [*first_tokens(config)]
    (tmp_path / "raft").mkdir()
    assert [token.rules for token in first_tokens(config)] == [JOINED]


def test_a_stored_policy_restores_updates_and_is_named(monkeypatch, capsys):
    with run_agent(token=ROOT) as agent:

        def put(path, **body):
            return agent.request("PUT", f"/v1/acl/{path}", body)

        def findings():
            address = f"-http-addr=127.0.0.1:{agent.ports['http']}"
            main(["doctor", address, f"-token={ROOT}", "-format=json"])
            return json.loads(capsys.readouterr().out)["Checks"]["tokens"]["Findings"]

        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(rules, "_ATTRIBUTES", ())
            path = "policy/" + put("policy", Name="old", Rules=JOINED)["ID"]
        agent.restore_snapshot(agent.save_snapshot())
        assert put(path, Name="joined", Rules=JOINED)["Rules"] == JOINED
        (finding,) = findings()
        assert finding["Message"].endswith(": joined.")
        with pytest.raises(ApiError, match="operator is already set"):
            put(path, Name="joined", Rules=JOINED + "\n")
        put(path, Name="joined", Rules='operator = "deny"')
        assert findings() == []
