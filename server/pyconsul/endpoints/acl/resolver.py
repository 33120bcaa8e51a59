"""The rights of tokens by a server's own state."""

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
"""The secret of the token that requests without one have."""
ANONYMOUS_ID: Final = "00000000-0000-0000-0000-000000000002"
_KEPT_MAX: Final = 10_000
"""Tokens whose rights are kept; past it all are found anew."""


def rights_cells(state: StateStore) -> tuple[Cell, ...]:
    """Return the cells that fire when anybody's rights may change."""
    kinds = (TOKENS, POLICIES, ROLES)
    return tuple(c for kind in kinds for c in state.table(kind).answer(None).cells)


def accessor_of(state: StateStore, secret: str) -> str:
    """Return the public id of a token, for logs; empty where it is not known."""
    found = state.table(TOKENS).where("SecretID", secret or ANONYMOUS)
    return str(found[0]["AccessorID"]) if found else ""


@dataclass(slots=True)
class _Kept:
    """The rights of a token until it or anything it refers to changes."""

    rights: Authorizer
    ends_at: float
    """When the token is over, in seconds since 1970."""


def holder_of(state: StateStore, token: ACLToken, datacenter: str) -> TokenRules:
    """Return a token with what it refers to in a server's state."""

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
    """Resolves tokens by a server's own state.

    Secrets are found by their hash, never compared one after the other, so that the
    time of an answer tells nothing of them.

    Tokens that may do the same share one ``Authorizer``, so that what is kept for
    one of them serves all.
    """

    def __init__(
        self,
        state: StateStore,
        datacenter: str,
        *,
        opens: bool,
        now: Callable[[], float] = time.time,
    ) -> None:
        """``opens`` is whether the default policy allows."""
        self.known: Mapping[str, Authorizer] = {}
        """Rights of tokens that only this server has. One that is stored, too, as
        the first token often serves for everything, has the rights stored."""
        self.ask: Callable[[str], Future[Authorizer] | None] = lambda token: None
        """Asks others for a token that is not known here."""
        self._state = state
        self._datacenter = datacenter
        self._opens = opens
        self._now = now
        self._version: tuple[object, int] = (None, 0)
        self._tokens: dict[str, _Kept] = {}
        self._rights: dict[tuple[object, ...], Authorizer] = {}

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """See ``Resolver``: this server's state has all tokens but the newest."""
        return None if not token or self.has(token) else self.ask(token)

    def has(self, token: str) -> bool:
        """Tell whether a token is known here."""
        return token in self._tokens or token in self.known or self._is_stored(token)

    def _is_stored(self, token: str) -> bool:
        return bool(self._state.table(TOKENS).where("SecretID", token))

    def resolve(self, token: str) -> Authorizer:
        """Return what a token may do."""
        version = (
            self._state.table(TOKENS),
            self._state.table_index(TOKENS.name, POLICIES.name, ROLES.name),
        )
        if version != self._version:
            self._version = version
            self._tokens.clear()
        known = self.known.get(token)
        if known is not None and not self._is_stored(token):
            return known
        token = token or ANONYMOUS
        kept = self._tokens.get(token)
        if kept is None:
            if len(self._tokens) >= _KEPT_MAX:
                self._tokens.clear()
            kept = self._tokens[token] = self._find(token)
        if kept.ends_at <= self._now():
            raise AclNotFoundError
        return kept.rights

    def lasts(self, token: str) -> bool:
        """Tell whether a token has its rights until something is written."""
        kept = self._tokens.get(token or ANONYMOUS)
        return token in self.known if kept is None else kept.ends_at == inf

    def _find(self, secret: str) -> _Kept:
        found = self._state.table(TOKENS).where("SecretID", secret)
        if found:
            token = from_plain(found[0], ACLToken)
        elif secret == ANONYMOUS:
            token = ACLToken()
        else:
            raise AclNotFoundError
        end = token.expiration_time
        return _Kept(self.rights_of(token), end / 1e9 if end else inf)

    def rights_of(self, token: ACLToken) -> Authorizer:
        """Return what a token's policies, roles and identities allow together."""
        holder = holder_of(self._state, token, self._datacenter)
        return holder.shared_rights(self._rights, opens=self._opens)
