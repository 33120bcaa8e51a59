from __future__ import annotations

from random import Random

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.explanations import format_rule, suggest_rule
from pyconsul.acl.rules import (
    INTENTION,
    NAMED_RESOURCES,
    UNNAMED_RESOURCES,
    Level,
    Rule,
    parse,
)


def test_what_is_said_to_help_does() -> None:
    random = Random(14)
    names = ["", "a", "ab", "abc", "b"]
    helped = replaced = 0
    for _ in range(3000):
        resource = random.choice(
            ["key", "service", INTENTION, "operator", "mesh", "acl"]
        )
        rules: list[Rule] = []
        for _ in range(random.randrange(6)):
            kind = random.choice([resource, "service", "operator"])
            level = random.choice([Level.DENY, Level.READ, Level.WRITE])
            alone = kind in UNNAMED_RESOURCES
            name = "" if alone else random.choice(names)
            rules.append(Rule(kind, name, level, not alone and random.random() < 0.5))
        asked = "" if resource in UNNAMED_RESOURCES else random.choice(names)
        who = Authorizer(rules, default_allow=random.random() < 0.3)
        level = random.choice([Level.READ, Level.WRITE])
        if who.decide(resource, asked).level >= level:
            continue
        text, replaces = suggest_rule(who, resource, asked, level)
        if replaces:
            decided = who.decide(resource, asked).rule
            rules = [rule for rule in rules if rule != decided]
            replaced += 1
        after = Authorizer([*rules, *parse(text)], default_allow=False)
        assert after.decide(resource, asked).level >= level, (rules, text)
        helped += 1
    assert helped > 500
    assert replaced > 50


def test_rules_are_written_as_they_are_read() -> None:
    for kind in NAMED_RESOURCES:
        for prefix in (False, True):
            rule = Rule(kind, 'a"b', Level.READ, prefix)
            assert parse(format_rule(rule)) == (rule,)
    for kind in UNNAMED_RESOURCES:
        assert parse(format_rule(Rule(kind, "", Level.WRITE))) == (
            Rule(kind, "", Level.WRITE),
        )
