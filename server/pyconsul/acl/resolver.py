"""The interface for resolving an ACL token to an authorizer."""

from __future__ import annotations

from asyncio import Future
from typing import Protocol

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer


def is_anonymous(token: str) -> bool:
    """Return whether a request's secret selects the anonymous token."""
    return token in ("", "anonymous")


class Resolver(Protocol):
    """Resolves ACL tokens to authorizers."""

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Return a future to await before ``resolve``, or ``None`` if there is no
        need.
        """
        ...

    def resolve(self, token: str) -> Authorizer:
        """Return the authorizer for a secret ID; empty means the anonymous token.

        Raises ``AclNotFoundError`` if the token is unknown or has expired.
        """
        ...

    def is_cacheable(self, token: str) -> bool:
        """Return whether only a write to the state can change the token's
        permissions.
        """
        ...


class AllowAllResolver:
    """The resolver for disabled ACLs, which allows everything for any token."""

    def prepare(self, token: str) -> None:
        """Return ``None``, because no lookup is needed."""

    def resolve(self, token: str) -> Authorizer:
        """Return ``ALLOW_ALL``; the token is accepted and ignored."""
        return ALLOW_ALL

    def is_cacheable(self, token: str) -> bool:
        """Return true, because permissions never change while ACLs are disabled."""
        return True
