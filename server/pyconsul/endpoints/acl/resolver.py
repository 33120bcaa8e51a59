"""Resolve ACL tokens from a server's own state store."""

from __future__ import annotations

import time
from asyncio import Future
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, TypeVar

from msgspec import Struct

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.token_rules import TokenRules
from pyconsul.state.memdb.schema import Schema
from pyconsul.state.memdb.watch import Cell
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import POLICIES, ROLES, TOKENS
from pyconsul.types.acl import ACLPolicy, ACLRole, ACLToken
from pyconsul.types.errors import AclNotFoundError
from pyconsul.types.gomsgpack import Plain, from_plain

T = TypeVar("T", bound=Struct)

ANONYMOUS: Final = "anonymous"
"""The secret ID of the anonymous token, used by requests without a token."""
ANONYMOUS_ID: Final = "00000000-0000-0000-0000-000000000002"
_CACHE_MAX: Final = 10_000
"""Maximum number of cached tokens. A full cache is cleared."""


def acl_cells(state: StateStore) -> tuple[Cell, ...]:
    """Return the watch cells that fire when any token's permissions may change."""
    kinds = (TOKENS, POLICIES, ROLES)
    return tuple(c for kind in kinds for c in state.table(kind).as_read(None).cells)


def accessor_of(state: StateStore, secret: str) -> str:
    """Return a token's accessor ID for logging, or ``""`` for an unknown secret."""
    found = state.table(TOKENS).where("SecretID", secret or ANONYMOUS)
    return str(found[0]["AccessorID"]) if found else ""


@dataclass(slots=True)
class _CacheEntry:
    """A token's authorizer, cached until any token, policy or role changes."""

    authorizer: Authorizer
    expires_at: float
    """The token's expiration as a Unix time in seconds."""


def token_rules_of(state: StateStore, token: ACLToken, datacenter: str) -> TokenRules:
    """Collect a token's policies, roles and identities from the state store."""

    def find(kind: Schema[Plain], key: str, record: type[T]) -> T | None:
        found = state.table(kind).find(key)
        return None if found is None else from_plain(found, record)

    return TokenRules(
        token,
        lambda policy: find(POLICIES, policy, ACLPolicy),
        lambda role: find(ROLES, role, ACLRole),
        datacenter,
    )


class TokenResolver:
    """Resolves ACL tokens from a server's own state store.

    Secrets are found by hash lookup and are never compared one by one, so response
    times reveal nothing about them. Tokens with equal permissions share one
    ``Authorizer``, and with it the caches that are keyed by authorizer.
    """

    def __init__(
        self,
        state: StateStore,
        datacenter: str,
        *,
        default_allow: bool,
        now: Callable[[], float] = time.time,
    ) -> None:
        """``default_allow`` is true if the default ACL policy is ``allow``."""
        self.local_tokens: Mapping[str, Authorizer] = {}
        """Authorizers of tokens that are configured only on this server.

        If the same secret is also a stored token, as the bootstrap token often is, the
        stored token's permissions apply.
        """
        self.lookup_remote: Callable[[str], Future[Authorizer] | None] = lambda token: (
            None
        )
        """Looks up a locally unknown token on another server."""
        self._state = state
        self._datacenter = datacenter
        self._default_allow = default_allow
        self._now = now
        self._version: tuple[object, int] = (None, 0)
        self._tokens: dict[str, _CacheEntry] = {}
        self._authorizers: dict[tuple[object, ...], Authorizer] = {}

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Start a remote lookup if the token is unknown, because it may be very new."""
        return None if not token or self.has(token) else self.lookup_remote(token)

    def has(self, token: str) -> bool:
        """Return whether this server can resolve the token locally."""
        return (
            token in self._tokens
            or token in self.local_tokens
            or self._is_stored(token)
        )

    def _is_stored(self, token: str) -> bool:
        return bool(self._state.table(TOKENS).where("SecretID", token))

    def resolve(self, token: str) -> Authorizer:
        """Return a token's authorizer; raises ``AclNotFoundError`` if it is invalid."""
        version = (
            self._state.table(TOKENS),
            self._state.table_index(TOKENS.name, POLICIES.name, ROLES.name),
        )
        if version != self._version:
            self._version = version
            self._tokens.clear()
        known = self.local_tokens.get(token)
        if known is not None and not self._is_stored(token):
            return known
        token = token or ANONYMOUS
        entry = self._tokens.get(token)
        if entry is None:
            if len(self._tokens) >= _CACHE_MAX:
                self._tokens.clear()
            entry = self._tokens[token] = self._find(token)
        if entry.expires_at <= self._now():
            raise AclNotFoundError
        return entry.authorizer

    def is_cacheable(self, token: str) -> bool:
        """Return whether a resolved token has no expiration time."""
        entry = self._tokens.get(token or ANONYMOUS)
        return token in self.local_tokens if entry is None else entry.expires_at == inf

    def _find(self, secret: str) -> _CacheEntry:
        found = self._state.table(TOKENS).where("SecretID", secret)
        if found:
            token = from_plain(found[0], ACLToken)
        elif secret == ANONYMOUS:
            token = ACLToken()
        else:
            raise AclNotFoundError
        end = token.expiration_time
        return _CacheEntry(self.authorizer_for(token), end / 1e9 if end else inf)

    def authorizer_for(self, token: ACLToken) -> Authorizer:
        """Return the authorizer for a token's policies, roles and identities."""
        rules = token_rules_of(self._state, token, self._datacenter)
        return rules.shared_authorizer(
            self._authorizers, default_allow=self._default_allow
        )
