"""What a handover does to the components of a client agent, on both of its sides."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING

import msgspec

from pyconsul.agent.restart import earlier_ports
from pyconsul.agent.restart.messages import Offer, Ready, State, Status
from pyconsul.agent.restart.outage import join_addresses, require_cache_sources
from pyconsul.agent.restart.successor import identity
from pyconsul.types.errors import ConsulError, StartError
from pyconsul.types.messages import EmptyRequest

if TYPE_CHECKING:
    from pyconsul.agent.api.info import FullAgent
    from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient
    from pyconsul.agent.cluster.client import ClientDelegate
    from pyconsul.agent.cluster.pools import Pools
    from pyconsul.agent.listeners import Listeners
    from pyconsul.agent.watches.configured import ConfiguredWatches
    from pyconsul.agent.xds.server import XdsServer
    from pyconsul_support.system.listen import ListeningSockets

PING_S = 3.0
"""Seconds that each server has to respond to the new program."""


class Parts(msgspec.Struct, kw_only=True):
    """The components whose sockets or state outlast a restart."""

    agent: FullAgent
    client: ClientDelegate
    pools: Pools
    listeners: Listeners
    xds: XdsServer
    watches: ConfiguredWatches
    certificate: AutoEncryptClient | None
    sockets: ListeningSockets
    report_uses: Callable[[], Awaitable[None]] | None
    """Sends what the ACL advice has recorded."""
    catalog_ports: dict[str, int] = {}
    """The catalog's sidecar ports, if the agent that serves does not send its own."""

    # -- the agent that serves

    def offer(self, lock: int) -> Offer:
        """Return what the successor needs to prepare."""
        queries = [self.listeners.http.app.agent_cache]
        queries += (server.query_cache for server in self.listeners.dns.values())
        from_leader = {
            "cached queries": any(
                one.has_replies(needs_leader=True) for one in queries
            ),
            "Envoy's configuration": self.xds.has_inputs,
        }
        from_any_server = {
            "ACL tokens": self.client.has_tokens,
            "service health": self.client.has_views,
            "intentions": self.agent.authorization.has_intentions,
            "cached stale queries": any(
                one.has_replies(needs_leader=False) for one in queries
            ),
        }
        return Offer(
            identity=identity(self.agent.config),
            lock=lock,
            listeners=[(key, sock.fileno()) for key, sock in self.sockets.kept.items()],
            servers=list(self.client.server_addresses()),
            tokens=self.agent.tokens.set_through_api(),
            certificate=self.certificate and self.certificate.state(),
            leader_caches=list(filter(from_leader.get, from_leader)),
            stale_caches=list(filter(from_any_server.get, from_any_server)),
            join_addresses=join_addresses(self.agent.config),
            sends_ports=True,
        )

    def state(self, restart: Status, must_reload: bool, ready: Ready) -> State:
        """Return the agent's state, in the step in which its pause has begun."""
        lan = self.pools.lan
        return State(
            restart=restart,
            must_reload=must_reload,
            gossip=b"" if ready.has_members else lan.local_state(),
            pool_changes=lan.transfer.changes() if ready.has_members else None,
            tokens=self.agent.tokens.set_through_api(),
            member=self.pools.lan.memory(),
            sidecar_ports=self.agent.sidecar_ports(),
            tags=self.agent.local.catalog_tags(),
            checks=self.agent.check_states(),
            drains=dict(self.agent.drain_watch.checks),
            leaves=self.agent.leaves.states(),
            proxies=self.agent.proxy_settings.states(),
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
        if offer.members is not None:
            await self.pools.lan.restore_members(offer.members)
            offer.members = []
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
        pool, config = self.client.rpc_pool, self.agent.config
        if is_bridge:
            await require_cache_sources(pool, offer, config, self.certificate)
        if offer.servers and not offer.sends_ports:
            self.catalog_ports = await earlier_ports.read_from_catalog(
                pool, offer.servers[0], config, self.agent.tokens
            )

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

    def restore_before_load(self, offer: Offer, state: State) -> None:
        """Restore what the services, their checks and their lookups depend on."""
        self.client.caller.inherit_servers(offer.servers)
        self.agent.tokens.restore(state.tokens)
        ports = state.sidecar_ports
        if not offer.sends_ports:
            dialed = earlier_ports.read_from_checks(self.agent.config, state.checks)
            ports = dialed | self.catalog_ports
        self.agent.inherit_ports(ports)
        self.agent.drain_watch.checks = state.drains
        self.agent.leaves.restore(state.leaves)
        for event, is_missed in state.events:
            self.agent.event_log.add(event, is_missed=is_missed)
        self.watches.restore(state.watches)

    def restore_after_load(self, state: State) -> None:
        """Restore the services' state, before any check can run."""
        agent = self.agent
        agent.local.restore_catalog_tags(state.tags)
        agent.restore_checks(state.checks)
        for service_id, proxy in state.proxies.items():
            service = agent.service(service_id)
            if service is not None and agent.config.central_service_config:
                token = agent.service_read_token(service)
                agent.proxy_settings.restore(service, token, proxy)

    async def restore_after_start(self, offer: Offer, state: State) -> None:
        """Restore the members, before anything is synced or served."""
        if state.member is not None:
            self.pools.lan.restore(state.member)
        if state.gossip:
            await self.pools.lan.merge_state(state.gossip)
        is_unchanged = offer.join_addresses == join_addresses(self.agent.config)
        self.pools.postpone_first_joins(
            is_joined=is_unchanged and self.pools.alive() > 1
        )
        for address in offer.servers:
            # Only a server that gossip has not confirmed still has this name.
            self.client.caller.remove_server(address)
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
