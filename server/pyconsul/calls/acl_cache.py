"""Resolve ACL tokens over RPC and cache the result for ``acl.token_ttl``.

Client agents query the servers of their datacenter. Servers in a secondary datacenter
query the primary datacenter. ``down_policy`` applies while no server responds.

Servers do not push ACL changes. If a blocking query or a cached response depends on a
token, the token is therefore looked up again in the background once per TTL. If the
result differs, the token's change notification (a ``Cell``) wakes those queries and
invalidates those responses. A token's expiration time is checked locally, so it is also
enforced during an outage.
"""

from __future__ import annotations

import asyncio
import math
import time
from asyncio import Future, Task
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.resolver import ResolverMeters
from pyconsul.acl.rules import RULES_CACHE_BYTES
from pyconsul.acl.token_rules import SharedAuthorizers, TokenRules, excess_tokens
from pyconsul.calls.cache import Signal
from pyconsul.calls.token_cell import TokenCell, expiration_s
from pyconsul.calls.watch import await_call
from pyconsul.lib.futures import shield
from pyconsul.lib.lengths import check_token_length
from pyconsul.lib.tasks import Timer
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
    is_acl_not_found,
)
from pyconsul.types.messages import Caller, Cell, Reply
from pyconsul_support.bounded import BoundedDict, estimate_bytes
from pyconsul_support.limits import Limit

ANONYMOUS: Final = "anonymous"
RETRY_AFTER_S: Final = 1.0
"""Seconds before a failed token lookup is retried.

The delay keeps requests from waiting for one slow lookup after another.
"""
_TTL_MIN_S: Final = 0.05
"""Minimum TTL, so that a result is still valid for the request that fetched it."""
ACL_CACHE_BYTES = Limit(32 << 20, "acl_cache_bytes")
"""Estimated memory of each of an agent's caches of ACL tokens, policies and roles;
unknown tokens are evicted first, and tokens that a blocking query or a cached response
depends on are kept.

More than 10,000 ordinary tokens fit.
"""
_ENTRY_BYTES: Final = 1_500  # Estimated bytes of Python objects per token.
_STALE_MAX: Final = 1_024
"""The cache size above which tokens with an expired cache TTL are evicted.

Such entries are useful only during an outage, and many belong to deleted tokens.
"""
_LINKED_MAX: Final = 256
"""The number of cached policies and roles above which they are dropped once per TTL.

They only save lookups within one TTL, and many of them might have been deleted.
"""
_REFRESH_AT: Final = 0.9
"""The fraction of the cache TTL after which a token is refreshed in the background.

Only tokens that a blocking query or a cached response depends on are refreshed.
"""
_WATCH_MAX_S: Final = 600.0
"""Seconds after which a server reports a token as changed, even if it is not.

This invalidates the cached responses that depend on the token. They have no idle
timeout on a server, so they would otherwise cause background lookups of the token
forever.
"""


class UnresolvedAuthorizer(Authorizer):
    """The default ACL policy, for a token that no server has resolved yet."""


class AclCacheSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The ``acl`` settings that control remote token resolution."""

    default_allow: bool = True
    down_policy: str = "extend-cache"
    token_ttl_s: float = 30.0


class _RefreshedCell(TokenCell):
    """Notifies subscribers when an ACL token changes, by polling the servers.

    The constructor takes two callbacks. ``refresh`` looks up the token again, and
    ``due_in_s`` returns the seconds until the next lookup is due. Polling happens only
    while there are subscribers.
    """

    __slots__ = ("_due_in_s", "_refresh", "_refresh_timer")

    def __init__(
        self,
        expires_at: float,
        unix_time: Callable[[], float],
        due_in_s: Callable[[], float],
        refresh: Callable[[], object],
    ) -> None:
        super().__init__((), expires_at, unix_time)
        self._due_in_s = due_in_s
        self._refresh = refresh
        self._refresh_timer = Timer()

    def schedule(self, at_least_s: float) -> None:
        """Restart the timer for the next background lookup of the ACL token.

        The delay is at least ``at_least_s`` seconds. If nothing is subscribed to
        changes of the token, the timer is cancelled and not restarted.
        """
        self._refresh_timer.cancel()
        if self.waiters:
            self._refresh_timer.start(max(self._due_in_s(), at_least_s), self._refresh)

    def _activate(self) -> None:
        super()._activate()
        self.schedule(0.0)

    def _deactivate(self) -> None:
        super()._deactivate()
        self.schedule(0.0)


class _Lookup(msgspec.Struct):
    """The cached result of looking up one ACL token on the servers.

    ``outcome`` is the token's authorizer, or the error to raise for the token. The
    result counts as fresh for one cache TTL after the monotonic time ``at``.
    """

    outcome: Authorizer | type[PermissionDeniedError]
    at: float
    expires_at: float = math.inf
    """The token's expiration as a Unix time in seconds."""
    records: object = None
    """The fetched token, role and policy records, kept to detect changes.

    The comparison includes their Raft indexes, so a change is detected even if it was
    undone before the next lookup.
    """
    token: ACLToken | None = None


