"""The interface that hides whether an agent is a server or a client.

``agent/components.py`` creates the implementation that the configuration selects.
"""

from __future__ import annotations

import contextlib
from asyncio import Future
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.metrics.calls import MeteredCaller
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.calls.views.reads import ViewReads
from pyconsul.config.model import AgentConfig
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.member import MemberEvent
from pyconsul.types.messages import Caller
from pyconsul.types.snapshots import SnapshotService


class AgentDelegate(Protocol):
    """The role-specific part of an agent, implemented for servers and clients."""

    on_leader_change: list[Callable[[bool], None]]
    """Callbacks that run when this agent gains or loses leadership.

    They receive ``True`` if it is now the leader.
    """
    on_failure: list[Callable[[], None]]
    """Callbacks that run after an unrecoverable error, such as a Raft disk failure."""
    on_server: list[Callable[[], None]]
    """Callbacks that run when a server becomes available."""
    signs_agents: bool
    """Whether this agent issues TLS certificates to client agents."""

    @property
    def caller(self) -> Caller:
        """The object that runs this agent's RPC calls or forwards them to a server."""
        ...

    @property
    def views(self) -> ViewReads | None:
        """A client agent's streamed copies of service health, or ``None``."""
        ...

    @property
    def snapshots(self) -> SnapshotService:
        """The component that saves and restores snapshots."""
        ...

    def get_authorizer(self, token: str) -> Authorizer | Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        ...

    def set_replication_token(self, secret: str) -> None:
        """Set the ACL token for replication from the primary datacenter."""
        ...

    def set_local_tokens(self, known: Mapping[str, Authorizer]) -> None:
        """Set the ACL tokens that this agent resolves without asking a server.

        An example is the agent recovery token.
        """
        ...

    async def listen(self, closing: contextlib.AsyncExitStack) -> None:
        """Open the RPC port, or raise ``StartError`` if it cannot be opened.

        This method is called before gossip starts, so that other agents can connect as
        soon as they discover this agent.
        """
        ...

    async def start(self, closing: contextlib.AsyncExitStack) -> None:
        """Start the components that only a server or only a client agent has.

        This is called once the gossip pools are running. The components are stopped
        when the exit stack ``closing`` exits. Raises ``StartError`` if one cannot
        start.
        """
        ...

    def on_members(self, event: MemberEvent) -> None:
        """Handle a membership event of the LAN pool."""
        ...

    def on_datacenters(self, event: MemberEvent) -> None:
        """Handle a membership event of the WAN pool, which only servers join."""
        ...

    def area_pools(self) -> Iterable[GossipPool]:
        """Return the pools of network areas, which only servers have."""
        ...

    def server_addresses(self) -> Sequence[str]:
        """Return the ``IP:PORT`` of each server that a client agent knows."""
        ...

    async def ping_server(self, timeout_s: float) -> None:
        """Ping the preferred server once; raises ``ConsulError`` without a retry."""
        ...

    def recent_elections(self, window_s: float) -> int:
        """Return the number of unplanned leader elections in the last seconds."""
        ...

    def is_leader(self) -> bool:
        """Return whether this agent is the leader of its datacenter."""
        ...

    def can_serve_cached(self) -> bool:
        """Return whether the HTTP API can reuse cached responses without a new read."""
        ...

    def cached_contact_ms(self) -> int:
        """Return the ``X-Consul-LastContact`` value, in ms, for cached stale reads.

        Return -1 if stale reads must not use cached HTTP responses.
        """
        ...

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the ``pyconsul info`` values specific to a server or a client."""
        ...

    def register_metrics(self, collectors: Collectors) -> tuple[Caller, MeteredCaller]:
        """Register the server or client metrics.

        Return the RPC caller for the HTTP and DNS servers, and the part of it that
        counts the calls to a server.
        """
        ...

    def reconfigure(self, config: AgentConfig) -> None:
        """Apply the limits in a reloaded configuration, such as RPC rate limits."""
        ...

    async def prepare_to_stop(self) -> None:
        """Give up the leadership and finish the writes, before a stop without leave."""
        ...

    async def prepare_to_leave(self) -> None:
        """Transfer leadership to another server before this agent leaves."""
        ...

    async def drain(self) -> None:
        """After leaving the cluster, wait for other agents to stop using this agent."""
        ...
