"""Sans-IO intention matching, shared by the servers and the proxies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from .names import ServiceName, SpiffeError, parse_spiffe_uri

ALLOW = "allow"
WILDCARD = "*"
NAMESPACE = "default"
BY_ACLS = "Default behavior configured by ACLs"
BY_DEFAULT_POLICY = "Default intention policy"
ALL_DENIED = "All callers are denied, because "
"""The start of the description of a rule that a server adds in place of intentions."""


class Rule(Protocol):
    """The fields of an intention that authorization needs."""

    @property
    def source_ns(self) -> str:
        """The namespace of the source service."""
        ...

    @property
    def source_name(self) -> str:
        """The name of the source service, or ``*`` for any."""
        ...

    @property
    def destination_ns(self) -> str:
        """The namespace of the destination service."""
        ...

    @property
    def destination_name(self) -> str:
        """The name of the destination service, or ``*`` for any."""
        ...

    @property
    def action(self) -> str:
        """The intention's action: ``allow`` or ``deny``."""
        ...

    @property
    def permissions(self) -> Sequence[object] | None:
        """The per-request (L7) permissions, which replace the action if present."""
        ...

    @property
    def precedence(self) -> int:
        """The intention's precedence; more specific intentions have higher values."""
        ...


@dataclass(frozen=True, slots=True)
class DefaultPolicy:
    """The decision for connections that match no intention."""

    allows: bool = True
    has_acls: bool = False
    is_explicit: bool = False
    """Whether the policy comes from ``default_intention_policy``, not from the ACLs."""

    def decision(self) -> tuple[bool, str]:
        """Return whether a connection that matches no intention is allowed, and why."""
        if self.is_explicit:
            return self.allows, BY_DEFAULT_POLICY
        return self.allows or not self.has_acls, BY_ACLS


@dataclass(frozen=True, slots=True)
class Decision[R: Rule]:
    """Whether a connection is allowed, with a human-readable reason."""

    allowed: bool
    reason: str
    intention: R | None = None
    """The intention that matched, or ``None`` if the default policy applied."""


class NotAServiceError(ValueError):
    """A certificate does not identify a service; the message matches Consul's."""


def decide[R: Rule](
    intentions: Iterable[R], source: str, default: DefaultPolicy, peer: str = ""
) -> Decision[R]:
    """Return whether the service ``source`` is allowed to connect, as a ``Decision``.

    ``intentions`` must be in precedence order. If no intention matches, the policy
    ``default`` applies. ``peer`` is the lowercase name of the source's cluster peer.
    """
    for rule in intentions:
        if rule.source_name in (source, WILDCARD) and peer_of(rule) == peer:
            return Decision(allows(rule), _reason(rule), rule)
    return Decision(*default.decision())


def peer_of(rule: Rule) -> str:
    """Return the lowercase name of the source's cluster peer, or ``""`` if local."""
    return getattr(rule, "source_peer", "").lower()  # The field is optional in a rule.


def caller(uri: str) -> ServiceName:
    """Return the service identity in a client's SPIFFE URI.

    Raises ``NotAServiceError`` if the URI does not identify a service.
    """
    domain = uri.removeprefix("spiffe://")
    # A URI with only a trust domain identifies a CA.
    is_ca = domain != uri and domain != "" and "/" not in domain
    try:
        name = None if is_ca else parse_spiffe_uri(uri)
    except SpiffeError:
        raise NotAServiceError("ClientCertURI not a valid Connect identifier") from None
    if not isinstance(name, ServiceName):
        raise NotAServiceError("ClientCertURI not a valid Service identifier")
    return name


def allows(one: Rule) -> bool:
    """Return whether an intention allows whole connections, without L7 conditions."""
    return one.action == ALLOW and not one.permissions and not _requires_jwt(one)


def _requires_jwt(rule: Rule) -> bool:
    return bool(getattr(rule, "jwt", None))  # The field is optional in a rule.


def _reason(rule: Rule) -> str:
    description = getattr(rule, "description", "")  # The field is optional in a rule.
    is_blanket = rule.action == "deny" and rule.source_name == WILDCARD
    if is_blanket and description.startswith(ALL_DENIED):
        return description
    layer, detail = "L4", f"Action: {rule.action.upper()}"
    if rule.permissions:
        layer, detail = "L7", f"Permissions: {len(rule.permissions)}"
    elif rule.action == ALLOW and _requires_jwt(rule):
        layer, detail = "L7", "JWT required"
    source = f"{rule.source_ns or NAMESPACE}/{rule.source_name}"
    if peer := peer_of(rule):
        source = f"peer({peer})/{source}"
    destination = f"{rule.destination_ns or NAMESPACE}/{rule.destination_name}"
    return (
        f"Matched {layer} intention: {source} => {destination}"
        f" (Precedence: {rule.precedence}, {detail})"
    )
