"""The rules for Envoy allow a request exactly if the first matching intention does."""

import itertools
from random import Random

import pytest

from pyconsul.mesh.intentions import exceptions
from pyconsul.types.intentions import (
    Intention,
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
    IntentionJWTProvider,
    IntentionJWTRequirement,
    IntentionPermission,
    precedence,
    precedence_key,
)

PEERS, PATHS = ("", "west"), ("/", "/a", "/a/b", "/c")
BAD_HEADERS = [{"name": "x\n", "present": True}, {"name": "x", "regex": "("}]
INVALID = [
    IntentionHTTPPermission(path_regex="("),
    *(
        IntentionHTTPPermission(header=[IntentionHTTPHeaderPermission(**header)])
        for header in BAD_HEADERS
    ),
]
VALID = [
    None,
    *(IntentionHTTPPermission(path_prefix=path) for path in PATHS[1:]),
    IntentionHTTPPermission(
        path_prefix="/a", header=[IntentionHTTPHeaderPermission(name="x", invert=True)]
    ),
]


def requirement(random, provider):
    providers = [IntentionJWTProvider(name=provider)]
    return random.choice([None, None, IntentionJWTRequirement(providers=providers)])


def generate(random):
    """Return the intentions of the service ``db``, in precedence order."""
    intentions = []
    for peer, source, destination in itertools.product(PEERS, "ab*", ("db", "*")):
        if random.random() < 0.6:
            continue
        fields = {"action": random.choice(["allow", "deny"])}
        if destination == "db" and random.random() < 0.5:
            permissions = [
                IntentionPermission(
                    action=random.choice(["allow", "deny"]),
                    http=random.choice(INVALID if random.random() < 0.15 else VALID),
                    jwt=requirement(random, "inner"),
                )
                for _ in range(random.randint(1, 3))
            ]
            fields = {"permissions": permissions}
        intentions.append(
            Intention(
                source_peer=peer,
                source_name=source,
                destination_name=destination,
                precedence=precedence(source, destination),
                jwt=requirement(random, "outer") if destination == "db" else None,
                **fields,
            )
        )
    return sorted(intentions, key=precedence_key)


def has(jwt, tokens):
    return jwt is None or jwt.provider_names[0] in tokens


def matches(http, path):
    return http is None or path.startswith(http.path_prefix)


def allowed_by(intention, path, tokens, default_allows, http):
    if intention.action == "deny" or (intention.is_l7 and not http):
        return False
    if not has(intention.jwt, tokens):
        return False
    for permission in intention.permissions or ():
        if permission.http in INVALID:
            if permission.action == "deny":
                return False
        elif matches(permission.http, path):
            if permission.action == "deny":
                # Under a default of deny, a token never turns a denial into access.
                return default_allows and not has(permission.jwt, tokens)
            return has(permission.jwt, tokens)
    return intention.action == "allow" or default_allows


def is_exception(rule, peer, source, path, tokens):
    def holds(token):
        return token is None or has(token.requirement, tokens) == token.is_met

    def covers(requests):
        assert requests.like not in INVALID
        earlier = any(matches(other, path) for other in requests.unless)
        return matches(requests.like, path) and not earlier and holds(requests.token)

    return (
        rule.peer == peer
        and rule.source in (source, "*")
        and source not in rule.but_not
        and holds(rule.token)
        and (not rule.requests or any(map(covers, rule.requests)))
    )


@pytest.mark.parametrize("http", [False, True])
@pytest.mark.parametrize("default_allows", [False, True])
def test_the_rules_decide_as_the_intentions_do(default_allows, http):
    token_sets = [(), ("inner",), ("outer",), ("inner", "outer")]
    for seed in range(200):
        intentions = generate(Random(seed))
        rules = exceptions(intentions, default_allows=default_allows, http=http)
        for peer, source in itertools.product(PEERS, "abc"):
            matching = [
                one
                for one in intentions
                if one.source_peer == peer and one.source_name in (source, "*")
            ]
            own = [one for one in matching if one.source_name == source]
            # As in Consul, only a wildcard that simply allows overrides a denial.
            is_kept = (
                default_allows
                and own
                and own[0].action == "deny"
                and (matching[0].is_l7 or matching[0].action == "deny")
            )
            for path, tokens in itertools.product(PATHS, token_sets):
                wanted = default_allows
                if matching:
                    wanted = allowed_by(matching[0], path, tokens, default_allows, http)
                differs = any(
                    is_exception(r, peer, source, path, tokens) for r in rules
                )
                assert (differs != default_allows) == (wanted and not is_kept), seed
