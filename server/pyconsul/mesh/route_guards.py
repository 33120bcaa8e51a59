"""Which JWT requirements apply where the rules of an API gateway overlap.

A request must satisfy the rule that serves it, and each inherited rule that it matches
and for which ``inherits`` is true.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from pyconsul.entry_kinds.http_route import (
    HTTPMatch,
    HTTPPathMatch,
    HTTPRoute,
    HTTPRouteRule,
)
from pyconsul.types.wire_fields import Plain, is_zero

ANY_REQUEST = HTTPMatch(path=HTTPPathMatch(match="prefix", value="/"))
_LITERAL_START = re.compile(r"(?:[\w/-](?![*?{]))*")
_PARAMETER = ";[^/]*"
_HIDDEN_DOT_SEGMENT = r".*/(?:\.\.;|\.?;[^/]*/).*"


def precedence(match: HTTPMatch) -> tuple[int, bool, bool, int, int]:
    """Return a match's rank. The highest one among a host's rules serves a request."""
    how, value = match.path.match, match.path.value
    length = len(value.rstrip("/") if how == "prefix" else value)
    return (
        length,
        how == "exact",
        bool(match.method),
        len(match.headers or ()),
        len(match.query or ()),
    )


def inherits(own: HTTPMatch, inherited: HTTPMatch, *, is_public: bool) -> bool:
    """Return whether a named host's rule is subject to a JWT rule for all hosts.

    Only a public rule can be an exception, which lets a host publish a path.
    """
    is_exception = is_public and precedence(own) >= precedence(inherited)
    return not is_exception and _may_overlap(own, inherited)


def with_parameters(path: HTTPPathMatch) -> str:
    """Return a pattern for the paths that might match once their parameters are cut.

    Servlet containers read ``/admin;a/x`` and ``/b/..;/admin/x`` as ``/admin/x``.
    """
    segments = [f"/{re.escape(part)}" for part in _stem(path).split("/")[1:-1]]
    end = "/?" if path.match == "exact" else "(?:/.*)?"
    patterns = [_HIDDEN_DOT_SEGMENT]
    for at in range(1, len(segments) + 1):
        rest = (f"{segment}(?:{_PARAMETER})?" for segment in segments[at:])
        patterns.append("".join([*segments[:at], _PARAMETER, *rest, end]))
    return "|".join(patterns)


def _may_overlap(one: HTTPMatch, other: HTTPMatch) -> bool:
    """Return false only if no request can satisfy both matches."""
    if one.method and other.method and one.method.upper() != other.method.upper():
        return False
    first, second = _stem(one.path), _stem(other.path)
    return first.startswith(second) or second.startswith(first)


def _stem(path: HTTPPathMatch) -> str:
    """Return the text with which each matching path starts, once a slash is added."""
    if path.match != "regex":
        return path.value.rstrip("/") + "/"
    literal = _LITERAL_START.match(path.value.removeprefix("^"))
    return (literal[0] if literal and "|" not in path.value else "") or "/"


class _Rule(NamedTuple):
    route: str
    hosts: frozenset[str]
    match: HTTPMatch
    policies: list[Plain | None]


def services(rule: HTTPRouteRule) -> set[str]:
    """Return the lower-case names of a rule's services."""
    return {service.name.lower() for service in rule.services or ()}


def outranked(routes: Mapping[str, HTTPRoute]) -> Iterator[tuple[str, str]]:
    """Yield a route's name and a description for each JWT rule that can be bypassed."""
    by_backend = defaultdict[tuple[str, str], list[_Rule]](list)
    for name, route in sorted(routes.items()):
        hosts = frozenset(map(str.lower, route.hostnames or ()))
        for gateway in {parent.name.lower() for parent in route.parents or ()}:
            for rule in route.rules or ():
                for service in services(rule):
                    by_backend[gateway, service] += (
                        _Rule(name, hosts, match, _policies(rule))
                        for match in rule.matches or [ANY_REQUEST]
                    )
    for rules in by_backend.values():
        rules.sort(key=lambda r: (precedence(r.match), bool(r.hosts)), reverse=True)
        for at, loser in enumerate(rules):
            for winner in rules[:at] if loser.policies else ():
                if _bypasses(winner, loser):
                    text = f"the JWT rule {_label(loser)} where {_label(winner)}"
                    yield loser.route, f"{text} takes precedence"


def _policies(rule: HTTPRouteRule) -> list[Plain | None]:
    return [level for level in rule.jwt_levels() if not is_zero(level)]


def _label(rule: _Rule) -> str:
    return f'"{rule.match.path.value or "/"}" of route {rule.route}'


def _bypasses(winner: _Rule, loser: _Rule) -> bool:
    if winner.policies == loser.policies or not _may_overlap(winner.match, loser.match):
        return False
    if loser.hosts and not loser.hosts & winner.hosts:
        return False
    if winner.hosts and not loser.hosts and winner.policies:
        return False  # Both requirements apply.
    if winner.match == loser.match:
        return True
    # One exact path, or a part of the protected prefix, is a deliberate exception.
    path, protected = winner.match.path, loser.match.path
    is_inside = protected.match != "regex" and _stem(path).startswith(_stem(protected))
    return not (is_inside or path.match == "exact")
