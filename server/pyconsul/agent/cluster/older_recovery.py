"""Let the longer log win a recovery with ``peers.json`` beside an older release.

Such a release logs the recovered members in a new term, so this server must do the same
before it votes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from pyconsul.endpoints.leader.gossip_pools import Remote, server_of
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.raft.messages import Peer
from pyconsul.serf.consul import pyconsul_version, runs_consul
from pyconsul.serf.member import Member
from pyconsul.types.errors import ConsulError, lacks_method
from pyconsul.types.messages import EmptyRequest

_UNLOGGED_SINCE: tuple[int, ...] = (0, 7, 0)
_POLL_S = 0.1
"""It is far shorter than the time until a starting server's first election."""
_TIMEOUT_S = 1.0


def match_members(
    driver: RaftDriver, members: Iterable[Member], datacenter: str
) -> None:
    """Log the recovery if gossip reports a server of an older release."""
    for member in members:
        server = server_of(member, datacenter)
        if (
            server is not None
            and not runs_consul(member.tags)
            and (pyconsul_version(member) or (0, 1)) < _UNLOGGED_SINCE
        ):
            driver.recover_like(server.id)


async def match_peers(driver: RaftDriver, remote: Remote, datacenter: str) -> None:
    """Ask the peers for their release, because gossip can lack their new addresses."""

    async def ask(peer: Peer) -> None:
        request = EmptyRequest(datacenter=datacenter)
        while driver.can_log_recovery:
            try:
                reply = await remote.call(
                    peer.address, "Status.LogRules", request, timeout_s=_TIMEOUT_S
                )
            except (ConsulError, OSError) as error:
                if lacks_method(error):  # The peer runs Consul.
                    return
                await asyncio.sleep(_POLL_S)
            else:
                if not reply.value.has_unlogged_recovery:
                    driver.recover_like(peer.id)
                return

    peers = driver.configuration.servers
    await asyncio.gather(*(ask(peer) for peer in peers if peer.id != driver.node_id))
