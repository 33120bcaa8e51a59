"""What a handover does to the components of a client agent, on both of its sides."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING

import msgspec

from pyconsul.agent.restart.channel import HandoverError
from pyconsul.agent.restart.messages import Offer, State, Status
from pyconsul.agent.restart.successor import identity
from pyconsul.types.errors import ConsulError, StartError
from pyconsul.types.messages import EmptyRequest

if TYPE_CHECKING:
    from pyconsul.agent.api.agent import Agent
    from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient
    from pyconsul.agent.cluster.client import ClientDelegate
    from pyconsul.agent.cluster.pools import Pools
    from pyconsul.agent.listeners import Listeners
    from pyconsul.agent.watches.configured import ConfiguredWatches
    from pyconsul.agent.xds.server import XdsServer
    from pyconsul_support.system.listen import ListeningSockets

PING_S = 3.0
"""Seconds that each server has to respond to the new program."""
_POLL_S = 0.002
_REQUEST = "an HTTP request"


class BusyError(HandoverError):
    """Some work has not finished in time."""


class Parts(msgspec.Struct, kw_only=True):
    """The components whose sockets or state outlast a restart."""

    agent: Agent
    client: ClientDelegate
    pools: Pools
    listeners: Listeners
    xds: XdsServer
    watches: ConfiguredWatches
    certificate: AutoEncryptClient | None
    sockets: ListeningSockets
    report_uses: Callable[[], Awaitable[None]] | None
    """Sends what the ACL advice has recorded."""

    # -- the agent that serves

    def offer(self, lock: int) -> Offer:
        """Return what the successor needs to prepare."""
        return Offer(
            identity=identity(self.agent.config),
            lock=lock,
            listeners=[(key, sock.fileno()) for key, sock in self.sockets.kept.items()],
            servers=list(self.client.server_addresses()),
            tokens=self.agent.tokens.set_through_api(),
            certificate=self.certificate and self.certificate.state(),
        )

    async def pause(self, deadline: float, undo: contextlib.AsyncExitStack) -> None:
        """Stop taking requests and finish the others; raises ``BusyError``.

        ``undo`` lets the agent serve again. TLS is first, because it takes longest.
        """
        http = self.listeners.http
        for ttl in self.agent.ttl_runners():
            ttl.pause()
        undo.callback(lambda: [ttl.resume() for ttl in self.agent.ttl_runners()])
        http.pause_tls()
        undo.push_async_callback(http.resume)
        await until(lambda: _REQUEST * http.wind_down(plain=False), deadline)
        http.pause_plain()
        await until(lambda: _REQUEST * http.wind_down(plain=True), deadline)
        for server in self.listeners.dns.values():
            server.pause()
            undo.push_async_callback(server.resume)
        timed = self.agent.timed_runners()
        for runner in timed:
            runner.pause()
        undo.callback(lambda: [runner.resume() for runner in timed])
        self.agent.remote_exec.set_paused(True)
        undo.callback(self.agent.remote_exec.set_paused, False)

    def running_handler(self) -> str:
        """Name a watch handler that runs, or return ``""``."""
        return "a watch handler" * self.watches.is_handling

    def unfinished(self) -> str:
        """Name some work that no other process could continue, or return ``""``."""
        agent, http = self.agent, self.listeners.http
        sinks = http.audit.sinks if http.audit is not None else ()
        dns = self.listeners.dns.values()
        work = {
            _REQUEST: http.wind_down(plain=True),
            "a DNS response": any(server.is_writing for server in dns),
            "a health check": any(one.is_probing for one in agent.timed_runners()),
            "a write of an exec job": agent.remote_exec.is_busy,
            "a write to the catalog": agent.sync.is_writing,
            "a write to data_dir": not self.pools.lan.flush_snapshot()
            or agent.is_saving,
            "a write to the audit log": any(sink.queued_bytes for sink in sinks),
        }
        return next(filter(work.get, work), self.running_handler())

    def state(self, restart: Status, must_reload: bool) -> State:
        """Return the agent's state, in the step in which nothing is ``unfinished``."""
        return State(
            restart=restart,
            must_reload=must_reload,
            gossip=self.pools.lan.local_state(),
            tokens=self.agent.tokens.set_through_api(),
            checks=self.agent.check_states(),
            events=self.agent.event_log.entries(),
            watches=self.watches.states(),
            jobs=self.agent.remote_exec.states(),
            http=self.listeners.http.idle_connections(),
            dns=[(key, server.state()) for key, server in self.listeners.dns.items()],
        )

    # -- the successor

    async def prepare(self, offer: Offer, *, is_bridge: bool) -> None:
        """Take the steps that are slow or likely to fail; raises ``ConsulError``."""
        self.watches.is_enabled = self.agent.remote_exec.runs_commands = not is_bridge
        self._reserve_ports(offer)
        if (audit := self.listeners.http.audit) is not None:
            audit.continues = True
        self.agent.tokens.restore(offer.tokens)
        if self.certificate is not None:
            if is_bridge:
                await self.certificate.verify_settings(offer.servers)
            if offer.certificate is not None:
                self.certificate.restore(offer.certificate)
            await self.certificate.fetch_initial()
        # The bridge has shown that the settings work, and must not serve for ever.
        with (
            contextlib.nullcontext() if is_bridge else contextlib.suppress(ConsulError)
        ):
            await self._reach_server(offer.servers)

    def _reserve_ports(self, offer: Offer) -> None:
        try:
            self.listeners.reserve()
            self.xds.reserve()
        except StartError as error:
            if not any(f":{key.port}: " in str(error) for key, _ in offer.listeners):
                raise
            raise StartError(
                f"{error}. The running agent has that port with another address or "
                "protocol; stop and start the agent"
            ) from None

    async def _reach_server(self, servers: list[str]) -> None:
        """Connect to a server, and move it to the front.

        Without one, the new process could not replace the old one's caches.
        """
        failure = None
        for address in list(servers):
            try:
                await self.client.rpc_pool.call(
                    address, "Status.Ping", EmptyRequest(), timeout_s=PING_S
                )
            except ConsulError as error:
                failure = failure or error
            else:
                servers.sort(key=lambda other: other != address)
                return
        if failure is not None:
            raise StartError(f"the new program reaches no server: {failure}")

    def restore_before_start(self, state: State) -> None:
        """Restore what loading the services and receiving gossip depend on."""
        self.agent.tokens.restore(state.tokens)
        for event, is_missed in state.events:
            self.agent.event_log.add(event, is_missed=is_missed)
        self.watches.restore(state.watches)

    async def restore_after_start(self, offer: Offer, state: State) -> None:
        """Restore the checks and the members, before anything is synced or served."""
        self.agent.restore_checks(state.checks)
        await self.pools.lan.merge_state(state.gossip)
        self.pools.postpone_first_joins()
        for address in offer.servers[:1]:
            self.client.caller.servers.move_to_front(address)
        self.listeners.http.expect_backlog()

    @contextlib.contextmanager
    def keeping_tokens(self) -> Generator[None]:
        """Keep a repeated reload from dropping the unsaved tokens."""
        tokens = self.agent.tokens.set_through_api()
        yield
        self.agent.tokens.restore(tokens)

    async def adopt(self, state: State) -> None:
        """Continue the jobs, queries and connections, once the listeners are open."""
        self.sockets.close_unused()
        may_start = not self.agent.config.disable_remote_exec
        self.agent.remote_exec.restore(
            job for job in state.jobs if job.pid or may_start
        )
        for key, dns in state.dns:
            if (server := self.listeners.dns.get(key)) is not None:
                await server.adopt(dns)
            else:
                for number, _ in dns.connections:
                    os.close(number)
        adopt = self.listeners.http.adopt
        await asyncio.gather(
            *(adopt(socket.socket(fileno=number)) for number in state.http),
            return_exceptions=True,  # A client might have gone.
        )


async def until(unfinished: Callable[[], str], deadline: float) -> None:
    """Return in the step of the event loop in which ``unfinished`` returns ``""``.

    Raises ``BusyError`` with its result at the event loop's time ``deadline``.
    """
    while True:
        # A connection or signal that has just arrived needs some steps to show.
        for _ in range(4):
            await asyncio.sleep(0)
        if not (work := unfinished()):
            return
        if asyncio.get_running_loop().time() >= deadline:
            raise BusyError(f"{work} has not finished")
        await asyncio.sleep(_POLL_S)
