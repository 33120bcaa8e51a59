"""Resolve ACL tokens from a server's own state store."""

from __future__ import annotations

import hmac
import time
from asyncio import Future
from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from msgspec import Struct

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.resolver import ResolverMeters
from pyconsul.acl.rules import RULES_CACHE_BYTES
from pyconsul.acl.token_rules import SharedAuthorizers, TokenRules, excess_tokens
from pyconsul.calls.acl_cache import ACL_CACHE_BYTES
from pyconsul.calls.cache import Cache, CacheEntry, Signal
from pyconsul.calls.token_cell import TokenCell, expiration_s
from pyconsul.lib.futures import then
from pyconsul.lib.lengths import check_token_length
from pyconsul.state.apply_acl_mesh import BOOTSTRAP
from pyconsul.state.memdb.schema import Schema
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import POLICIES, ROLES, SYSTEM_METADATA, TOKENS
from pyconsul.types.acl import ACLToken
from pyconsul.types.errors import AclNotFoundError
from pyconsul.types.gomsgpack import raw_bytes
from pyconsul.types.messages import Cell

ANONYMOUS: Final = "anonymous"
"""The secret ID of the anonymous token, used by requests without a token."""
ANONYMOUS_ID: Final = "00000000-0000-0000-0000-000000000002"
_NOT_BOOTSTRAPPED: Final = (
    "ACL system must be bootstrapped before making any requests that require "
    "authorization: ACL not found"
)
SERVER_TOKEN_KEY: Final = "server-management-token"
"""The system metadata key of the secret that Consul servers use for their own calls."""
_ENTRY_BYTES: Final = 3_000
"""Estimated bytes of Python objects per cached token, without its shared authorizer."""


class _ResolvedToken(CacheEntry):
    """A token's authorizer, cached until the token changes or expires."""

    __slots__ = ("authorizer", "cell")

    def __init__(self, secret: str, authorizer: Authorizer, cell: TokenCell) -> None:
        super().__init__(secret, _ENTRY_BYTES + len(secret))
        self.authorizer = authorizer
        self.cell = cell


