"""The ``Caller`` of a client agent, which sends requests to the servers by RPC.

Identical reads are coalesced (``calls/coalescing.py``), so a thousand identical
blocking queries cost the server only one request.
"""

from __future__ import annotations

import asyncio
import logging
import math
from asyncio import Future
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from pyconsul.calls.coalescing import ReadCoalescer
from pyconsul.calls.forwarding import (
    RPC_HOLD_TIMEOUT_S,
    ForwardedCall,
    ForwardedCalls,
    RpcTimeouts,
)
from pyconsul.calls.methods import (
    READ_METHODS,
)
from pyconsul.endpoints.newer_fields import check_call
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.lib.tasks import Tasks, Timer
from pyconsul.lib.token_bucket import TokenBucket
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.server_choice import choose_server
from pyconsul.net.rpc.server_list import ServerList
from pyconsul.types.errors import ConsulError, NoServersError, TooManyRequestsError
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul_support.limits import Limit
from pyconsul_support.timeouts import relayed

log = logging.getLogger("pyconsul.router")

PING_METHOD = "Status.Ping"
PING_TIMEOUT_S = 5.0
SETTLE_S = 1.0
"""Seconds after learning of its first server from which an agent keeps its server.

Servers that join later might still be catching up with the leader.
"""
CHECK_PAUSE_S = 5.0
"""The minimum seconds between two searches for a server that is more current."""
RATE_TEXT = "RPC rate limit exceeded"
RATE = Limit(-1, "client_rpc")
"""RPCs per second from a client agent to its servers (`limits.rpc_rate`); additional
requests get HTTP 429.
"""


