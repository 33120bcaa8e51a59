"""Who may connect to a service, decided by its intentions.

For whoever guards a service. ``Intention.Match`` by destination gives the
intentions; keep them fresh by its blocking query.

- A proxy that judges each connection calls ``authorize`` with the URI of the
  client's certificate, whose chain it has checked itself.
- One that gets all rules at once (Envoy, by xDS) is made of ``exceptions``: the
  sources that are not treated as the default says.

The first intention whose source fits decides alone, so their order matters
(``types.intentions.place``). Permissions for single requests allow no
connection as such: only who sees the requests can judge by them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pyconsul.lib.regex_check import pattern_problem
from pyconsul.types.intentions import (
    WILDCARD,
    Intention,
    IntentionHTTPPermission,
    IntentionPermission,
)
from pyconsul_client.mesh import intentions as deciding
from pyconsul_client.mesh.intentions import (
    ALLOW,
    Default,
    NotAServiceError,
    allows,
    caller,
    decide,
)

__all__ = [
    "Decision",
    "Default",
    "Exceptional",
    "NotAServiceError",
    "Requests",
    "authorize",
    "caller",
    "decide",
    "exceptions",
]

_NOT_IN_NAMES = frozenset("\0\r\n")
Decision = deciding.Decision[Intention]


def authorize(intentions: Iterable[Intention], uri: str, default: Default) -> Decision:
    """Decide about the owner of a certificate; raises ``NotAServiceError``.

    Trust domain and datacenter are not looked at: the chain has vouched for them.
    """
    return decide(intentions, caller(uri).service, default)


# -- all rules at once


@dataclass(frozen=True, slots=True)
class Requests:
    """Requests like ``like``, but none that an earlier permission was about."""

    like: IntentionHTTPPermission
    unless: tuple[IntentionHTTPPermission, ...] = ()
    """The earlier ones, the nearest first."""


@dataclass(frozen=True, slots=True)
class Exceptional:
    """A source that is denied where the default allows, or the other way round."""

    source: str
    """A service's name, or ``*`` for every service ..."""
    but_not: tuple[str, ...] = ()
    """... except for these, which intentions before it decide about."""
    requests: tuple[Requests, ...] = ()
    """Only these requests are meant; empty: the whole connection."""


def exceptions(
    intentions: Iterable[Intention], *, default_allows: bool, http: bool
) -> list[Exceptional]:
    """Return who is not treated as the default says, the most precise first.

    With a default that allows, all of them are to be denied, else to be allowed.
    ``http``: the guard sees requests; otherwise permissions mean a denial.
    """
    found: list[Exceptional] = []
    above: dict[str, Intention] = {}
    for one in intentions:
        if one.source_name in above:
            continue
        if _is_overruled(one, above.get(WILDCARD), default_allows=default_allows):
            continue
        but_not = tuple(reversed(above)) if one.source_name == WILDCARD else ()
        above[one.source_name] = one
        if http and one.permissions:
            requests = _requests(one.permissions, default_allows=default_allows)
            if requests:
                found.append(Exceptional(one.source_name, but_not, requests))
        elif allows(one) != default_allows:
            found.append(Exceptional(one.source_name, but_not))
    return found


def _is_overruled(
    one: Intention, everyone: Intention | None, *, default_allows: bool
) -> bool:
    """Tell whether an intention for every source stands before and decides.

    One that allows the rest overrules all. A denial below another denial, or below
    permissions, stays: Consul's proxies deny these sources, too.
    """
    if everyone is None:
        return False
    is_denial = not one.permissions and not allows(one)
    return not (default_allows and is_denial) or allows(everyone)


def _is_plain(http: IntentionHTTPPermission) -> bool:
    """Tell whether a proxy understands a permission: else it takes no rules at all."""
    headers = http.header or ()
    patterns = [http.path_regex, *(header.regex for header in headers)]
    return not any(map(pattern_problem, patterns)) and not any(
        set(header.name) & _NOT_IN_NAMES for header in headers
    )


def _requests(
    permissions: Sequence[IntentionPermission], *, default_allows: bool
) -> tuple[Requests, ...]:
    found: list[Requests] = []
    earlier: list[IntentionHTTPPermission] = []
    for one in permissions:
        like = one.http or IntentionHTTPPermission()
        if not _is_plain(like):  # who is in doubt does not get in
            if one.action == ALLOW:
                continue
            like = IntentionHTTPPermission()
        if (one.action == ALLOW) != default_allows:
            found.append(Requests(like, tuple(reversed(earlier))))
        earlier.append(like)
    return tuple(found)
