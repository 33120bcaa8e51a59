"""``AgentDelegate``: what an agent is in its cluster, a server or a client of servers.

``agent/components.py`` makes the one that the configuration asks for; nobody else
has to know which it is.
"""

from __future__ import annotations

import contextlib
from asyncio import Future
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.config.model import AgentConfig
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.member import MemberEvent
from pyconsul.types.messages import Caller
from pyconsul.types.snapshots import SnapshotPort


class AgentDelegate(Protocol):
    """A server's or a client's half of an agent."""

    on_leader_change: list[Callable[[bool], None]]
    """Told whether this agent leads now, when that changes."""
    on_server: list[Callable[[], None]]
    """Called when there is one more server to ask."""
    signs_agents: bool
    """Whether it gives client agents their certificates."""

    @property
    def caller(self) -> Caller:
        """What answers calls."""
        ...

    @property
    def snapshots(self) -> SnapshotPort:
        """What saves and restores."""
        ...

    def rights(self, token: str) -> Authorizer | Future[Authorizer]:
        """Return what a token may do; raises ``PermissionDeniedError``."""
        ...

    def copy_with(self, secret: str) -> None:
        """Copy from the primary datacenter with this token."""
        ...

    def use_known(self, known: Mapping[str, Authorizer]) -> None:
        """Take tokens whose rights are known here, whatever servers say."""
        ...

    async def listen(self, closing: contextlib.AsyncExitStack) -> None:
        """Listen, before others hear of this agent; raises ``StartError``."""
        ...

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Begin, once members may be known; raises ``StartError``."""
        ...

    def on_members(self, event: MemberEvent) -> None:
        """Members of the LAN pool changed."""
        ...

    def on_datacenters(self, event: MemberEvent) -> None:
        """Members of the WAN pool changed, which only servers have."""
        ...

    def area_pools(self) -> Iterable[GossipPool]:
        """Return the pools of network areas, which only servers have."""
        ...

    def server_addresses(self) -> Sequence[str]:
        """Return the servers that a client agent asks, by ``IP:PORT``."""
        ...

    def leads(self) -> bool:
        """Whether this agent leads its datacenter."""
        ...

    def may_keep(self) -> bool:
        """Whether answers once given may be given again without asking anew."""
        ...

    def kept_contact_ms(self) -> int:
        """Age of stale answers that may be given again; -1: none may."""
        ...

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return what it adds to the groups of ``info``."""
        ...

    def measured(self, rooms: Collectors) -> Caller:
        """Have itself measured; return the caller that faces are to use."""
        ...

    def reconfigure(self, config: AgentConfig) -> None:
        """Take new limits (reload)."""
        ...

    async def hand_over(self) -> None:
        """Have another server lead, before this agent leaves."""
        ...

    async def drain(self) -> None:
        """Let others finish with this agent, after it has left."""
        ...
