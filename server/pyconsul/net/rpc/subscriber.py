"""Keeps a client agent's views subscribed over one connection to one server.

A *view* is the agent's local copy of a service's instances. The connection exists only
while there are views. It moves to another server if the server fails or lags behind the
leader, and the subscriptions resume there.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from asyncio import Future, Task

from pyconsul.calls.views.view import ServiceView
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.net.rpc.errors import RpcConnectionError
from pyconsul.net.rpc.forwarder import CallPool
from pyconsul.net.rpc.server_choice import choose_server
from pyconsul.net.rpc.server_list import ServerList
from pyconsul.net.rpc.streaming.grpc_client import GrpcClient
from pyconsul.net.rpc.streaming.leader_contact import LeaderContact
from pyconsul.net.rpc.streaming.subscription import Subscription
from pyconsul.net.tls import OutgoingTls, connect_streams
from pyconsul_client.backoff import Backoff
from pyconsul_support.formats.host_port import split_host_port

_log = logging.getLogger("agent.views")

CHECK_S = 15.0
"""Average seconds between checks that the server still has a leader."""
CONNECT_TIMEOUT_S = 30.0
REFUSED_S = 60.0
"""Seconds before a server is tried again that serves RPC but not subscriptions."""
REBALANCE_S = 1800.0
"""Average seconds after which the connection moves to the agent's preferred server."""