class ClientCaller:
    """Sends a client agent's RPCs to the servers; requires a running event loop.

    ``reads`` lists the RPC methods that are safe to retry. ``rate`` is the limit in
    calls per second (``limits.rpc_rate``), or ``inf`` for no limit. ``burst`` is
    ``limits.rpc_max_burst``. ``nodes`` returns the size of the gossip pool, which
    determines the rebalancing interval. ``has_received`` is the pool's method of that
    name.
    """

    def __init__(
        self,
        pool: CallPool,
        *,
        random: Random | None = None,
        hold_s: float = RPC_HOLD_TIMEOUT_S,
        rate: float = math.inf,
        burst: int = 1000,
        nodes: Callable[[], int] = lambda: 1,
        times: RpcTimeouts | None = None,
        datacenter: str = "",
        has_received: Callable[[str, float], bool] = lambda address, since: False,
    ) -> None:
        random = random or Random()
        self._pool = pool
        self._has_received = has_received
        self._hold_s = hold_s
        self.times = times or RpcTimeouts()
        """The timeouts for RPC responses."""
        self._nodes = nodes
        self._bucket: TokenBucket | None = None
        self._timer = Timer()
        self._pinging = Tasks()
        self._checking = Tasks()
        self._moving = Tasks()
        self._is_check_due = False
        self._are_pings_outdated = False
        self._settled_at = math.inf
        self._stopped = False
        self.servers = ServerList(random)
        self.older_servers = OlderServers(tuple)
        """This datacenter's servers that would drop the fields of Consul 1.11 and
        later.

        They also affect calls to other datacenters, because local servers relay those.
        """
        self.on_server: list[Callable[[], None]] = []
        """Callbacks that run when a server is added, so that failed calls can retry."""
        self.on_move: list[Callable[[], None]] = []
        """Callbacks that run when the agent has moved to a new read replica."""
        self.routed = ForwardedCalls(
            self, random, hold_s, self.times, datacenter, verifies_index=True
        )
        self.routed.on_no_leader = self._check_server
        self.routed.local_servers = lambda: self.servers.addresses
        start_read = partial(self.routed.start, repeats=True)
        self.shared = ReadCoalescer(start_read, random, hold_s, self.times)
        self.reconfigure(rate=rate, burst=burst)

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Send an RPC to a server and return its reply or a future of the reply.

        Raises ``TooManyRequestsError`` if the rate limit is exceeded, and
        ``NoServersError`` if no server is known.
        """
        if self._bucket is not None and not self._bucket.try_acquire():
            RATE.reached()
            raise TooManyRequestsError(RATE_TEXT)
        if not self.servers.first or self._stopped:
            raise NoServersError
        if method in READ_METHODS:
            return self.shared.call(method, args)
        return self.routed.start(method, args)

    def reconfigure(self, *, rate: float, burst: int) -> None:
        """Apply a new rate limit after a configuration reload."""
        limited = math.isfinite(rate) and rate >= 0
        clock = asyncio.get_running_loop().time
        self._bucket = TokenBucket(rate, burst, clock) if limited else None

    # -- membership updates from gossip

    def add_server(self, name: str, address: str, *, is_replica: bool = False) -> None:
        """Add or update a live server; ``address`` is its RPC address."""
        now = asyncio.get_running_loop().time()
        if not self.servers:
            self._settled_at = now + SETTLE_S
        is_settled, count = now >= self._settled_at, len(self.servers)
        old = self.servers.add(name, address, keep_first=is_settled)
        # Voters wait for a rebalance, or a rolling restart would keep moving agents.
        if is_replica and is_settled and len(self.servers) > count:
            self._plan_move(address)
        if old:
            self.routed.abandon_server(old)
        self.retry_servers()
        for callback in list(self.on_server):
            callback()

    def inherit_servers(self, addresses: Sequence[str]) -> None:
        """Use the servers of the process before a restart, until gossip names them."""
        self.servers.inherit(addresses)
        if addresses:
            self.servers.move_to_front(addresses[0])
            self._settled_at = asyncio.get_running_loop().time()

    def retry_servers(self) -> None:
        """Disregard failed and pending pings, because a server or TLS has changed."""
        self._are_pings_outdated = True
        self.servers.offline = False
        self.routed.wake()

    def remove_server(self, name: str) -> None:
        """Remove a server that failed or left, and retry its calls elsewhere."""
        address = self.servers.remove(name)
        if address:
            self.routed.abandon_server(address)

    # -- spreading over new read replicas

    def _plan_move(self, address: str) -> None:
        delay_s = self.servers.move_after_s(self._nodes())
        if delay_s is not None and not self._stopped:
            # The later choice wins, so replicas that join together get equal shares.
            self._moving.cancel()
            self._moving.start(self._move(address, delay_s))

    async def _move(self, address: str, delay_s: float) -> None:
        """Prefer a new replica after ``delay_s``, or once it keeps up with a leader."""
        await asyncio.sleep(delay_s)
        while address in self.servers.addresses:
            chosen = await choose_server(self._pool, [address])
            if chosen is not None and chosen[1].has_leader:
                log.info("router: moving to a new read replica: to=%s", address)
                self.servers.move_to_front(address)
                for callback in self.on_move:
                    callback()
                return
            await asyncio.sleep(self.servers.move_stagger_s(self._nodes()))

    # -- leaving a server that lags

    def _check_server(self) -> None:
        """Leave the preferred server if it lags and another server does not."""
        if self._stopped or len(self.servers) < 2:
            return
        self._is_check_due = True
        if not self._checking.is_running:
            self._checking.start(self._run_checks())

    async def _run_checks(self) -> None:
        while self._is_check_due:
            self._is_check_due = False
            old = self.servers.first
            chosen = await choose_server(self._pool, self.servers.addresses)
            if chosen is not None and chosen[0] != old:
                log.info(
                    "router: leaving a lagging server: from=%s to=%s", old, chosen[0]
                )
                self.servers.move_to_front(chosen[0])
                for call in self.routed.in_flight:
                    if call.address == old and getattr(call.args, "allow_stale", False):
                        call.stop_blocking()  # The last reply came from the old server.
                self.routed.retry_elsewhere(old)
            await asyncio.sleep(CHECK_PAUSE_S)

    # -- rebalancing

    def start(self) -> None:
        """Start rebalancing periodically across the servers."""
        self._arm()

    def stop(self) -> None:
        """Stop sending RPCs and fail the pending calls."""
        self._stopped = True
        self._timer.cancel()
        self._pinging.cancel()
        self._checking.cancel()
        self._moving.cancel()
        self.routed.stop()

    def _arm(self) -> None:
        delay = self.servers.rebalance_after_s(self._nodes())
        self._timer.start(delay, self._begin)

    def _begin(self) -> None:
        if not self._stopped:
            pinging = self._pinging.start(self.rebalance())
            # A server that lags still responds to pings.
            pinging.add_done_callback(lambda _: self._check_server())

    async def rebalance(self) -> None:
        """Choose a new preferred server, to spread client agents across the servers.

        The servers are pinged in random order, and the first server that responds moves
        to the front of the server list.
        """
        order = self.servers.shuffle()
        self._are_pings_outdated = False
        healthy = ""
        for address in order:
            if await self._ping(address):
                healthy = address
                break
        before = self.servers.offline
        if healthy or not self._are_pings_outdated:
            self.servers.finish_rebalance(order, healthy)
        if self.servers.offline and not before:
            log.warning("router: no server responded to a ping: servers=%d", len(order))
        if not self._stopped:
            self._arm()

    async def _ping(self, address: str) -> bool:
        clock = asyncio.get_running_loop().time
        sent_at = clock()
        try:
            await self._pool.call(
                address, PING_METHOD, EmptyRequest(), timeout_s=PING_TIMEOUT_S
            )
        except ConsulError as error:
            log.debug("router: ping failed: server=%s: %s", address, error)
            # The ping can time out behind this agent's own calls to a live server.
            has_timed_out = clock() - sent_at >= PING_TIMEOUT_S
            return has_timed_out and self._has_received(address, sent_at)
        return True

    # -- the ``Target`` of forwarded calls

    def send(self, call: ForwardedCall) -> Future[Reply] | None:
        """Send a call to the preferred server and return the future of its reply.

        If no server is known, a first attempt raises ``NoServersError``. A retry
        returns ``None`` instead, which makes the call wait for a server.
        """
        address = call.address = self.servers.first
        if not address:
            if not call.tries:
                raise NoServersError
            return None
        if self.older_servers.behind:
            check_call(self.older_servers, call.method, call.args)
        timeout_s = self.times.timeout_s(call.args, self._hold_s)
        if call.args.datacenter not in ("", self.routed.datacenter):
            timeout_s = relayed(timeout_s)
        return self._pool.call(address, call.method, call.args, timeout_s=timeout_s)

    def lost(self, call: ForwardedCall) -> bool:
        """Move the server of a failed call to the end of the server list.

        Return whether a server remains that the call has not tried.
        """
        servers = self.servers
        servers.fail(call.address)
        return call.tries < len(servers)