class _CacheEntry(msgspec.Struct):
    """An ACL token's cached lookup result, and the notification for changes to it."""

    lookup: _Lookup
    cell: _RefreshedCell
    created_at: float
    size: int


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
        unix_time: Callable[[], float] = time.time,
        max_bytes: Limit = ACL_CACHE_BYTES,
    ) -> None:
        """Create a resolver that looks up ACL tokens through the RPC client ``caller``.

        ``datacenter`` is this agent's datacenter. ``home`` is the datacenter whose
        servers are queried, and defaults to ``datacenter``.
        """
        self.settings = settings
        self.meters = ResolverMeters()
        self._local_tokens: Mapping[str, Authorizer] = {}
        self._local_tokens_changed = Signal()
        self._unix_time = unix_time
        self._watch_max_s = _WATCH_MAX_S if home else math.inf
        self._evict_at = _STALE_MAX
        self.size_bytes = 0
        """The estimated memory of the cached tokens."""
        self._max_bytes = max_bytes
        self._evict_at_bytes: int = max_bytes
        self._caller = caller
        self._datacenter = datacenter
        self._source_datacenter = home or datacenter
        self._clock = clock
        self._ttl_s = max(settings.token_ttl_s, _TTL_MIN_S)
        self._cache: dict[str, _CacheEntry] = {}
        self._lookups: dict[str, Task[Authorizer]] = {}
        self._authorizers = SharedAuthorizers(RULES_CACHE_BYTES, self._limit_kept_rules)
        self._policies = BoundedDict[str, tuple[float, ACLPolicy | None]](max_bytes)
        """Policies by ID, with their fetch time; ``None`` marks a missing policy."""
        self._roles = BoundedDict[str, tuple[float, ACLRole | None]](max_bytes)
        self._linked_since = clock()

    @property
    def local_tokens(self) -> Mapping[str, Authorizer]:
        """The authorizers of the tokens that are defined in this agent's configuration.

        These tokens are resolved without calling a server.
        """
        return self._local_tokens

    @local_tokens.setter
    def local_tokens(self, tokens: Mapping[str, Authorizer]) -> None:
        self._local_tokens = tokens
        changed, self._local_tokens_changed = self._local_tokens_changed, Signal()
        changed.fire()

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return the token's authorizer, or a future of it if a lookup is needed.

        Raises ``PermissionDeniedError`` if the token is cached as unknown or expired.
        """
        if (known := self._local_tokens.get(token)) is not None:
            return known
        token = token or ANONYMOUS
        entry = self._cache.get(token)
        if entry is not None:
            lookup = entry.lookup
            if self._clock() - lookup.at < self._ttl_s:
                self.meters.hits += 1
                return self._authorizer(lookup)
            has_expired = lookup.expires_at <= self._unix_time()
            if has_expired or self.settings.down_policy == "async-cache":
                self._start_lookup(token)  # An expired token's secret can be reused.
                return self._authorizer(lookup)
        check_token_length(token)
        return shield(self._start_lookup(token))

    @property
    def has_tokens(self) -> bool:
        """Whether a server has resolved any of the cached tokens."""
        return any(entry.lookup.token for entry in self._cache.values())

    def expire_all(self) -> None:
        """Mark all cached tokens as stale, so that the next use looks them up again.

        This is called when a new server becomes available.
        """
        for entry in self._cache.values():
            entry.lookup.at = -math.inf

    def expire(self, token: str) -> None:
        """Mark one cached token as stale, so that its next use looks it up again."""
        if (entry := self._cache.get(token)) is not None:
            entry.lookup.at = -math.inf

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """Start a token lookup and return its future, or ``None`` on a cache hit."""
        authorizer = self.get_authorizer(token)
        return None if isinstance(authorizer, Authorizer) else authorizer

    def resolve(self, token: str) -> Authorizer:
        """Return the ``Authorizer`` that checks the permissions of an ACL token.

        This method sends no RPC. Unless the agent knows the token locally, it uses the
        cached result of the last lookup on the servers. It raises ``AclNotFoundError``
        if no result is cached.
        """
        if (known := self._local_tokens.get(token)) is not None:
            return known
        entry = self._cache.get(token or ANONYMOUS)
        if entry is None:
            raise AclNotFoundError
        return self._authorizer(entry.lookup)

    def cells(self, token: str) -> tuple[Cell, ...]:
        """Return the change notification (a ``Cell``) for an ACL token.

        It notifies its subscribers when the token expires, and at most one cache TTL
        after the token changes.
        """
        if token in self._local_tokens:
            return (self._local_tokens_changed,)
        self.resolve(token)
        token = token or ANONYMOUS
        entry = self._cache[token]
        if entry.cell.fired:  # The system clock was set back after the token expired.
            entry.cell = self._new_cell(token, entry.lookup)
        return (entry.cell,)

    def accessor_id(self, token: str) -> str:
        """Return the accessor ID of a resolved token, or ``""`` if it has none."""
        record = self.token_record(token)
        return record.accessor_id if record else ""

    def token_record(self, token: str) -> ACLToken | None:
        """Return the cached ACL token with this secret ID, or ``None``."""
        entry = self._cache.get(token or ANONYMOUS)
        return entry.lookup.token if entry else None

    def _authorizer(self, lookup: _Lookup) -> Authorizer:
        if lookup.expires_at <= self._unix_time():
            raise AclNotFoundError
        if not isinstance(lookup.outcome, Authorizer):
            raise lookup.outcome
        return lookup.outcome

    def _start_lookup(self, token: str, *, is_early: bool = False) -> Task[Authorizer]:
        task = self._lookups.get(token)
        if task is None:
            # An early lookup that reused old policies would be due again immediately.
            max_age_s = self.settings.token_ttl_s / (2 if is_early else 1)
            task = asyncio.ensure_future(self._lookup(token, max_age_s))
            self._lookups[token] = task
            task.add_done_callback(
                partial(self._on_lookup_done, token, time.perf_counter())
            )
        return task

    def _on_lookup_done(self, token: str, began: float, done: Task[Authorizer]) -> None:
        del self._lookups[token]
        if done.cancelled():
            return
        self.meters.missed(began)
        done.exception()  # A background lookup has no other reader.
        if (entry := self._cache.get(token)) is not None:
            entry.cell.schedule(RETRY_AFTER_S)

    async def _lookup(self, token: str, max_age_s: float) -> Authorizer:
        at = self._clock()
        try:
            lookup = await self._resolve(token, max_age_s)
        except ConsulError as error:
            if not (isinstance(error, AclNotFoundError) or is_acl_not_found(error)):
                return self._authorizer(self._apply_down_policy(token))
            # Keep the expiration, so that down_policy cannot revive the token.
            old = self._cache.get(token)
            expires_at = old.lookup.expires_at if old else math.inf
            lookup = _Lookup(AclNotFoundError, at, expires_at)
        self._store(token, lookup)
        return self._authorizer(lookup)

    def _store(self, token: str, lookup: _Lookup) -> None:
        """Cache a token's lookup result, and notify subscribers if it changed."""
        old, now = self._cache.get(token), self._clock()
        if old is None and (
            len(self._cache) >= self._evict_at or self.size_bytes > self._evict_at_bytes
        ):
            self._evict()
        if (
            old is not None
            and lookup.records is not None
            and lookup.records == old.lookup.records
            and now - old.created_at < self._watch_max_s
        ):
            old.lookup = lookup
            return
        size = _ENTRY_BYTES + estimate_bytes((token, lookup.token))
        self.size_bytes += size - (old.size if old else 0)
        cell = self._new_cell(token, lookup)
        self._cache[token] = _CacheEntry(lookup, cell, now, size)
        if old is not None:
            old.cell.fire()

    def _evict(self) -> None:
        """Evict the oldest tokens that no query or cached response is watching.

        Unknown tokens go first, so that a flood of them cannot evict the tokens that
        the agent needs during an outage.
        """
        is_full = self._max_bytes.is_below(self.size_bytes)
        target_bytes = self._max_bytes * 3 // 4 if is_full else math.inf
        stale_before = self._clock() - self._ttl_s
        unwatched = [item for item in self._cache.items() if not item[1].cell.waiters]
        unwatched.sort(key=lambda item: (bool(item[1].lookup.token), item[1].lookup.at))
        for token, entry in unwatched:
            is_stale = entry.lookup.at <= stale_before and len(self._cache) > _STALE_MAX
            if is_stale or self.size_bytes > target_bytes:
                self._drop(token)
        self._evict_at = max(_STALE_MAX, len(self._cache)) * 9 // 8
        self._evict_at_bytes = max(self._max_bytes, self.size_bytes * 9 // 8)

    def _limit_kept_rules(self) -> None:
        entries = sorted(self._cache.items(), key=lambda item: -item[1].lookup.at)
        for token in excess_tokens(
            (token, entry.lookup.outcome)
            for token, entry in entries
            if isinstance(entry.lookup.outcome, Authorizer) and not entry.cell.waiters
        ):
            self._drop(token)

    def _drop(self, token: str) -> None:
        entry = self._cache.pop(token)
        self.size_bytes -= entry.size
        entry.cell.fire()

    def _new_cell(self, token: str, lookup: _Lookup) -> _RefreshedCell:
        def due_in_s() -> float:
            at = self._cache[token].lookup.at
            return at + _REFRESH_AT * self._ttl_s - self._clock()

        refresh = partial(self._start_lookup, token, is_early=True)
        return _RefreshedCell(lookup.expires_at, self._unix_time, due_in_s, refresh)

    async def _resolve(self, secret: str, max_age_s: float) -> _Lookup:
        """Fetch the ACL token with the secret ID ``secret``, and its roles and
        policies.

        The requests to the server authenticate with that same token. Cached roles and
        policies are reused if they are at most ``max_age_s`` seconds old. The result
        expires one cache TTL after the oldest of these records was fetched.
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
        roles = await self._fetch_linked(self._roles, wanted, find_roles, max_age_s)
        links = [link.id for link in token.policies or ()]
        for _, role in roles.values():
            links += [link.id for link in (role and role.policies) or ()]
        policies = await self._fetch_linked(
            self._policies, links, find_policies, max_age_s
        )
        linked = (*roles.values(), *policies.values())
        if max_age_s > -math.inf and any(record is None for _, record in linked):
            # The links have changed meanwhile, so a deny rule might be missing.
            return await self._resolve(secret, -math.inf)
        rules = TokenRules(
            token,
            lambda policy: policies[policy][1],
            lambda role: roles[role][1],
            self._datacenter,
        )
        known, default_allow = self._authorizers, self.settings.default_allow
        if building := rules.prepare(known, default_allow=default_allow):
            authorizer = await building
        else:
            authorizer = rules.shared_authorizer(known, default_allow=default_allow)
        times = [at for at, _ in linked]
        records: list[object] = [token, *(role for _, role in roles.values())]
        # Each fetch makes a new copy of the rules, so a token keeps only their hash.
        records += [
            policy and (replace(policy, rules=""), hash(policy.rules))
            for _, policy in policies.values()
        ]
        return _Lookup(
            authorizer,
            min([at, *times]),
            expiration_s(token),
            records,
            token,
        )

    async def _fetch_linked[P: (ACLPolicy, ACLRole)](
        self,
        known: BoundedDict[str, tuple[float, P | None]],
        wanted: list[str],
        find: Callable[[list[str]], Awaitable[list[P]]],
        max_age_s: float,
    ) -> dict[str, tuple[float, P | None]]:
        """Return the ACL policies or roles with the IDs in ``wanted``.

        The result maps each ID to the time when it was fetched and to the record, which
        is ``None`` if it does not exist. Records are taken from the cache ``known``.
        The function ``find`` fetches those that are not cached or are older than
        ``max_age_s`` seconds.
        """
        at = self._clock()
        is_large = len(self._policies) + len(self._roles) > _LINKED_MAX
        if is_large and at - self._linked_since > self._ttl_s:
            self._linked_since = at
            self._policies.clear()
            self._roles.clear()
        since = at - max_age_s
        parts = {key: known[key] for key in wanted if key in known}
        parts = {key: part for key, part in parts.items() if part[0] > since}
        missing = [key for key in dict.fromkeys(wanted) if key not in parts]
        if missing:
            fetched = {record.id: record for record in await find(missing)}
            fresh = {key: (at, fetched.get(key)) for key in missing}
            for record_id, record in fresh.items():
                known.put(record_id, record)
            parts |= fresh
        return {key: parts[key] for key in wanted}

    async def _call(self, method: str, args: Any) -> Reply:
        return await await_call(self._caller, method, args)

    def _apply_down_policy(self, token: str) -> _Lookup:
        """Decide an ACL token's permissions while no server responds; cache the result.

        The ``down_policy`` setting decides. ``allow`` grants everything, and ``deny``
        rejects the token. With any other value, the token's cached permissions are
        kept, or the default ACL policy applies if the token is not cached.
        """
        policy, entry = self.settings.down_policy, self._cache.get(token)
        expires_at = entry.lookup.expires_at if entry else math.inf
        # Backdate the result so that the lookup is retried after RETRY_AFTER_S.
        at = self._clock() - self._ttl_s + RETRY_AFTER_S
        if policy == "deny":
            lookup = _Lookup(PermissionDeniedError, -math.inf, expires_at)
        elif policy == "allow":
            lookup = _Lookup(ALLOW_ALL, at, expires_at)
        elif entry is not None:
            lookup = entry.lookup
            lookup.at = at
        else:
            default = UnresolvedAuthorizer(
                (), default_allow=self.settings.default_allow
            )
            lookup = _Lookup(default, at)
        if entry is None or policy == "deny":
            self._store(token, lookup)
        else:
            entry.lookup = lookup  # No permission was lost, so the cell does not fire.
        return lookup
