"""Who may connect to the services of this agent, from its own copy of intentions.

Proxies ask for every connection, so a client agent keeps the intentions of the
services asked for and follows their changes; a server has the state itself. The copy
serves on while no server can be reached.
"""

from __future__ import annotations

import asyncio

from pyconsul.calls.query_cache import QueryCache
from pyconsul.config.model import AgentConfig
from pyconsul.mesh.intentions import Decision, Default, authorize
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    IntentionMatchEntry,
    IntentionQueryMatch,
    IntentionQueryRequest,
)
from pyconsul.types.messages import Caller


class Authorization:
    """Decides about connections; ``stop`` ends what it follows."""

    def __init__(self, config: AgentConfig, caller: Caller) -> None:
        self._config = config
        self._followed = QueryCache(caller, _now)

    async def decide(self, target: str, uri: str, token: str) -> Decision:
        """Decide about the owner of a certificate that connects to a service.

        Raises ``NotAServiceError`` for the certificate, or ``ConsulError``.
        """
        config = self._config
        entry = IntentionMatchEntry(namespace=NAMESPACE, name=target)
        args = IntentionQueryRequest(
            datacenter=config.datacenter,
            token=token,
            match=IntentionQueryMatch(type="destination", entries=[entry]),
            allow_stale=True,
        )
        reply = await self._followed.get("Intention.Match", args, 0)
        matches: list[list[Intention]] = reply.value
        default = Default(
            allows=config.acl_default_policy == "allow", has_acls=config.acl_enabled
        )
        return authorize(matches[0], uri, default)

    def stop(self) -> None:
        """Follow nothing any more."""
        self._followed.close()


def _now() -> float:
    return asyncio.get_running_loop().time()
