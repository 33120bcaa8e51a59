"""Decisions about names, against a model that is slow and plain."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from scale import scaled

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import Level, Rule, as_legacy, parse
from pyconsul.types.errors import ConsulError

ROUNDS = scaled(800, 4000)


def model(rules: Sequence[Rule], default_allow: bool, name: str) -> Level:
    """Look at every rule, as the documentation says it."""
    exact = [rule.level for rule in rules if not rule.prefix and rule.name == name]
    prefixes = [rule for rule in rules if rule.prefix and name.startswith(rule.name)]
    longest = max((len(rule.name) for rule in prefixes), default=0)
    levels = exact or [rule.level for rule in prefixes if len(rule.name) == longest]
    if not levels:
        return Level.WRITE if default_allow else Level.DENY
    return Level.DENY if Level.DENY in levels else max(levels)


def names(rng: random.Random) -> str:
    return "".join(rng.choice("ab/é") for _ in range(rng.randrange(5)))


@pytest.mark.long
def test_decisions_are_those_of_the_model() -> None:
    rng = random.Random(14)
    for _ in range(ROUNDS):
        rules = [
            Rule("key", names(rng), rng.choice(list(Level)), rng.random() < 0.6)
            for _ in range(rng.randrange(8))
        ]
        default_allow = rng.random() < 0.5
        rights = Authorizer(rules, default_allow=default_allow)
        for _ in range(25):
            name = names(rng)
            expected = model(rules, default_allow, name)
            assert rights.decide("key", name).level is expected, (
                rules,
                default_allow,
                name,
            )
            # Whoever may write all below a name may write whatever is there.
            if rights.key_write_prefix(name):
                below = [name, *(name + names(rng) for _ in range(5))]
                assert {model(rules, default_allow, one) for one in below} == {
                    Level.WRITE
                }


def test_all_below_a_prefix_needs_every_rule_there() -> None:
    text = 'key_prefix "a/" { policy = "write" } key "a/b/c" { policy = "read" }'
    rights = Authorizer(parse(text), default_allow=False)
    assert rights.key_write_prefix("a/x")
    assert not rights.key_write_prefix("a/b")
    assert not rights.key_write_prefix("")


@pytest.mark.parametrize(
    ("service", "intentions", "expected"),
    [
        ("write", "", (True, False)),
        ("read", "", (True, False)),
        ("deny", "", (False, False)),
        ("deny", "write", (True, True)),
        ("write", "deny", (False, False)),
    ],
)
def test_intentions_follow_the_service(
    service: str, intentions: str, expected: tuple[bool, bool]
) -> None:
    more = f'intentions = "{intentions}"' if intentions else ""
    text = f'service "web" {{ policy = "{service}" {more} }}'
    rights = Authorizer(parse(text), default_allow=False)
    found = rights.intention_read("web"), rights.intention_write("web")
    assert found == expected
    assert rights.intention_read("*") == expected[0]
    assert not rights.intention_write("*")


def test_the_default_does_not_open_the_acl_system() -> None:
    rights = Authorizer((), default_allow=True)
    assert rights.allows_all
    assert rights.operator_write()
    assert rights.keyring_write()
    assert not rights.acl_read()
    assert ALLOW_ALL.acl_write()


def test_mesh_is_the_operators_unless_a_rule_says() -> None:
    rights = Authorizer(parse('operator = "write" mesh = "read"'), default_allow=False)
    assert (rights.mesh_read(), rights.mesh_write()) == (True, False)
    assert Authorizer(parse('operator = "write"'), default_allow=False).mesh_write()


def test_rules_are_read_as_hcl_and_json() -> None:
    text = '{"key_prefix": {"a": {"policy": "LIST"}}, "operator": "read", "new": 1}'
    assert parse(text) == (
        Rule("key", "a", Level.LIST, prefix=True),
        Rule("operator", "", Level.READ),
    )
    assert parse('operator = "" unheard "of" { policy = "x" }') == ()
    assert tuple(map(as_legacy, parse('key "a" { policy = "read" }'))) == (
        Rule("key", "a", Level.READ, prefix=True),
    )


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('key "a" {}', "Invalid key policy: "),
        ('service "a" { policy = "list" }', "Invalid service policy: "),
        (
            'service "a" { policy = "read" intentions = "rw" }',
            "Invalid service intentions policy: ",
        ),
        ('acl = "x"', 'Invalid acl policy: "x"'),
        ('key = "read"', "Failed to parse ACL rules: "),
        ('key "a" {', "Failed to parse ACL rules: At 1:"),
        ('key "a" "b" { policy = "read" }', "Invalid key policy: "),
        ('key_prefix "a" = { policy = "read" }', "Failed to parse ACL rules: "),
    ],
)
def test_rules_that_are_refused(text: str, error: str) -> None:
    with pytest.raises(ConsulError) as refused:
        parse(text)
    assert str(refused.value).startswith(error)


def test_a_rule_restricts_every_spelling_but_grants_only_its_own():
    rules = parse(
        'service_prefix "" { policy = "write" } service "pay" { policy = "deny" }'
        'node "web" { policy = "write" }'
        'key_prefix "" { policy = "write" } key "pay" { policy = "deny" }'
    )
    authz = Authorizer(rules, default_allow=False)
    assert not authz.service_read("PAY")
    assert authz.decide("service", "Pay").rule in rules
    assert authz.service_write("PAYROLL")
    assert authz.node_write("web")
    assert not authz.node_write("Web")
    assert authz.key_write("PAY")
