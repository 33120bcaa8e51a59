"""Authorization of mesh connections from a local cache of intentions.

Proxies request authorization for every connection. A client agent therefore caches and
watches the intentions of each destination service that it is asked about. The cache
keeps serving while no server is reachable. A server reads the intentions from its own
state store.
"""

from __future__ import annotations

import asyncio

from pyconsul.acl.resolver import Resolver
from pyconsul.calls.query_cache import QueryCache
from pyconsul.config.model import AgentConfig
from pyconsul.mesh.intentions import Decision, authorize
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
)
from pyconsul.types.messages import Caller, DCSpecificRequest
from pyconsul.types.peering.calls import ALL_PEERS, TrustBundlesQuery, lacks_peering
from pyconsul_client.mesh.intentions import caller as calling_service


class Authorization:
    """Authorizes mesh connections using cached intentions."""

    def __init__(
        self, config: AgentConfig, caller: Caller, resolver: Resolver | None = None
    ) -> None:
        self._config = config
        self._cache = QueryCache(caller, resolver, _now)

    async def decide(self, target: str, uri: str, token: str) -> Decision:
        """Decide whether the service with certificate URI ``uri`` may call ``target``.

        Raises ``NotAServiceError`` for an invalid URI, and ``ConsulError`` if the
        intentions cannot be read.
        """
        config = self._config
        entry = IntentionMatchEntry(
            partition=NAMESPACE, namespace=NAMESPACE, name=target
        )
        args = IntentionQueryRequest(
            datacenter=config.datacenter,
            token=token,
            match=IntentionQueryMatch(type="destination", entries=[entry]),
            allow_stale=True,
        )
        reply = await self._cache.read("Intention.Match", args)
        matches: list[list[Intention]] = reply.value
        peers = await self._peers(target, calling_service(uri).trust_domain, token)
        return authorize(matches[0], uri, config.default_intention, peers)

    async def _peers(
        self, target: str, domain: str, token: str
    ) -> dict[str, str] | None:
        """Map trust domains to peers, or return ``None`` if the caller counts as local.

        As in Consul, a cluster that trusts no peer ignores the trust domain.
        """
        datacenter = self._config.datacenter
        roots = DCSpecificRequest(datacenter=datacenter, token=token, allow_stale=True)
        own = (await self._cache.read("ConnectCA.Roots", roots)).value.trust_domain
        if domain.lower() == own.lower():
            return None
        args = TrustBundlesQuery(
            service_name=target,
            kind=ALL_PEERS,
            datacenter=datacenter,
            token=token,
            allow_stale=True,
        )
        try:
            bundles = (await self._cache.read("Peering.TrustBundles", args)).value
        except ConsulError as error:
            if lacks_peering(error):
                return None
            raise
        return {b.trust_domain.lower(): b.peer_name.lower() for b in bundles}

    @property
    def has_intentions(self) -> bool:
        """Whether the cache has any data."""
        return self._cache.has_replies(needs_leader=False)

    def stop(self) -> None:
        """Stop watching intentions."""
        self._cache.clear()


def _now() -> float:
    return asyncio.get_running_loop().time()
