"""Forward RPCs to the servers of other datacenters.

Gossip provides the servers' addresses, but only a request shows whether a server is
reachable. An unresponsive server is skipped until it responds to a ping, so a broken
link delays only the request that discovers it. Requests are forwarded unchanged,
because any server can forward them to its own leader. A server that reports no leader
might be partitioned from its peers, so later requests go to the other servers.
"""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future, Task
from collections.abc import Coroutine
from functools import partial
from random import Random
from typing import Any, cast

from msgspec.structs import replace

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
from pyconsul.lib.futures import succeed, then
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import wait_for_event
from pyconsul.net.gateway_dialer import ATTEMPT_S
from pyconsul.net.rpc.client_caller import PING_METHOD
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.pool import RpcPoolLimits
from pyconsul.net.rpc.server_list import ServerList
from pyconsul.types.errors import (
    ConsulError,
    NoPathToDatacenterError,
    is_no_leader,
)
from pyconsul.types.messages import EmptyRequest, Reply
from pyconsul.yamux.events import YamuxSettings
from pyconsul_client.backoff import Backoff
from pyconsul_support.timeouts import IdleTimeout

log = logging.getLogger("pyconsul.wan")

PING_S = IdleTimeout(10.0)
PING_BACKOFF_MIN_S, PING_BACKOFF_MAX_S = 0.5, 1.0
"""Bounds of the exponential backoff between pings of an unresponsive server."""
PORT_LINGER_S = 0.02
"""Seconds to wait before repeating a first ping that failed immediately.

A killed server process can keep its port open for this long.
"""
FIRST_PING_WAIT_S = 0.1
"""Seconds that requests wait for the first ping of a server that has just failed.

The ping shows whether the server is reachable again or why it is not.
"""

WAN_LIMITS = RpcPoolLimits(
    dial_timeout_s=5.0,
    dial_doubt_s=0.9,
    idle_s=86_400.0,
    tick_s=0.1,
    silence_s=0.2,
    doubt_s=0.6,
    yamux=YamuxSettings(
        keepalive_s=5.0, keepalive_timeout_s=5.0, keepalive_round_trips=4.5
    ),
)
"""The timeouts of the RPC connection pool for other datacenters.

TCP retransmits a lost packet after one RTT plus 0.2 s, and again after twice that time.
A server that is silent for longer than those two losses is skipped, and its reads move
to another server. That fails no request.

Closing the connection fails the writes in flight, so it waits for five seconds. That
also covers a paused process, and two lost packets during a dial. Idle connections are
kept, because a new one costs round trips.
"""
GATEWAY_LIMITS = replace(WAN_LIMITS, dial_timeout_s=2 * ATTEMPT_S)
"""The same for connections through mesh gateways, with time to try a second gateway."""


