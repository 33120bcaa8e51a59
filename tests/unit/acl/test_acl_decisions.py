"""Every question to the authorizer, on generated rules, against a plain model."""

from random import Random

import pytest

from pyconsul.acl.authorizer import Authorizer, MissingPermission
from pyconsul.acl.rules import NAMED_RESOURCES, UNNAMED_RESOURCES, Level, Rule
from pyconsul.types.catalog_keys import Scope

DENY, READ, LIST, WRITE = Level
NAMES = ["", "a", "A", "aa", "ab", "aB", "abc", "b", "ba"]
# The names that end in "~" stand for all that only a prefix rule can match.
PROBES = [*NAMES, *(f"{name}~" for name in NAMES)]
NAMED = (*NAMED_RESOURCES, "intention")
IGNORES_CASE = ("node", "service", "session", "query", "intention")


def merged(levels):
    return DENY if DENY in levels else max(levels)


class Model:
    def __init__(self, rules, default_allow):
        self.default = WRITE if default_allow else DENY
        self.rules = {}
        for rule in rules:
            key = rule.resource, rule.name, rule.prefix
            self.rules[key] = merged([rule.level, self.rules.get(key, rule.level)])
        for (resource, name, prefix), level in list(self.rules.items()):
            if resource == "service":
                self.rules.setdefault(("intention", name, prefix), min(level, READ))

    def matched(self, resource, name, spell=str):
        found = {}
        for (kind, pattern, prefix), level in self.rules.items():
            if kind == resource and not prefix and spell(pattern) == spell(name):
                found.setdefault(99, []).append(level)
            elif kind == resource and prefix and spell(name).startswith(spell(pattern)):
                found.setdefault(len(pattern), []).append(level)
        return merged(found[max(found)]) if found else None

    def exact_case(self, resource, name):
        level = self.matched(resource, name)
        return self.default if level is None else level

    def level(self, resource, name):
        level = self.exact_case(resource, name)
        folded = self.matched(resource, name, str.lower)
        restricts = resource in IGNORES_CASE and folded is not None
        return min(level, folded) if restricts else level

    def levels(self, resource, prefix=""):
        return [self.exact_case(resource, n) for n in PROBES if n.startswith(prefix)]

    def unnamed(self, resource):
        fallback = DENY if resource == "acl" else self.default
        if resource in ("mesh", "peering"):
            fallback = self.unnamed("operator")
        return self.rules.get((resource, "", False), fallback)


def tokens(seed):
    """Yield authorizers with their models. Few resources make the rules overlap."""
    random = Random(seed)
    for _ in range(60):
        resources = random.sample([*NAMED, *UNNAMED_RESOURCES], 2)
        resources += random.choice(
            [["key"], ["service", "intention"], ["service", "node"]]
        )
        rules = []
        for resource in random.choices(resources, k=random.randrange(9)):
            level = random.choice(
                list(Level) if resource == "key" else [DENY, READ, WRITE]
            )
            if resource in UNNAMED_RESOURCES:
                rules.append(Rule(resource, "", level))
            else:
                name = random.choice(["", "", *NAMES])
                rules.append(Rule(resource, name, level, random.random() < 0.6))
        default_allow = random.random() < 0.4
        yield (
            Authorizer(rules, default_allow=default_allow),
            Model(rules, default_allow),
        )


def ask(authorizer, method, *names):
    """Return the answer, and what the question left for logs, headers and advice."""
    authorizer.last_denied, authorizer.read_denied, authorizer.trace = None, False, {}
    allowed = getattr(authorizer, method)(*names)
    left = authorizer.last_denied, authorizer.read_denied, authorizer.trace
    authorizer.trace = None
    assert getattr(authorizer, method)(*names) is allowed
    return allowed, *left


def expected(resource, level, name, granted):
    permission = f"{resource}:{level.name.lower()}"
    if granted >= level:
        return True, None, False, {permission: [name]}
    is_filtered = level is READ and resource in NAMED
    missing = MissingPermission(resource, level, name)
    return False, missing, is_filtered, {f"!{permission}": [name]}


