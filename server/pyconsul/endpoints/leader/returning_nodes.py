"""Confirm with a failed node's agent that it has synced, before the node is revived.

Gossip is not enough. A message that a partition has delayed can show the member as
alive and without the ``unsynced`` tag, although the agent has set the tag again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from pyconsul.endpoints.leader.gossip_pools import Pool
from pyconsul.serf.consul import UNSYNCED_TAG
from pyconsul.serf.member import Member

TIMEOUT_S = 2.0
"""The wait for an agent's response. Without one, its gossiped tags count."""
RETRY_S = 1.0
CONNECTIONS_MAX = 128


class ReturningNodes:
    """The pending confirmations, at most one for each member."""

    def __init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._connections = asyncio.Semaphore(CONNECTIONS_MAX)

    def confirm(self, pool: Pool, member: Member, revive: Callable[[], None]) -> None:
        """Call ``revive`` once the agent no longer reports itself as unsynced."""

        async def wait() -> None:
            tags = await self._tags(pool, member)
            # The next removal of the tag can look like no change to gossip.
            while UNSYNCED_TAG in tags:
                await asyncio.sleep(RETRY_S)
                tags = await self._tags(pool, member) or tags
            del self._tasks[member.name]
            revive()

        self.cancel(member.name)
        self._tasks[member.name] = asyncio.create_task(wait())

    async def _tags(self, pool: Pool, member: Member) -> Mapping[str, str]:
        try:
            async with asyncio.timeout(TIMEOUT_S), self._connections:
                return await pool.current_tags(member, TIMEOUT_S)
        except TimeoutError:
            return {}

    def cancel(self, name: str) -> None:
        """Cancel a member's confirmation, if it has one."""
        if task := self._tasks.pop(name, None):
            task.cancel()

    def stop(self) -> None:
        """Cancel all confirmations."""
        for name in list(self._tasks):
            self.cancel(name)
