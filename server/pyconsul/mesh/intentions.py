"""Authorization of mesh connections by intentions.

Callers get the intentions from ``Intention.Match`` by destination and keep them current
with a blocking query. There are two ways to enforce them:

- A proxy that authorizes each connection verifies the client's certificate chain and
  then calls ``authorize`` with the certificate's URI.
- A proxy that receives all rules up front (Envoy, over xDS) is configured from
  ``exceptions``, the sources whose action differs from the default.

The first intention that matches the source decides, so precedence order matters. An
intention with L7 permissions does not allow a connection as a whole, because only a
proxy that sees the requests can evaluate it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from pyconsul.lib.regex_check import pattern_problem
from pyconsul.types.intentions import (
    WILDCARD,
    Intention,
    IntentionHTTPPermission,
    IntentionJWTRequirement,
    IntentionPermission,
)
from pyconsul_client.mesh import intentions as deciding
from pyconsul_client.mesh.intentions import (
    ALLOW,
    DefaultPolicy,
    allows,
    caller,
    decide,
    peer_of,
)

_NOT_IN_NAMES = frozenset("\0\r\n")
Decision = deciding.Decision[Intention]


def authorize(
    intentions: Iterable[Intention],
    uri: str,
    default: DefaultPolicy,
    peers: Mapping[str, str] | None = None,
) -> Decision:
    """Decide whether intentions allow a connection from the service in a certificate
    URI.

    ``peers`` maps the trust domain of each cluster peer to its name, and the local one
    to ``""``. Without it, every caller is local. Raises ``NotAServiceError`` if the URI
    does not identify a service.
    """
    name = caller(uri)
    peer = peers.get(name.trust_domain.lower()) if peers else ""
    decision = decide(intentions, name.service, default, peer or "")
    if peer is None and decision.allowed:
        # No intention allows an unknown trust domain. It is not simply denied, because
        # clients use a made-up one to learn the default policy.
        return deciding.Decision(*default.decision())
    return decision


# -- rule sets for Envoy


class TokenCondition(msgspec.Struct, frozen=True):
    """Selects the requests that have, or that lack, a required JWT."""

    requirement: IntentionJWTRequirement
    is_met: bool = True


def _token(
    requirement: IntentionJWTRequirement | None, *, is_met: bool
) -> TokenCondition | None:
    is_set = requirement is not None and requirement.providers
    return TokenCondition(requirement, is_met) if requirement and is_set else None


class Requests(msgspec.Struct, frozen=True):
    """A set of HTTP requests, described by the L7 permissions of an intention.

    A request is in the set if it matches the permission ``like`` and matches no
    permission in ``unless``.
    """

    like: IntentionHTTPPermission
    unless: tuple[IntentionHTTPPermission, ...] = ()
    """The L7 permissions that take precedence over ``like``, lowest precedence
    first.
    """
    token: TokenCondition | None = None


class RuleException(msgspec.Struct, frozen=True):
    """A source service that an intention treats differently from the default.

    For example, if the default is to deny, it is a source that an intention allows.
    """

    source: str
    """A service name, or ``*`` for all services."""
    but_not: tuple[str, ...] = ()
    """Services excluded from ``*`` because higher-precedence intentions cover them."""
    requests: tuple[Requests, ...] = ()
    """The requests that the exception applies to; empty means the whole connection."""
    peer: str = ""
    """The cluster peer of all the named services."""
    token: TokenCondition | None = None


def exceptions(
    intentions: Iterable[Intention], *, default_allows: bool, http: bool
) -> list[RuleException]:
    """Return the source services that intentions treat differently from the default.

    If ``default_allows`` is true, these sources must be denied. Otherwise they must be
    allowed. The list is in precedence order. ``http`` says whether the proxy sees HTTP
    requests. If it does not, an L7 permission or a JWT requirement counts as a denial.
    """
    result: list[RuleException] = []
    by_peer: dict[str, dict[str, Intention]] = {}
    for intention in intentions:
        peer = peer_of(intention)
        above = by_peer.setdefault(peer, {})
        if intention.source_name in above:
            continue
        if _is_overruled(intention, above.get(WILDCARD), default_allows=default_allows):
            continue
        but_not = tuple(reversed(above)) if intention.source_name == WILDCARD else ()
        above[intention.source_name] = intention
        whole = RuleException(intention.source_name, but_not, peer=peer)
        if http and intention.is_l7:
            result += _l7_exceptions(intention, whole, default_allows=default_allows)
        elif allows(intention) != default_allows:
            result.append(whole)
    return result


def _l7_exceptions(
    intention: Intention, whole: RuleException, *, default_allows: bool
) -> Iterator[RuleException]:
    """Yield the parts of a source's ``whole`` traffic that differ from the default."""
    token = _token(intention.jwt, is_met=not default_allows)
    if token and (default_allows or not intention.permissions):
        yield replace(whole, token=token)
    if requests := _requests(
        intention.permissions or (), default_allows=default_allows
    ):
        yield replace(whole, requests=requests, token=None if default_allows else token)


def _is_overruled(
    rule: Intention, wildcard: Intention | None, *, default_allows: bool
) -> bool:
    """Return whether a higher-precedence wildcard intention overrides ``rule``.

    Return ``False`` if ``wildcard`` is ``None``. Also return ``False`` if all of these
    conditions hold, because Consul's proxies then deny the source of ``rule``:

    - Connections are allowed by default.
    - The intention ``rule`` denies its source.
    - The wildcard denies or has L7 permissions.

    Return ``True`` in all other cases.
    """
    if wildcard is None:
        return False
    is_denial = not rule.is_l7 and not allows(rule)
    return not (default_allows and is_denial) or allows(wildcard)


def _is_valid(http: IntentionHTTPPermission) -> bool:
    """Return whether Envoy accepts the regexes and header names of an L7 permission.

    A single invalid permission makes Envoy reject all RBAC rules.
    """
    headers = http.header or ()
    patterns = [http.path_regex, *(header.regex for header in headers)]
    return not any(map(pattern_problem, patterns)) and not any(
        set(header.name) & _NOT_IN_NAMES for header in headers
    )


def _requests(
    permissions: Sequence[IntentionPermission], *, default_allows: bool
) -> tuple[Requests, ...]:
    requests: list[Requests] = []
    earlier: list[IntentionHTTPPermission] = []
    for permission in permissions:
        like, jwt = permission.http or IntentionHTTPPermission(), permission.jwt
        if not _is_valid(like):  # fail closed
            if permission.action == ALLOW:
                continue
            like, jwt = IntentionHTTPPermission(), None
        unless = tuple(reversed(earlier))
        if (permission.action == ALLOW) != default_allows:
            requests.append(Requests(like, unless, _token(jwt, is_met=True)))
        elif default_allows and (lacking := _token(jwt, is_met=False)):
            requests.append(Requests(like, unless, lacking))
        earlier.append(like)
    return tuple(requests)
