"""Resolve ACL tokens by RPC and cache the result for ``acl.token_ttl``.

Client agents ask the servers of their datacenter, servers those of the primary one.
``down_policy`` is what counts while nobody answers.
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
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicyBatchGetRequest,
    ACLRole,
    ACLRoleBatchGetRequest,
    ACLToken,
    ACLTokenGetRequest,
    TokenAnswer,
)
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
)
from pyconsul.types.messages import Caller, Reply

ANONYMOUS: Final = "anonymous"
_DOWN_S: Final = 1.0
"""So long nobody is asked who did not answer, which may take as long again."""
_TTL_MIN_S: Final = 0.05
"""What was asked for a request has to count for that request."""
_KEPT_MAX: Final = 10_000
"""Tokens whose rights are kept; past it all are asked for anew."""


P = TypeVar("P", ACLPolicy, ACLRole)


@dataclass(frozen=True, slots=True, kw_only=True)
class AclCacheSettings:
    """Settings of ``acl`` for rights that are asked for; times in seconds."""

    opens: bool = True
    down_policy: str = "extend-cache"
    token_ttl_s: float = 30.0


@dataclass(slots=True)
class _Kept:
    """What servers said of a token, and when; without rights: that it is none."""

    rights: Authorizer | None
    at: float


class CachingAclResolver:
    """Rights of tokens, by secret; needs a running loop."""

    def __init__(
        self,
        caller: Caller,
        datacenter: str,
        settings: AclCacheSettings,
        home: str = "",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """``home`` is the datacenter that is asked; empty: the own."""
        self.settings = settings
        self.known: Mapping[str, Authorizer] = {}
        """Rights of tokens that no server has to judge."""
        self._caller = caller
        self._datacenter = datacenter
        self._home = home or datacenter
        self._clock = clock
        self._ttl_s = max(settings.token_ttl_s, _TTL_MIN_S)
        self._kept: dict[str, _Kept] = {}
        self._latest: dict[str, Authorizer] = {}
        self._asked: dict[str, Task[Authorizer]] = {}
        self._rights: dict[tuple[object, ...], Authorizer] = {}
        self._policies: dict[str, tuple[float, ACLPolicy | None]] = {}
        """Policies by id, with the time of asking; ``None``: there is none."""
        self._roles: dict[str, tuple[float, ACLRole | None]] = {}

    def rights(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return what a token may do; raises ``PermissionDeniedError``."""
        if (known := self.known.get(token)) is not None:
            return known
        token = token or ANONYMOUS
        kept = self._kept.get(token)
        if kept is not None:
            fresh = self._clock() - kept.at < self._ttl_s
            if not fresh and self.settings.down_policy == "async-cache":
                self._ask(token)
                fresh = True
            if fresh:
                return _told(kept)
        return asyncio.shield(self._ask(token))

    def ask_anew(self) -> None:
        """Ask again for every token: there is somebody new to ask."""
        for kept in self._kept.values():
            kept.at = -math.inf

    def prepare(self, token: str) -> Future[Authorizer] | None:
        """See ``Resolver``."""
        found = self.rights(token)
        if not isinstance(found, Authorizer):
            return found
        self._latest[token or ANONYMOUS] = found
        return None

    def resolve(self, token: str) -> Authorizer:
        """See ``Resolver``: what ``prepare`` has found."""
        rights = self._latest.get(token or ANONYMOUS)
        if rights is None:
            raise AclNotFoundError
        return rights

    def lasts(self, token: str) -> bool:
        """See ``Resolver``: nobody tells us of changes."""
        return False

    def _ask(self, token: str) -> Task[Authorizer]:
        task = self._asked.get(token)
        if task is None:
            task = self._asked[token] = asyncio.ensure_future(self._find(token))
            task.add_done_callback(lambda done: self._answered(token, done))
        return task

    def _answered(self, token: str, done: Task[Authorizer]) -> None:
        del self._asked[token]
        if not done.cancelled() and not done.exception():
            if len(self._latest) >= _KEPT_MAX:
                self._latest.clear()
            self._latest[token] = done.result()

    async def _find(self, token: str) -> Authorizer:
        at = self._clock()
        try:
            rights, at = await self._resolve(token)
        except AclNotFoundError:
            rights = None
        except ConsulError as error:
            if "ACL not found" not in str(error):
                return self._down(token)
            rights = None
        if len(self._kept) >= _KEPT_MAX:
            self._kept.clear()
        kept = self._kept[token] = _Kept(rights, at)
        return _told(kept)

    async def _resolve(self, secret: str) -> tuple[Authorizer, float]:
        """Ask for a token, then for what it refers to, by its own right.

        Returns the time of the oldest part, too: all count for ``token_ttl`` alone.
        """
        args: dict[str, Any] = {
            "datacenter": self._home,
            "token": secret,
            "allow_stale": True,
        }
        at = self._clock()
        request = ACLTokenGetRequest(token_id=secret, token_id_type="secret", **args)
        answer: TokenAnswer = (await self._call("ACL.TokenRead", request)).value
        token = answer.token
        if token and token.local and answer.source_datacenter != self._datacenter:
            raise AclNotFoundError  # it counts where it was made, and there alone
        if token is None and secret == ANONYMOUS:
            token = ACLToken()
        if token is None:
            raise AclNotFoundError

        async def find_roles(ids: list[str]) -> list[ACLRole]:
            asked = ACLRoleBatchGetRequest(role_ids=ids, **args)
            return (await self._call("ACL.RoleResolve", asked)).value

        async def find_policies(ids: list[str]) -> list[ACLPolicy]:
            asked = ACLPolicyBatchGetRequest(policy_ids=ids, **args)
            return (await self._call("ACL.PolicyResolve", asked)).value

        wanted = [link.id for link in token.roles or ()]
        roles = await self._parts(self._roles, wanted, find_roles)
        links = [link.id for link in token.policies or ()]
        for _, role in roles.values():
            links += [link.id for link in (role and role.policies) or ()]
        policies = await self._parts(self._policies, links, find_policies)
        holder = TokenRules(
            token,
            lambda policy: policies[policy][1],
            lambda role: roles[role][1],
            self._datacenter,
        )
        rights = holder.shared_rights(self._rights, opens=self.settings.opens)
        times = [at for at, _ in (*roles.values(), *policies.values())]
        return rights, min([at, *times])

    async def _parts(
        self,
        known: dict[str, tuple[float, P | None]],
        wanted: list[str],
        find: Callable[[list[str]], Awaitable[list[P]]],
    ) -> dict[str, tuple[float, P | None]]:
        """Return policies or roles by id; what is not known is asked for."""
        at = self._clock()
        since = at - self.settings.token_ttl_s
        parts = {one: known[one] for one in wanted if one in known}
        parts = {one: part for one, part in parts.items() if part[0] > since}
        missing = [one for one in dict.fromkeys(wanted) if one not in parts]
        if missing:
            found = {one.id: one for one in await find(missing)}
            fresh = {one: (at, found.get(one)) for one in missing}
            if len(known) >= _KEPT_MAX:
                known.clear()
            known |= fresh
            parts |= fresh
        return parts

    async def _call(self, method: str, args: Any) -> Reply:
        reply = self._caller.call(method, args)
        return reply if isinstance(reply, Reply) else await reply

    def _down(self, token: str) -> Authorizer:
        """Return what counts while no server answers."""
        policy = self.settings.down_policy
        if policy == "deny":
            raise PermissionDeniedError
        kept = self._kept.get(token)
        if policy == "allow":
            kept = _Kept(ALLOW_ALL, 0.0)
        elif kept is None:
            kept = _Kept(Authorizer((), opens=self.settings.opens), 0.0)
        # It counts for a moment, then servers are asked again.
        kept.at = self._clock() - self._ttl_s + _DOWN_S
        self._kept[token] = kept
        return _told(kept)


def _told(kept: _Kept) -> Authorizer:
    if kept.rights is None:
        raise AclNotFoundError
    return kept.rights