def token_rules_of(
    state: StateStore, token: ACLToken, datacenter: str, cells: list[Cell] | None = None
) -> TokenRules:
    """Collect a token's policies, roles and identities from the state store.

    If the list ``cells`` is given, a ``Cell`` is appended to it for each policy and
    role that is read. The caller can subscribe to these objects to be notified when
    those records change.
    """

    def find[T: Struct](kind: Schema[T], key: str) -> T | None:
        table = state.table(kind)
        if cells is not None:
            cells.append(table.row_cell(key))
        return table.find(key)

    return TokenRules(
        token,
        lambda policy: find(POLICIES, policy),
        lambda role: find(ROLES, role),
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
        is_primary: bool = False,
        now: Callable[[], float] = time.time,
    ) -> None:
        """Create the resolver.

        ``default_allow`` is true if the default ACL policy is ``allow``. ``is_primary``
        is true in the datacenter whose state records the ACL bootstrap.
        """
        self._is_primary = is_primary
        self.meters = ResolverMeters()
        self._local_tokens: Mapping[str, Authorizer] = {}
        self._local_tokens_changed = Signal()
        self.lookup_remote: Callable[[str], Future[Authorizer] | None] = lambda token: (
            None
        )
        """A callback that looks up a token on another server if it is unknown
        locally.
        """
        self._state = state
        self._datacenter = datacenter
        self._default_allow = default_allow
        self._now = now
        self._cache = Cache[_ResolvedToken](max_bytes=ACL_CACHE_BYTES)
        self._authorizers = SharedAuthorizers(RULES_CACHE_BYTES, self._limit_kept_rules)

    def _limit_kept_rules(self) -> None:
        entries = self._cache.entries
        kept = ((token, entries[token].authorizer) for token in reversed(entries))
        for token in excess_tokens(kept):
            self._cache.drop(entries[token])

    @property
    def local_tokens(self) -> Mapping[str, Authorizer]:
        """The authorizers of the tokens that exist only in this server's configuration.

        The keys are secret IDs. If the same secret is also a stored token, as the
        bootstrap token often is, the stored token's permissions apply.
        """
        return self._local_tokens

    @local_tokens.setter
    def local_tokens(self, tokens: Mapping[str, Authorizer]) -> None:
        self._local_tokens = tokens
        changed, self._local_tokens_changed = self._local_tokens_changed, Signal()
        changed.fire()

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Start the work that ``resolve`` needs for a token, and return its future.

        A very new token might not have been replicated yet, and is looked up on another
        server. Returns ``None`` if there is nothing to wait for.
        """
        if token in self._cache.entries:
            return None
        if token and not self.has(token):
            return self.lookup_remote(token)
        return self.prepare_rules(token)

    def prepare_rules(self, token: str) -> Future[Authorizer] | None:
        """Start to compile a stored token's rules in time slices, if they are large."""
        if (token or ANONYMOUS) in self._cache.entries:
            return None
        record = self.token_record(token)
        if record is None:
            return None
        rules = token_rules_of(self._state, record, self._datacenter)
        building = rules.prepare(self._authorizers, default_allow=self._default_allow)
        if building is None:
            return None
        # The token's policies can change before the authorizer is ready.
        return then(
            building, lambda _: self.prepare_rules(token) or self.resolve(token)
        )

    def has(self, token: str) -> bool:
        """Return whether this server can resolve the token locally."""
        return (
            token in self._cache.entries
            or token in self._local_tokens
            or self._is_stored(token)
            or self._is_server_token(token)
        )

    def _is_server_token(self, token: str) -> bool:
        entry = self._state.table(SYSTEM_METADATA).find(SERVER_TOKEN_KEY) or {}
        secret = raw_bytes(str(entry.get("Value") or ""))
        return bool(secret) and hmac.compare_digest(secret, raw_bytes(token))

    def _is_stored(self, token: str) -> bool:
        return bool(self._state.table(TOKENS).where("SecretID", token))

    def resolve(self, token: str) -> Authorizer:
        """Return a token's authorizer; raises ``AclNotFoundError`` if it is invalid."""
        return self._entry(token).authorizer

    def cells(self, token: str) -> tuple[Cell, ...]:
        """Return an object that signals when an ACL token or its permissions change.

        The object is a ``Cell`` in a one-item tuple. It fires when the token or one of
        its roles or policies changes. Other ACL writes, such as a login that creates
        another token, do not fire it.
        """
        return (self._entry(token).cell,)

    def accessor_id(self, token: str) -> str:
        """Return the accessor ID of a resolved token, or ``""`` if it has none."""
        record = self.token_record(token)
        return record.accessor_id if record else ""

    def token_record(self, token: str) -> ACLToken | None:
        """Return the stored ACL token whose secret ID is ``token``, or ``None``."""
        tokens = self._state.table(TOKENS).where("SecretID", token or ANONYMOUS)
        return tokens[0] if tokens else None

    def _entry(self, token: str) -> _ResolvedToken:
        secret = token or ANONYMOUS
        entry = self._cache.entries.get(secret)
        if entry is None:
            began = time.perf_counter()
            try:
                entry = self._find(secret)
            finally:
                self.meters.missed(began)
            self._cache.add(entry, (entry.cell,))
        else:
            self.meters.hits += 1
        if entry.cell.expires_at <= self._now():
            raise AclNotFoundError
        return entry

    def _find(self, secret: str) -> _ResolvedToken:
        table = self._state.table(TOKENS)
        tokens = table.where("SecretID", secret)
        if not tokens:
            authorizer = self._local_tokens.get(secret)
            if authorizer is None and secret == ANONYMOUS:
                authorizer = self.authorizer_for(ACLToken())
            if authorizer is None and self._is_server_token(secret):
                authorizer = ALLOW_ALL
            if authorizer is None:
                check_token_length(secret)
                if self._is_primary and self._state.table_index(BOOTSTRAP) <= 1:
                    raise AclNotFoundError(_NOT_BOOTSTRAPPED)
                raise AclNotFoundError
            # Any token that is stored later could have this secret.
            sources = (
                *table.as_read(None).cells,
                self._local_tokens_changed,
                self._state.table(SYSTEM_METADATA).row_cell(SERVER_TOKEN_KEY),
            )
            return _ResolvedToken(
                secret, authorizer, TokenCell(sources, inf, self._now)
            )
        token = tokens[0]
        cells: list[Cell] = [table.row_cell(TOKENS.key(token))]
        authorizer = self.authorizer_for(token, cells)
        cell = TokenCell(cells, expiration_s(token), self._now)
        return _ResolvedToken(secret, authorizer, cell)

    def authorizer_for(
        self, token: ACLToken, cells: list[Cell] | None = None
    ) -> Authorizer:
        """Return the authorizer for a token's policies, roles and identities.

        If the list ``cells`` is given, a ``Cell`` is appended to it for each of the
        token's policies and roles. The caller can subscribe to these objects to be
        notified when those records change.
        """
        rules = token_rules_of(self._state, token, self._datacenter, cells)
        return rules.shared_authorizer(
            self._authorizers, default_allow=self._default_allow
        )
