"""The refusal to restart while the servers could not refill the agent's caches.

The bridge decides, because the new settings might be what restores the connection.
"""

from __future__ import annotations

import asyncio
import contextlib

from pyconsul.agent.restart.messages import Offer
from pyconsul.config.model import AgentConfig
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.server_choice import choose_server
from pyconsul.types.errors import StartError

LEADER_WAIT_S = 10.0
"""Seconds for which a restart waits for a leader, so that an election delays it."""
_POLL_S = 0.25


def join_addresses(config: AgentConfig) -> list[str]:
    """Return the addresses through which an agent finds the cluster."""
    return [*config.retry_join, *config.start_join]


async def require_cache_sources(
    pool: CallPool, offer: Offer, config: AgentConfig
) -> None:
    """Raise ``StartError`` if clients would lose data that the running agent caches."""
    lost = [*offer.leader_caches, *offer.stale_caches]
    if not offer.servers:
        if not {*join_addresses(config)} <= {*offer.join_addresses}:
            return  # This restart is how the agent finds its servers.
    else:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_S):
                while lost and (lost := await _without_source(pool, offer)):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
    if lost:
        raise StartError(
            "the agent reaches no leader, and a restart would lose cached data that "
            f"clients still get ({', '.join(lost)}); try again when there is a leader"
        )


async def _without_source(pool: CallPool, offer: Offer) -> list[str]:
    """Name the caches that no server can fill now."""
    chosen = await choose_server(pool, offer.servers)
    if chosen is None or chosen[1].error is not None:
        return [*offer.leader_caches, *offer.stale_caches]
    offer.servers.sort(key=lambda address: address != chosen[0])
    return [] if chosen[1].has_leader else offer.leader_caches
