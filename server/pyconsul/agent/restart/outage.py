"""The refusal to restart while the servers could not refill the agent's caches.

The bridge decides, because the new settings might be what restores the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

from pyconsul.agent.cluster.join_addresses import rpc_addresses
from pyconsul.agent.restart.messages import Offer
from pyconsul.config.model import AgentConfig
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.server_choice import choose_server
from pyconsul.types.errors import ConsulError, StartError

if TYPE_CHECKING:
    from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient

LEADER_WAIT_S = 10.0
"""Seconds for which a restart waits for a leader, so that an election delays it."""
_POLL_S = 0.25


def join_addresses(config: AgentConfig) -> list[str]:
    """Return the addresses through which an agent finds the cluster."""
    return [*config.retry_join, *config.start_join]


async def require_cache_sources(
    pool: CallPool,
    offer: Offer,
    config: AgentConfig,
    certificate: AutoEncryptClient | None,
) -> None:
    """Raise ``StartError`` if no server could refill the running agent's caches."""
    lost = [*offer.leader_caches, *offer.stale_caches]
    if not offer.servers:
        if not {*join_addresses(config)} <= {*offer.join_addresses}:
            return  # This restart is how the agent finds its servers.
        if lost and await _finds_servers(pool, config, certificate):
            return  # The same name or cloud tag now leads to other servers.
    else:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEADER_WAIT_S):
                while lost and (lost := await _without_source(pool, offer)):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
    if lost:
        raise StartError(
            "the agent reaches no leader, and a restart would lose cached data "
            f"({', '.join(lost)}); try again when there is a leader"
        )


async def _finds_servers(
    pool: CallPool, config: AgentConfig, certificate: AutoEncryptClient | None
) -> bool:
    """Return whether a host at a join address is a server that has a leader."""

    async def probe(address: str) -> bool:
        if chosen := await choose_server(pool, [address]):
            return chosen[1].has_leader
        if certificate is None:
            return False
        # Servers with a new CA issue another certificate after the join.
        return await certificate.is_rejected_with_leader(address)

    port = config.ports.server
    probes: list[asyncio.Task[bool]] = []
    with contextlib.suppress(ConsulError, TimeoutError, ValueError):
        async with asyncio.timeout(LEADER_WAIT_S), contextlib.AsyncExitStack() as stack:
            entries = join_addresses(config)
            # The probes are concurrent, because a lost host uses the whole timeout.
            for address in await rpc_addresses(entries, port, has_gossip_ports=True):
                probes.append(asyncio.create_task(probe(address)))
                stack.callback(probes[-1].cancel)
            for result in asyncio.as_completed(probes):
                if await result:
                    return True
    return False


async def _without_source(pool: CallPool, offer: Offer) -> list[str]:
    """Name the caches that no server can fill now."""
    chosen = await choose_server(pool, offer.servers)
    if chosen is None or chosen[1].error is not None:
        return [*offer.leader_caches, *offer.stale_caches]
    offer.servers.sort(key=lambda address: address != chosen[0])
    return [] if chosen[1].has_leader else offer.leader_caches
