"""Choose the ACL token of a configured watch that has none of its own.

Consul uses the default token. Earlier versions of pyconsul used the agent token, so
that token remains in use where the default token would hide data from the handler.
"""

from __future__ import annotations

from asyncio import Future, sleep
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.calls.acl_cache import RETRY_AFTER_S, UnresolvedAuthorizer
from pyconsul.lib.futures import shield
from pyconsul.types.errors import ConsulError
from pyconsul.types.records import NodeService
from pyconsul_toolkit.watches.plans import WatchPlan

_NO_ACCESS = Authorizer((), default_allow=False)


class _Need(NamedTuple):
    resource: str
    name: str = ""
    is_prefix: bool = True
    level: Level = Level.READ
    is_required: bool = True
    """Whether the watch gets no data at all without this permission."""


class TokenChoice(msgspec.Struct, frozen=True):
    """Compares the permissions of the agent's default token and agent token."""

    tokens: AgentTokens
    resolve: Callable[[str, str], Authorizer | Future[Authorizer]]
    local_service: Callable[[str], NodeService | None]
    datacenter: str
    has_key_list_policy: bool

    async def choose(self, plan: WatchPlan) -> str:
        """Return the token for the next request of a watch."""
        default = self.tokens.secret(Identity.WATCH)
        agent = self.tokens.secret(Identity.WATCH_FALLBACK)
        if agent == default:
            return default
        datacenter = plan.given.get("datacenter") or self.datacenter
        of_default = await self._authorizer(default, datacenter)
        if of_default is None:
            return agent
        of_agent = await self._authorizer(agent, datacenter)
        of_agent = of_agent or _NO_ACCESS
        if plan.given.get("peer"):
            reads = of_default.can_write_any("service")
            return default if reads or of_default.reads_whole_catalog() else agent
        names = {need: _names(need, of_default, of_agent) for need in self._needs(plan)}
        by_default, by_agent = _granted(of_default, names), _granted(of_agent, names)
        if names and not by_default:
            return agent  # Servers do not tell the anonymous token that data is hidden.
        if by_agent <= by_default:
            return default
        return agent if by_agent > by_default or not default else default

    async def _authorizer(self, token: str, datacenter: str) -> Authorizer | None:
        authz = await self._look_up(token, datacenter)
        if isinstance(authz, UnresolvedAuthorizer):
            # The cache can still hold a failure from just before the agent joined.
            await sleep(RETRY_AFTER_S * 1.1)
            authz = await self._look_up(token, datacenter)
        return authz

    async def _look_up(self, token: str, datacenter: str) -> Authorizer | None:
        try:
            found = self.resolve(token, datacenter)
            return found if isinstance(found, Authorizer) else await shield(found)
        except ConsulError:
            return None

    def _needs(self, plan: WatchPlan) -> list[_Need]:
        given = plan.given
        match plan.type:
            case "key":
                return [_Need("key", given["key"], False)]
            case "keyprefix":
                keys = _Need("key", given["prefix"])
                listing = _Need("key", given["prefix"], False, Level.LIST)
                return [keys, listing] if self.has_key_list_policy else [keys]
            case "event":
                return [_Need("event", given.get("name", ""), not given.get("name"))]
            case "service" | "checks" if given.get("service"):
                return [_Need("service", given["service"], False), _Need("node")]
            case "checks":
                return [_Need("service", is_required=False), _Need("node")]
            case "nodes":
                return [_Need("node")]
            case "services":
                return [_Need("service")]
            case "agent_service":
                local = self.local_service(given["service_id"])
                return [_Need("service", local.service, False)] if local else []
            case "connect_leaf":
                return [_Need("service", given["service"], False, Level.WRITE)]
            case _:
                return []


def _names(need: _Need, *authorizers: Authorizer) -> set[str]:
    """Return one name for each range of names that the tokens' rules distinguish."""
    names = {need.name}
    if need.is_prefix:
        for authz in authorizers:
            names |= {rule.name for rule in authz.rules_under(need.resource, need.name)}
        names |= {f"{name}\0" for name in names}
    return names


def _granted(authz: Authorizer, names: dict[_Need, set[str]]) -> set[tuple[_Need, str]]:
    granted: set[tuple[_Need, str]] = set()
    for need, candidates in names.items():
        allowed = {
            (need, name)
            for name in candidates
            if authz.decide(need.resource, name).level >= need.level
        }
        if need.is_required and not allowed:
            return set()
        granted |= allowed
    return granted
