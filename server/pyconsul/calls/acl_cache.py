"""Resolve ACL tokens over RPC and cache the result for ``acl.token_ttl``.

Client agents query the servers of their datacenter, and secondary servers query the
primary datacenter. ``down_policy`` applies while no server responds.
"""

from __future__ import annotations

import asyncio
import math
import time
from asyncio import Future, Task
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.token_rules import TokenRules
from pyconsul.calls.watch import await_call
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicyBatchGetRequest,
    ACLRole,
    ACLRoleBatchGetRequest,
    ACLToken,
    ACLTokenGetRequest,
    TokenResponse,
)
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
)
from pyconsul.types.messages import Caller, Reply

ANONYMOUS: Final = "anonymous"
_RETRY_AFTER_S: Final = 1.0
"""Seconds before the next attempt after a failed lookup, which may be slow again."""
_TTL_MIN_S: Final = 0.05
"""Minimum TTL, so that a result is still valid for the request that fetched it."""
_CACHE_MAX: Final = 10_000
"""Maximum number of entries per cache. A full cache is cleared."""


P = TypeVar("P", ACLPolicy, ACLRole)


@dataclass(frozen=True, slots=True, kw_only=True)
class AclCacheSettings:
    """The ``acl`` settings that control remote token resolution."""

    default_allow: bool = True
    down_policy: str = "extend-cache"
    token_ttl_s: float = 30.0


@dataclass(slots=True)
class _CacheEntry:
    """A cached token lookup and its time; no authorizer means an unknown token."""

    authorizer: Authorizer | None
    at: float


