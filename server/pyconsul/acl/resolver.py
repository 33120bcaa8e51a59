"""The interface for resolving an ACL token to an authorizer."""

from __future__ import annotations

import hashlib
import time
from asyncio import Future
from typing import Protocol

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.types.acl import ACLToken
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Cell
from pyconsul_support.meters import UNRECORDED

ANONYMOUS_SECRETS = frozenset(("", "anonymous"))


def is_anonymous(token: str) -> bool:
    """Return whether a request with this secret ID uses the anonymous token."""
    return token in ANONYMOUS_SECRETS


class ResolverMeters:
    """Measures a resolver's token cache. Hits are too frequent and short to time."""

    def __init__(self) -> None:
        self.hits = self.misses = 0
        self.miss_times = UNRECORDED

    def missed(self, began: float) -> None:
        """Record a lookup that started at the ``time.perf_counter`` value ``began``."""
        self.misses += 1
        self.miss_times.add((time.perf_counter() - began) * 1000)


class Resolver(Protocol):
    """Resolves ACL tokens to authorizers."""

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Start any remote lookup that a token needs, and return its future.

        Await the future before calling ``resolve``. ``None`` means that no lookup is
        needed.
        """
        ...

    def resolve(self, token: str) -> Authorizer:
        """Return the authorizer for a token's secret ID.

        An empty string selects the anonymous token. Raises ``AclNotFoundError`` if the
        token is unknown or has expired.
        """
        ...

    def cells(self, token: str) -> tuple[Cell, ...]:
        """Return the change notifications (``Cell`` objects) for an ACL token.

        They notify their subscribers when the token expires or is changed. Like
        ``resolve``, this method must be called after ``prepare``, and it raises the
        same errors.
        """
        ...

    def accessor_id(self, token: str) -> str:
        """Return the accessor ID of a resolved token, or ``""`` if it has none."""
        ...

    def token_record(self, token: str) -> ACLToken | None:
        """Return the stored or cached token with this secret ID, without an RPC."""
        ...


def is_authenticated(resolver: Resolver, token: str) -> bool:
    """Return whether a token is known to be valid, without an RPC.

    The anonymous token qualifies if it may write something, as it does without ACLs.
    """
    # Resolving a stored token could compile large policies without interruption.
    record = None if is_anonymous(token) else resolver.token_record(token)
    if record is not None:
        return not record.expiration_time or record.expiration_time > time.time_ns()
    try:
        authorizer = resolver.resolve(token)
    except ConsulError:
        return False
    return not is_anonymous(token) or authorizer.can_write_anything()


def permissions_digest(resolver: Resolver, token: str) -> str:
    """Return a text that changes with a resolved token's rules, policies or roles.

    Agentless proxies with equal links share a query, so even a new link that leaves the
    rules as they are must end it.
    """
    record = resolver.token_record(token)
    links = (*(record.policies or ()), *(record.roles or ())) if record else ()
    parts = [resolver.resolve(token).digest, *(link.id for link in links)]
    return hashlib.blake2b(repr(parts).encode(), digest_size=12).hexdigest()


class AllowAllResolver:
    """The token resolver that is used while ACLs are disabled.

    It grants every permission to every token.
    """

    def prepare(self, token: str) -> None:
        """Return ``None``, because no lookup is needed."""

    def resolve(self, token: str) -> Authorizer:
        """Return ``ALLOW_ALL``; the token is accepted and ignored."""
        return ALLOW_ALL

    def cells(self, token: str) -> tuple[Cell, ...]:
        """Return no change notifications (``Cell`` objects) for the token.

        With ACLs disabled, permissions never change, so a blocking query has no token
        change to wait for.
        """
        return ()

    def accessor_id(self, token: str) -> str:
        """Return ``""``, because no token is stored."""
        return ""

    def token_record(self, token: str) -> None:
        """Return ``None``, because no token is stored."""