class Subscriber:
    """Subscribes to a server's events to keep a client agent's service views current.

    It implements ``EventSource`` and requires a running event loop.
    """

    def __init__(
        self,
        servers: ServerList,
        pool: CallPool,
        tls: OutgoingTls | None,
        datacenter: str,
    ) -> None:
        self._servers = servers
        self._pool = pool
        self._tls = tls
        self._datacenter = datacenter
        self._loop = asyncio.get_running_loop()
        self._usable_at: dict[str, float] = {}
        """The time from which each server that supports subscriptions can be used."""
        self._views: dict[ServiceView, Subscription | None] = {}
        self._address = ""
        self._client: GrpcClient | None = None
        self._contact: LeaderContact | None = None
        self._tasks = Tasks()
        self._wake = asyncio.Event()
        self._must_reconnect = False
        self._is_rejected = False
        """Whether the server has ended a subscription because it is not current."""
        self._unreachable_until = 0.0

    # -- the interface of views

    @property
    def contact_at(self) -> float:
        """The monotonic time when the server last had contact with a leader."""
        return self._contact.contact_at if self._contact else -math.inf

    @property
    def has_leader(self) -> bool:
        """Whether the subscribed server knows a leader."""
        return self._contact is not None and self._contact.has_leader

    @property
    def is_available(self) -> bool:
        """Whether a new subscription is likely to succeed."""
        if self._client is not None:
            return True
        now = self._loop.time()
        return now >= self._unreachable_until and any(
            at <= now for at in self._usable_at.values()
        )

    def refresh_contact(self) -> Future[None] | None:
        """Ask the server when it last heard from the leader, if the known time is old.

        The response updates ``contact_at``. If the current value is too old to use,
        return a future that the caller must wait for. Otherwise return ``None``.
        """
        return self._contact.refresh() if self._contact else None

    def subscribe(self, view: ServiceView) -> None:
        """Keep ``view``, the agent's copy of a service's instances, up to date.

        Updates continue across reconnections until ``unsubscribe`` is called.
        """
        self._views[view] = None
        if self._client is not None:
            self._start(view)
        elif not self._tasks.is_running:
            self._tasks.start(self._run())

    def unsubscribe(self, view: ServiceView) -> None:
        """Stop updating ``view``, the agent's copy of a service's instances."""
        if (subscription := self._views.pop(view, None)) is not None:
            subscription.stop()

    # -- the interface of the agent

    def add_server(self, address: str) -> None:
        """Add a live server that supports subscriptions."""
        self._usable_at[address] = self._unreachable_until = 0.0
        self._wake.set()

    def remove_server(self, address: str) -> None:
        """Stop using a server that has failed or left."""
        self._usable_at.pop(address, None)
        if address == self._address:
            self.reconnect()

    def reconnect(self) -> None:
        """Replace the connection, after a change of TLS settings or of the server."""
        self._must_reconnect = True
        self._wake.set()

    async def stop(self) -> None:
        """Close the connection and accept no more subscriptions."""
        self._usable_at.clear()
        await self._tasks.stop()

    # -- the connection

    async def _run(self) -> None:
        streams = Operation(
            "streaming-subscriptions", "cannot subscribe", log=_log, reveals="node"
        )
        backoff = Backoff(0.25, 10.0, random.random)
        while self._views:
            began = self._loop.time()
            try:
                await self._use_a_server(streams)
            except Exception as error:
                streams.failed(type(error).__name__)
                _log.exception("subscriptions failed")
                self._close_views(all_views=True)
            if self._loop.time() - began > CHECK_S:
                backoff.reset()
            delay_s = backoff.next_delay()
            self._unreachable_until = self._loop.time() + delay_s
            await self._sleep(delay_s)

    async def _use_a_server(self, streams: Operation) -> None:
        """Choose a server and run all subscriptions on it until the connection ends."""
        self._must_reconnect = self._is_rejected = False
        now = self._loop.time()
        addresses = self._servers.addresses
        usable = [
            server
            for server in addresses
            if self._usable_at.get(server, math.inf) <= now
        ]
        chosen = await choose_server(self._pool, usable)
        if chosen is None:
            # Views outlast an outage, but not while RPC could give current data.
            others = [server for server in addresses if server not in usable]
            other = await choose_server(self._pool, others)
            self._close_views(all_views=other is not None)
            return
        address, contact = chosen
        try:
            client = await self._connect(address)
        except OSError as error:
            streams.failed(f"server {address}: {error}")
            await asyncio.shield(contact.probe())
            if address in self._usable_at and contact.error is None:
                self._usable_at[address] = self._loop.time() + REFUSED_S
            self._close_views(all_views=False)
            return
        streams.succeeded()
        self._address, self._client, self._contact = address, client, contact
        receiving = self._loop.create_task(client.run())
        receiving.add_done_callback(lambda _: self._wake.set())
        try:
            await await_sliced(self._start_all())
            await self._supervise(receiving, contact)
        finally:
            self._address, self._client, self._contact = "", None, None
            client.close()
            for view, subscription in list(self._views.items()):
                self._views[view] = None
                if subscription is not None:
                    subscription.stop()
            receiving.cancel()
            (outcome,) = await asyncio.gather(receiving, return_exceptions=True)
        if isinstance(outcome, OSError):
            _log.warning(
                "subscriptions interrupted: server=%s error=%s",
                address,
                str(outcome) or "timeout",
            )
        elif isinstance(outcome, Exception):
            raise outcome

    async def _connect(self, address: str) -> GrpcClient:
        host, port = split_host_port(address)
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            client = GrpcClient(*await connect_streams(host, port, self._tls))
            try:
                await client.handshake()
            except BaseException:
                client.close()
                raise
        return client

    async def _supervise(self, receiving: Task[None], contact: LeaderContact) -> None:
        """Wait until the connection to the current server should be closed.

        The method returns in each of these cases:

        - The connection is lost or has no subscriptions.
        - A reconnect or a rebalance is due.
        - The server does not keep up with a leader, but another server does.
        """
        rebalance_at = self._loop.time() + REBALANCE_S * random.uniform(0.5, 1.5)
        had_leader = contact.has_leader
        while True:
            check_s = CHECK_S if contact.has_leader else CHECK_S / 5
            is_due = await self._sleep(check_s * random.uniform(0.75, 1.25))
            if receiving.done() or self._must_reconnect or not self._views:
                return
            is_rejected, self._is_rejected = self._is_rejected, False
            if not (is_due or is_rejected):
                continue
            is_preferred = self._servers.first == self._address
            if not is_preferred and self._loop.time() > rebalance_at:
                return
            probe = asyncio.shield(contact.probe())
            await asyncio.wait((probe, receiving), return_when=asyncio.FIRST_COMPLETED)
            if isinstance(contact.error, RpcConnectionError) or receiving.done():
                return
            if had_leader and not contact.has_leader:
                await await_sliced(self._invalidate_responses())
            had_leader = contact.has_leader
            # A server that is still catching up lets the leader answer the probe.
            if is_rejected or not contact.has_leader:
                others = [
                    address for address in self._usable_at if address != self._address
                ]
                better = await choose_server(self._pool, others)
                if better is not None and better[1].has_leader:
                    self._servers.move_to_end(self._address)
                    return

    def _invalidate_responses(self) -> SlicedWork[None]:
        """Drop the cached responses, which still claim that the views are current."""
        for view in list(self._views):
            view.notify()
            yield

    def _on_rejected(self) -> None:
        self._is_rejected = True
        self._wake.set()

    async def _sleep(self, seconds: float) -> bool:
        """Sleep for ``seconds``, or until this subscriber is woken by a change.

        Return ``True`` if the full time has passed, and ``False`` if it was woken.
        """
        try:
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        except TimeoutError:
            return True
        self._wake.clear()
        return False

    def _start_all(self) -> SlicedWork[None]:
        for view in list(self._views):
            if view in self._views and self._views[view] is None:
                self._start(view)
            yield

    def _start(self, view: ServiceView) -> None:
        assert self._client is not None
        assert self._contact is not None
        subscription = Subscription(
            view, self._client, self._contact, self._datacenter, self._on_rejected
        )
        self._views[view] = subscription
        subscription.start()

    def _close_views(self, *, all_views: bool) -> None:
        """Close the service views, so that their queries fall back to ordinary RPC.

        If ``all_views`` is false, only the views that have no data yet are closed.
        """
        for view in list(self._views):
            if all_views or not view.index:
                view.close()