class CachingAclResolver:
    """A ``Resolver`` that looks up tokens over RPC and caches them by secret ID.

    It needs a running event loop.
    """

    def __init__(
        self,
        caller: Caller,
        datacenter: str,
        settings: AclCacheSettings,
        home: str = "",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``home`` is the datacenter to query; it defaults to the local one."""
        self.settings = settings
        self.local_tokens: Mapping[str, Authorizer] = {}
        """Authorizers of tokens that resolve locally, without a server."""
        self._caller = caller
        self._datacenter = datacenter
        self._source_datacenter = home or datacenter
        self._clock = clock
        self._ttl_s = max(settings.token_ttl_s, _TTL_MIN_S)
        self._cache: dict[str, _CacheEntry] = {}
        self._latest: dict[str, Authorizer] = {}
        self._lookups: dict[str, Task[Authorizer]] = {}
        self._authorizers: dict[tuple[object, ...], Authorizer] = {}
        self._policies: dict[str, tuple[float, ACLPolicy | None]] = {}
        """Policies by ID, with their fetch time; ``None`` marks a missing policy."""
        self._roles: dict[str, tuple[float, ACLRole | None]] = {}

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return the token's authorizer, or a future of it if a lookup is needed.

        Raises ``PermissionDeniedError`` if the token is cached as unknown.
        """
        if (known := self.local_tokens.get(token)) is not None:
            return known
        token = token or ANONYMOUS
        entry = self._cache.get(token)
        if entry is not None:
            fresh = self._clock() - entry.at < self._ttl_s
            if not fresh and self.settings.down_policy == "async-cache":
                self._start_lookup(token)
                fresh = True
            if fresh:
                return _authorizer_or_raise(entry)
        return asyncio.shield(self._start_lookup(token))

    def expire_all(self) -> None:
        """Mark all cached tokens as expired, because another server is available."""
        for entry in self._cache.values():
            entry.at = -math.inf

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Return the pending lookup of a token, or ``None`` if it is cached."""
        found = self.get_authorizer(token)
        if not isinstance(found, Authorizer):
            return found
        self._latest[token or ANONYMOUS] = found
        return None

    def resolve(self, token: str) -> Authorizer:
        """Return the authorizer that ``prepare`` found for this token."""
        authorizer = self._latest.get(token or ANONYMOUS)
        if authorizer is None:
            raise AclNotFoundError
        return authorizer

    def is_cacheable(self, token: str) -> bool:
        """Return false, because servers do not notify this cache of ACL changes."""
        return False

    def _start_lookup(self, token: str) -> Task[Authorizer]:
        task = self._lookups.get(token)
        if task is None:
            task = self._lookups[token] = asyncio.ensure_future(self._lookup(token))
            task.add_done_callback(lambda done: self._on_lookup_done(token, done))
        return task

    def _on_lookup_done(self, token: str, done: Task[Authorizer]) -> None:
        del self._lookups[token]
        if not done.cancelled() and not done.exception():
            if len(self._latest) >= _CACHE_MAX:
                self._latest.clear()
            self._latest[token] = done.result()

    async def _lookup(self, token: str) -> Authorizer:
        at = self._clock()
        try:
            authorizer, at = await self._resolve(token)
        except AclNotFoundError:
            authorizer = None
        except ConsulError as error:
            if "ACL not found" not in str(error):
                return self._apply_down_policy(token)
            authorizer = None
        if len(self._cache) >= _CACHE_MAX:
            self._cache.clear()
        entry = self._cache[token] = _CacheEntry(authorizer, at)
        return _authorizer_or_raise(entry)

    async def _resolve(self, secret: str) -> tuple[Authorizer, float]:
        """Fetch a token, then its roles and policies, authenticating with that token.

        Also return the fetch time of the oldest record, from which ``token_ttl`` runs.
        """
        args: dict[str, Any] = {
            "datacenter": self._source_datacenter,
            "token": secret,
            "allow_stale": True,
        }
        at = self._clock()
        request = ACLTokenGetRequest(token_id=secret, token_id_type="secret", **args)
        response: TokenResponse = (await self._call("ACL.TokenRead", request)).value
        token = response.token
        if token and token.local and response.source_datacenter != self._datacenter:
            # A local token is valid only in the datacenter that created it.
            raise AclNotFoundError
        if token is None and secret == ANONYMOUS:
            token = ACLToken()
        if token is None:
            raise AclNotFoundError

        async def find_roles(ids: list[str]) -> list[ACLRole]:
            requested = ACLRoleBatchGetRequest(role_ids=ids, **args)
            return (await self._call("ACL.RoleResolve", requested)).value

        async def find_policies(ids: list[str]) -> list[ACLPolicy]:
            requested = ACLPolicyBatchGetRequest(policy_ids=ids, **args)
            return (await self._call("ACL.PolicyResolve", requested)).value

        wanted = [link.id for link in token.roles or ()]
        roles = await self._fetch_linked(self._roles, wanted, find_roles)
        links = [link.id for link in token.policies or ()]
        for _, role in roles.values():
            links += [link.id for link in (role and role.policies) or ()]
        policies = await self._fetch_linked(self._policies, links, find_policies)
        rules = TokenRules(
            token,
            lambda policy: policies[policy][1],
            lambda role: roles[role][1],
            self._datacenter,
        )
        authorizer = rules.shared_authorizer(
            self._authorizers, default_allow=self.settings.default_allow
        )
        times = [at for at, _ in (*roles.values(), *policies.values())]
        return authorizer, min([at, *times])

    async def _fetch_linked(
        self,
        known: dict[str, tuple[float, P | None]],
        wanted: list[str],
        find: Callable[[list[str]], Awaitable[list[P]]],
    ) -> dict[str, tuple[float, P | None]]:
        """Return policies or roles by ID, fetching the missing and expired records."""
        at = self._clock()
        since = at - self.settings.token_ttl_s
        parts = {one: known[one] for one in wanted if one in known}
        parts = {one: part for one, part in parts.items() if part[0] > since}
        missing = [one for one in dict.fromkeys(wanted) if one not in parts]
        if missing:
            found = {one.id: one for one in await find(missing)}
            fresh = {one: (at, found.get(one)) for one in missing}
            if len(known) >= _CACHE_MAX:
                known.clear()
            known |= fresh
            parts |= fresh
        return parts

    async def _call(self, method: str, args: Any) -> Reply:
        return await await_call(self._caller, method, args)

    def _apply_down_policy(self, token: str) -> Authorizer:
        """Return the authorizer that ``down_policy`` prescribes during an outage."""
        policy = self.settings.down_policy
        if policy == "deny":
            raise PermissionDeniedError
        entry = self._cache.get(token)
        if policy == "allow":
            entry = _CacheEntry(ALLOW_ALL, 0.0)
        elif entry is None:
            entry = _CacheEntry(
                Authorizer((), default_allow=self.settings.default_allow), 0.0
            )
        # Backdate the entry so that the lookup is retried after _RETRY_AFTER_S.
        entry.at = self._clock() - self._ttl_s + _RETRY_AFTER_S
        self._cache[token] = entry
        return _authorizer_or_raise(entry)


def _authorizer_or_raise(entry: _CacheEntry) -> Authorizer:
    if entry.authorizer is None:
        raise AclNotFoundError
    return entry.authorizer
