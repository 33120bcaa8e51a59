"""A write rejects a misspelled rule, and stored rules keep their meaning."""

import pytest

from pyconsul.acl import rules
from pyconsul.agent.cluster.first_tokens import first_tokens
from pyconsul.config.model import AgentConfig
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.errors import ConsulError, StartError

TYPO = 'key_prefix "" { policy = "read" } key_prefx "a/" { policy = "deny" }'
CHECKS = [rules.check_enforceable, rules.check_legacy]


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize(
    ("text", "error"),
    [
        (TYPO, 'unknown rule "key_prefx"; did you mean "key_prefix"'),
        ('{"operater": "deny"}', 'unknown rule "operater"; did you mean "operator"'),
        ('acl_prefix "" { policy = "deny" }', 'unknown rule "acl_prefix"'),
        ('zzz = "deny"', 'unknown rule "zzz"; remove it'),
        (
            'service "a" { policy = "write" intention = "deny" }',
            'unknown field "intention"; did you mean "intentions"',
        ),
    ],
)
def test_only_new_rules_are_rejected(check, text, error):
    meaning = rules.parse(text)  # The cache must not let the rules pass.
    with pytest.raises(ConsulError, match=error):
        run_to_end(check(text))
    run_to_end(check(text, is_stored=True))
    assert rules.parse(text) == meaning


@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize(
    "text",
    [
        'identity_prefix "" { policy = "write" intentions = "write" }',
        'Key "a" { Policy = "write" sentinel { code = "main = true" } }',
        'node_prefix "" { policy = "read" intentions = "read" }',
        'key { policy = "read" }',
    ],
)
def test_the_names_that_consul_knows_stay_valid(check, text):
    run_to_end(check(text))


def test_first_tokens_do_not_stop_a_server_that_has_run(tmp_path):
    secret = "5f0c9d1e-2b7a-4c55-9d3e-8a1b6c7d2e4f"
    raw = {"acl": {"first_tokens": [{"name": "a", "secret": secret, "rules": TYPO}]}}
    config = AgentConfig(node_name="n", data_dir=str(tmp_path), raw=raw)
    with pytest.raises(StartError, match=r"first_tokens\[0\].*key_prefx"):
        [*first_tokens(config)]
    (tmp_path / "raft").mkdir()
    assert [token.rules for token in first_tokens(config)] == [TYPO]