class WanCaller:
    """Sends RPCs to the servers of other datacenters; requires a running event loop."""

    def __init__(
        self, pool: CallPool, random: Random, times: RpcTimeouts | None = None
    ) -> None:
        self.times = times or RpcTimeouts()
        self.calls = 0
        self._pool = pool
        self._random = random
        self._servers: dict[str, ServerList] = {}
        self._unresponsive: dict[str, _UnresponsiveServer] = {}
        """The servers that did not respond to their last request, by address."""
        # Remote servers hold requests while they have no leader, so hold time is 0.
        self._routed = ForwardedCalls(
            self, random, 0.0, self.times, "", verifies_index=True
        )
        self._shared = ReadCoalescer(self._start_read, random, 0.0, self.times)

    def call(self, method: str, args: Any) -> Future[Reply]:
        """Send an RPC to a server in ``args.datacenter``.

        Raises ``NoPathToDatacenterError`` if that datacenter has no known server.
        """
        if args.datacenter not in self._servers:
            raise NoPathToDatacenterError
        self.calls += 1
        if method in READ_METHODS:
            return self._shared.call(method, args)
        return self._routed.start(method, args)

    def address_in(self, datacenter: str) -> str:
        """Return the RPC address of the preferred server in a datacenter.

        Responsive servers are preferred. Return ``""`` if the datacenter has no known
        server.
        """
        servers = self._servers.get(datacenter)
        if servers is None:
            return ""
        return min(servers.addresses, key=self._rank)

    def stop(self) -> None:
        """Stop sending RPCs and fail the pending calls."""
        self._servers.clear()
        for address in list(self._unresponsive):
            self._leave(address)
        self._routed.stop()

    # -- membership updates from gossip

    def add_server(self, datacenter: str, name: str, address: str) -> None:
        """Add or update a live server; ``address`` is its RPC address."""
        servers = self._servers.get(datacenter)
        if servers is None:
            servers = self._servers[datacenter] = ServerList(self._random)
        if old := servers.add(name, address):
            self._leave(old)
        if silent := self._unresponsive.get(address):
            silent.again.set()

    def deprioritize_server(self, datacenter: str, name: str) -> None:
        """Move a server that gossip reports as failed to the end of the server list.

        The server is not removed, because it might still respond to RPCs.
        """
        if servers := self._servers.get(datacenter):
            servers.put_last(name)

    def remove_server(self, datacenter: str, name: str) -> None:
        """Remove a server that has left the WAN pool."""
        servers = self._servers.get(datacenter)
        if servers is None:
            return
        address = servers.remove(name)
        if not servers:
            del self._servers[datacenter]
        if address:
            self._leave(address)

    def _leave(self, address: str) -> None:
        """Stop sending pings and RPCs to the address of a removed server.

        This does nothing if another known server has the same address.
        """
        if self._knows(address):
            return
        if silent := self._unresponsive.pop(address, None):
            silent.task.cancel()
            succeed(silent.first_ping, None)
        self._routed.abandon_server(address)

    # -- calls

    def _start_read(self, method: str, args: Any) -> Future[Reply]:
        return self._routed.start(method, args, repeats=True)

    def send(self, call: ForwardedCall) -> Future[Reply]:
        """Send a call to the preferred server of the call's datacenter.

        If the connections to all its servers have failed, raise the preferred server's
        last connection error.
        """
        if call.args.datacenter not in self._servers:
            raise NoPathToDatacenterError
        address = self.address_in(call.args.datacenter)
        silent = self._unresponsive.get(address)
        if silent is not None and silent.error is not None:
            if silent.first_ping.done():
                raise silent.error
            return then(silent.first_ping, lambda _: self.send(call))
        call.address = address
        # The margin covers the round trip, and an election in that datacenter.
        timeout_s = self.times.timeout_s(call.args, RPC_HOLD_TIMEOUT_S)
        response = self._pool.call(address, call.method, call.args, timeout_s=timeout_s)
        response.add_done_callback(
            partial(self._on_call_done, call.args.datacenter, address)
        )
        return response

    def lost(self, call: ForwardedCall) -> bool:
        """Return whether a failed call can be retried on another responsive server."""
        servers = self._servers.get(call.args.datacenter)
        return (
            servers is not None
            and call.tries <= len(servers)
            and any(map(self._is_responsive, servers.addresses))
        )

    def _is_responsive(self, address: str) -> bool:
        return address not in self._unresponsive

    def _rank(self, address: str) -> int:
        """Return the sort key for choosing a server; lower is better.

        It is 0 if the server is responsive, 1 if it is connected but does not respond,
        and 2 if its connection failed.
        """
        silent = self._unresponsive.get(address)
        return 0 if silent is None else 1 if silent.error is None else 2

    def suspect(self, address: str) -> None:
        """Mark a server as unresponsive while keeping its connection open.

        The calls in flight to that server are retried on other servers of its
        datacenter, if any of them is responsive.
        """
        if address in self._unresponsive:
            return
        for servers in self._servers.values():
            if address in servers.addresses:
                self._unresponsive[address] = _UnresponsiveServer(
                    self._ping_until_responsive(address)
                )
                if any(map(self._is_responsive, servers.addresses)):
                    self._routed.retry_elsewhere(address)
                return

    def _on_call_done(
        self, datacenter: str, address: str, response: Future[Reply]
    ) -> None:
        """Deprioritize a server if a call finds it unreachable or without a leader."""
        if response.cancelled():
            return
        if _has_no_leader(response) and (servers := self._servers.get(datacenter)):
            # The call is not retried, because each server would hold it for seconds.
            servers.move_to_end(address)
        if not _is_broken(response.exception()):
            return
        silent = self._unresponsive.get(address)
        if silent is None and self._knows(address):
            silent = self._unresponsive[address] = _UnresponsiveServer(
                self._ping_until_responsive(address)
            )
        if silent is not None:
            silent.mark_failed(address, cast(ConsulError, response.exception()))

    def _knows(self, address: str) -> bool:
        return any(address in server.addresses for server in self._servers.values())

    async def _ping_until_responsive(self, address: str) -> None:
        """Ping a server, with backoff, until it responds."""
        pings = Operation("wan-server", "", f"server={address}", reveals="node")
        backoff, dying = Backoff(PING_BACKOFF_MIN_S, PING_BACKOFF_MAX_S), True
        loop = asyncio.get_running_loop()
        while True:
            silent = self._unresponsive[address]
            silent.again.clear()
            sent_at = loop.time()
            try:
                await self._pool.call(
                    address, PING_METHOD, EmptyRequest(), timeout_s=PING_S
                )
            except ConsulError as error:
                if dying and loop.time() - sent_at < PORT_LINGER_S:
                    dying = False
                    await asyncio.sleep(PORT_LINGER_S)
                    continue
                if _is_broken(error):
                    silent.mark_failed(address, error)
                    pings.failed(error)
                    succeed(silent.first_ping, None)
                    await wait_for_event(silent.again, backoff.next_delay())
                    continue
            if silent.error is not None:
                log.info("wan: server is responding again: server=%s", address)
            del self._unresponsive[address]
            succeed(silent.first_ping, None)
            return


class _UnresponsiveServer:
    """The state of an unresponsive server, including the task that pings it."""

    def __init__(self, reviving: Coroutine[Any, Any, None]) -> None:
        loop = asyncio.get_running_loop()
        self.error: ConsulError | None = None
        """The last connection error, or ``None`` while the connection is open."""
        self.first_ping: Future[None] = loop.create_future()
        """Resolves after the first ping, or after ``FIRST_PING_WAIT_S`` at the
        latest."""
        loop.call_later(FIRST_PING_WAIT_S, succeed, self.first_ping, None)
        self.again = asyncio.Event()
        """An event that triggers a ping as soon as gossip reports the server alive."""
        self.task: Task[None] = loop.create_task(reviving)

    def mark_failed(self, address: str, error: ConsulError) -> None:
        """Record that the RPC connection to the unresponsive server has failed."""
        if self.error is None:
            text = 'wan: server is not responding: server=%s error="%s"'
            log.warning(text, address, error)
        self.error = error


def _has_no_leader(response: Future[Reply]) -> bool:
    """Return whether a response shows that its server does not know a leader."""
    error = response.exception()
    if error is None:
        return not response.result().known_leader
    return is_no_leader(error)


def _is_broken(error: BaseException | None) -> bool:
    """Return whether ``error`` is a connection failure, not a server's response."""
    return getattr(error, "sent", None) is not None
