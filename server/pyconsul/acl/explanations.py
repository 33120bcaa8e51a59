"""Why a token may do something or not: which of its parts decided, what would help."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Final

from pyconsul.acl.authorizer import Authorizer, Decision
from pyconsul.acl.rules import INTENTION, SINGLE, Level, Rule
from pyconsul.acl.token_rules import TokenRules
from pyconsul.types.acl import ACLRole, ACLToken

OWN_RULES: Final = "rules of its own"


def parts(token: ACLToken, roles: Iterable[ACLRole]) -> Iterator[tuple[str, ACLToken]]:
    """Yield what gives a token rights: a name, and a token with that alone."""
    if token.type:
        yield OWN_RULES, ACLToken(type=token.type, rules=token.rules)
    holders = [("", token), *((f' of role "{role.name}"', role) for role in roles)]
    for of_role, holder in holders:
        for policy in holder.policies or ():
            yield f'policy "{policy.name}"{of_role}', ACLToken(policies=[policy])
        for service in holder.service_identities or ():
            name = f'service identity "{service.service_name}"{of_role}'
            yield name, ACLToken(service_identities=[service])
        for node in holder.node_identities or ():
            name = f'node identity "{node.node_name}"{of_role}'
            yield name, ACLToken(node_identities=[node])


def deciders(
    decision: Decision, held: Iterable[tuple[str, TokenRules]], resource: str, name: str
) -> list[str]:
    """Return the names of the parts that have the rule which decided."""
    found: list[str] = []
    for what, holder in held:
        own = holder.rights(opens=False).decide(resource, name)
        if own == decision and (own.rule or own.level is Level.WRITE):
            found.append(what)
    return found


def written(rule: Rule) -> str:
    """Return a rule as policies have it."""
    level = rule.level.name.lower()
    if rule.resource in SINGLE:
        return f'{rule.resource} = "{level}"'
    kind, field = rule.resource, "policy"
    if kind == INTENTION:
        kind, field = "service", "intentions"
    prefix = "_prefix" if rule.prefix else ""
    name = json.dumps(rule.name, ensure_ascii=False)
    return f'{kind}{prefix} {name} {{ {field} = "{level}" }}'


def remedy(who: Authorizer, resource: str, name: str, level: Level) -> tuple[str, bool]:
    """Return the rule that would allow it, and whether it has to replace the old one.

    An exact rule goes before all prefixes, and a higher level before a lower one,
    so that another policy can have it; but ``DENY`` stands until it is gone.
    """
    text = written(Rule(resource, name, level))
    if resource == INTENTION:
        # A rule about a service has to say its level, too.
        policy = who.decide("service", name).level.name.lower()
        text = text.replace("{ ", f'{{ policy = "{policy}", ')
    rule = who.decide(resource, name).rule
    stands = rule is not None and rule.level is Level.DENY and not rule.prefix
    return text, stands and rule is not None and rule.resource == resource