pytestmark = pytest.mark.parametrize("seed", range(2))


def test_each_permission_and_its_report(seed):
    for authorizer, model in tokens(seed):
        assert not authorizer.read_denied
        for resource in {kind for kind, _, _ in model.rules} & set(NAMED):
            for name in PROBES:
                granted = model.level(resource, name)
                assert authorizer.decide(resource, name).level is granted, model.rules
                for level in (
                    (READ, LIST, WRITE) if resource == "key" else (READ, WRITE)
                ):
                    found = ask(authorizer, f"{resource}_{level.name.lower()}", name)
                    assert found == expected(resource, level, name, granted)
        for resource in UNNAMED_RESOURCES:
            for level in (READ, WRITE):
                found = ask(authorizer, f"{resource}_{level.name.lower()}")
                assert found == expected(resource, level, "", model.unnamed(resource))


def test_questions_about_all_names_or_any_name(seed):
    for authorizer, model in tokens(seed):
        writes = {kind: WRITE in model.levels(kind) for kind in NAMED}
        writes |= {kind: model.unnamed(kind) is WRITE for kind in UNNAMED_RESOURCES}
        assert {kind: authorizer.can_write_any(kind) for kind in writes} == writes
        assert authorizer.can_write_anything() == any(writes.values())
        lowest = {kind: min(model.levels(kind)) for kind in NAMED}
        assert authorizer.allows_all == (min(lowest.values()) is WRITE)
        reads_catalog = min(lowest["service"], lowest["node"]) >= READ
        assert authorizer.reads_whole_catalog() == reads_catalog

        assert authorizer.in_scope(Scope()) is authorizer
        assert not authorizer.read_denied
        imported = authorizer.in_scope(Scope(peer="west"))
        may_read = reads_catalog or writes["service"]
        assert imported.service_read("a") == imported.node_read("a") == may_read
        assert authorizer.read_denied != may_read
        assert imported.service_write("a") == authorizer.allows_all


def test_a_prefix_is_writable_if_all_its_keys_are(seed):
    for authorizer, model in tokens(seed):
        for prefix in NAMES:
            allowed, missing, _, _ = ask(authorizer, "key_write_prefix", prefix)
            assert allowed == (min(model.levels("key", prefix)) is WRITE)
            assert (missing is None) == allowed
            assert allowed or missing.name.startswith(prefix)


def test_wildcard_intentions_need_one_service_to_read_and_all_to_write(seed):
    for authorizer, model in tokens(seed):
        levels = model.levels("intention")
        can_read, can_write = max(levels) >= READ, min(levels) is WRITE
        assert ask(authorizer, "intention_read", "*") == (
            can_read,
            None if can_read else ("intention", READ, "*"),
            False,
            {"intention_prefix:read?": [""]},
        )
        assert ask(authorizer, "intention_write", "*") == (
            can_write,
            None if can_write else ("intention", WRITE, "*"),
            False,
            {"!" * (not can_write) + "intention_prefix:write": [""]},
        )
        either = max(model.level("intention", name) for name in "ab") >= READ
        allowed, _, is_filtered, _ = ask(authorizer, "intention_read_either", "a", "b")
        assert (allowed, is_filtered) == (either, not either)
        authorizer.read_denied = True
        authorizer.intention_read_either("a", "b")
        assert authorizer.read_denied


def test_a_scan_skips_exactly_the_keys_of_the_same_rule(seed):
    for authorizer, model in tokens(seed):
        patterns = [name for kind, name, _ in model.rules if kind == "key"]
        for key in PROBES:
            end, rule = (
                authorizer.end_of_key_rule(key),
                authorizer.decide("key", key).rule,
            )
            for skipped in (other for other in PROBES if key < other < end):
                assert authorizer.decide("key", skipped).rule == rule
            if rule and not rule.prefix:
                assert end == key
            else:
                assert end > key
                assert end in (*patterns, f"{rule.name if rule else ''}\U0010ffff")
        assert authorizer.end_of_key_rule("a\udcff") == "a\udcff"
