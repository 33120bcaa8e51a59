"""Automatic cluster bootstrapping with ``bootstrap_expect``.

A server with an empty Raft log waits until it sees the expected number of servers. It
then asks those servers for their Raft peers. If no server reports any peers, it
bootstraps a cluster that consists of all these servers. Every server computes the same
initial configuration.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Sequence
from enum import Enum
from typing import Protocol

import msgspec

from pyconsul.endpoints.leader.gossip_pools import Pool, Remote, ServerMember, server_of
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, Timer
from pyconsul.raft.messages import NONVOTER, VOTER, Configuration, Peer
from pyconsul.serf.member import Member, Status
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import EmptyRequest
from pyconsul_client.backoff import backoff_delay

_log = logging.getLogger("server")
ATTEMPTS = 6
RETRY_S = 1.0
"""Seconds before the first retry of a failed request for a server's Raft peers.

The delay doubles with each failed attempt.
"""
RESTART_S = 60.0
"""Seconds before bootstrapping restarts after all peer queries to a server failed.

A membership change restarts it sooner.
"""
PEERS_TIMEOUT_S = 10.0


class Verdict(Enum):
    """The next step for a server that is waiting to bootstrap."""

    WAIT = "wait"
    QUERY_PEERS = "ask"
    CONFLICT = "refused"
    """The servers have conflicting bootstrap settings, so bootstrapping must wait."""


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """The next step for a server that is waiting to bootstrap the cluster.

    ``verdict`` is one of these values:

    - ``WAIT``: the server does nothing yet.
    - ``QUERY_PEERS``: the server queries ``servers``, which are the servers that it
      would bootstrap with.
    - ``CONFLICT``: another server has conflicting bootstrap settings. ``member`` names
      that server, and ``text`` is the message to log.
    """

    verdict: Verdict
    text: str = ""
    member: str = ""
    servers: tuple[ServerMember, ...] = ()


def decide(members: Sequence[Member], datacenter: str, expect: int) -> Decision:
    """Decide whether enough compatible servers are alive to bootstrap.

    ``expect`` is this server's ``bootstrap_expect``.
    """
    servers: list[ServerMember] = []
    voters = 0
    for member in members:
        server = server_of(member, datacenter)
        if server is None or server.status != Status.ALIVE:
            continue
        if server.expect and server.expect != expect:
            return Decision(
                verdict=Verdict.CONFLICT,
                text="Member has a conflicting expect value. All nodes should expect "
                "the same number",
                member=server.name,
            )
        if server.bootstrap:
            return Decision(
                verdict=Verdict.CONFLICT,
                text="Member has bootstrap mode. Expect disabled",
                member=server.name,
            )
        servers.append(server)
        voters += not server.read_replica
    if voters < expect:
        return Decision(verdict=Verdict.WAIT)
    return Decision(verdict=Verdict.QUERY_PEERS, servers=tuple(servers))


def first_configuration(servers: Sequence[ServerMember]) -> Configuration:
    """Return the initial Raft configuration, which is identical on every server."""
    return Configuration(
        servers=tuple(
            Peer(
                id=server.id,
                address=server.address,
                suffrage=NONVOTER if server.read_replica else VOTER,
            )
            for server in sorted(servers, key=lambda server: server.id)
        )
    )


class Bootable(Protocol):
    """The interface of a Raft log that can be bootstrapped while it is empty.

    The Raft driver in ``net/raft/driver.py`` implements it.
    """

    @property
    def has_state(self) -> bool:
        """Whether the log has entries or a snapshot, and so belongs to a cluster."""
        ...

    def bootstrap(self, configuration: Configuration) -> object:
        """Initialize the empty log with this Raft configuration."""
        ...


class Bootstrap:
    """Bootstraps the cluster when ``bootstrap_expect`` servers have joined.

    The owner must call the ``start`` method once the Raft log is writable, and the
    ``on_members`` method on every gossip membership change, even before ``start``. At
    most one bootstrap attempt runs at a time. The ``expect`` attribute holds the number
    of servers to wait for. It becomes 0 when bootstrapping has succeeded or is no
    longer needed.
    """

    def __init__(
        self,
        log: Bootable,
        pool: Pool,
        remote: Remote,
        *,
        datacenter: str,
        node_id: str,
        expect: int,
    ) -> None:
        self._log = log
        self._pool = pool
        self._remote = remote
        self._datacenter = datacenter
        self._node_id = node_id
        self.expect = expect
        self._tasks = Tasks()
        self._restart_timer = Timer()
        self._started = False

    def start(self) -> None:
        """Enable bootstrapping, and attempt it if enough servers are present.

        Call this method after the Raft log has been opened.
        """
        self._started = True
        self.on_members()

    def on_members(self) -> None:
        """Attempt to bootstrap if enough servers are now present."""
        if not self._started or not self.expect:
            return
        if self._tasks.is_running:
            return
        if self._log.has_state:
            self._disable("Raft data found, disabling bootstrap mode")
            return
        decision = decide(self._pool.servers(), self._datacenter, self.expect)
        if decision.verdict is Verdict.CONFLICT:
            _log.error("%s: member=%s", decision.text, decision.member)
        elif decision.verdict is Verdict.QUERY_PEERS:
            self._tasks.start(self._try_bootstrap(decision.servers))

    def stop(self) -> None:
        """Disable bootstrapping and cancel any attempt in progress."""
        self.expect = 0
        self._tasks.cancel()
        self._restart_timer.cancel()

    def _disable(self, text: str) -> None:
        _log.info(text)
        self.expect = 0

    async def _try_bootstrap(self, servers: Sequence[ServerMember]) -> None:
        for server in servers:
            if server.id == self._node_id:
                continue
            peers = await self._peers_of(server)
            if peers is None:
                # Start over at the next membership change, or after this timer.
                self._restart_timer.start(RESTART_S, self.on_members)
                return
            if peers:
                self._disable(
                    "Existing Raft peers reported by server, disabling bootstrap mode: "
                    f"server={server.name}"
                )
                return
        if not self.expect or self._log.has_state:
            return  # A leader has added this server in the meantime.
        configuration = first_configuration(servers)
        addresses = ",".join(peer.address for peer in configuration.servers)
        _log.info(
            "Found expected number of peers, attempting bootstrap: peers=%s", addresses
        )
        try:
            started = self._log.bootstrap(configuration)
            if isinstance(started, asyncio.Future):
                await started
        except ConsulError as error:
            _log.error('Failed to bootstrap cluster: error="%s"', error)
            return
        self.expect = 0

    async def _peers_of(self, server: ServerMember) -> list[str] | None:
        """Query a server's Raft peers with retries; return ``None`` if all fail."""
        query = Operation(
            "bootstrap-peers",
            "Failed to confirm peer status for server (will retry).",
            f"server={server.name}",
            log=_log,
            level=logging.ERROR,
            reveals="node",
        )
        for attempt in range(ATTEMPTS):
            try:
                reply = await self._remote.call(
                    server.address,
                    "Status.Peers",
                    EmptyRequest(),
                    timeout_s=PEERS_TIMEOUT_S,
                )
            except ConsulError as error:
                query.failed(error)
                await asyncio.sleep(backoff_delay(attempt + 1, RETRY_S, math.inf))
            else:
                query.succeeded()
                return list(reply.value)
        return None
