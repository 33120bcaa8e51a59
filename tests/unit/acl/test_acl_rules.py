"""Texts of rules as Consul 1.7 and 1.8 take them."""

from __future__ import annotations

import pytest

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.legacy_rules import translate
from pyconsul.acl.rules import Level, Rule, parse
from pyconsul.types.errors import ConsulError


def test_words_come_in_any_case() -> None:
    text = 'node_prefix "" { policy = "read" } NODE "a" { Policy = "Deny" }'
    rights = Authorizer(parse(text), default_allow=False)
    assert rights.node_read("b")
    assert not rights.node_read("a")
    assert parse('operator = "write" Operator = "read"') == parse('operator = "read"')


def test_a_rule_without_a_name_spoils_no_policy() -> None:
    text = 'key { policy = "read" } key "a" { policy = "write" } operator = "read"'
    assert parse(text) == (
        Rule("key", "policy", Level.READ),
        Rule("key", "a", Level.WRITE),
        Rule("operator", "", Level.READ),
    )


def test_intentions_about_any_service_go_by_the_widest_rule() -> None:
    text = 'service_prefix "" { policy = "write" intentions = "deny" }'
    assert not Authorizer(parse(text), default_allow=True).intention_read("*")
    assert Authorizer(
        parse('service "a" { policy = "deny" }'), default_allow=True
    ).intention_read("*")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('operator { policy = "read" }', 'operator: expected operator = "LEVEL"'),
        ('key "a" { policy = ["read"] }', 'key "a": policy must be a string'),
        ('key = "read"', 'key: expected key "NAME"'),
        ('key_prefix "a" { policy = "x" }', "Invalid key_prefix policy"),
        ('service { policy = "read" intentions = "read" }', "Invalid service policy"),
    ],
)
def test_what_is_no_rule(text: str, error: str) -> None:
    with pytest.raises(ConsulError) as caught:
        parse(text)
    assert error in str(caught.value)


def test_rules_that_are_new_already_stay() -> None:
    text = 'key_prefix "a" {\n  policy = "read"\n}'
    assert translate(text) == text
