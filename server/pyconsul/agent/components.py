"""The parts of one agent: made together, started in order, told of each other.

A start that fails raises ``StartError`` naming the step; what was begun until
then ends with ``closing``.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from pyconsul.agent.api.info import FullAgent, Process
from pyconsul.agent.cert_expiry import CertExpiryMonitor
from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient, trust_agents
from pyconsul.agent.cluster.bootstrap_entries import BootstrapEntries
from pyconsul.agent.cluster.client import ClientDelegate
from pyconsul.agent.cluster.coordinates import CoordinateSender
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.cluster.pools import Pools, log_members
from pyconsul.agent.cluster.rejoin_age import RejoinAge
from pyconsul.agent.cluster.server import ServerDelegate
from pyconsul.agent.listeners import Listeners
from pyconsul.agent.logs.output import LogOutput
from pyconsul.agent.metrics.collectors import Collectors
from pyconsul.agent.reload import Reloader
from pyconsul.agent.tls_files import AgentTls, warn_of_tls
from pyconsul.agent.watches.runner import ConfiguredWatches
from pyconsul.agent.xds.server import XdsServer, envoys_view
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import wants_certificate
from pyconsul.net.gossip.options import PoolEvent
from pyconsul.serf.consul import NEW_LEADER_EVENT, decode_user_event
from pyconsul.serf.member import MemberEvent, UserEvent
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul_client.system.file_watcher import WatchedFiles
from pyconsul_client.tool.notify import Notifier
from pyconsul_client.tool.reaper import reap_orphans
from pyconsul_client.watches.plans import WatchPlan

log = logging.getLogger("agent")
ANSWER_S = 0.05
"""What the answer to an order to leave has to get out."""
START_S = 45.0
"""When a start is over for systemd, which kills after 90 s, though nobody was joined:
the first server of a cluster may have to wait longer for the next one."""
QUIET_S = 1.0
"""Configuration files that change within this time of each other are read once."""


class Shutdown:
    """When an agent ends, and with which exit status."""

    def __init__(self) -> None:
        self.status = 0
        self.event = asyncio.Event()

    def now(self, status: int) -> None:
        """End it."""
        self.status = status
        self.event.set()


class Components:
    """All that runs in an agent."""

    def __init__(
        self,
        config: AgentConfig,
        output: LogOutput,
        load_config: Callable[[], AgentConfig],
        systemd: Notifier,
        end: Shutdown,
    ) -> None:
        """Nothing runs yet; raises ``StartError`` for what cannot."""
        self._config = config
        self._load_config = load_config
        self._systemd = systemd
        self._end = end
        self._serves = False
        """Whether all has started."""
        self._rejoin_age = RejoinAge(config, time.time)
        self._rejoin_age.check()
        self._entries = BootstrapEntries(config)
        tls = self._tls = AgentTls(config)
        warn_of_tls(config, tls)
        pools = self._pools = Pools(config, self._on_lan, self._on_wan)
        side: AgentDelegate
        kind = ServerDelegate if config.server else ClientDelegate
        side = kind(config, pools, tls)
        self._side = side
        process = Process(
            side=side,
            reload=self.reload,
            leave=self.leave,
            pools=pools,
            log=output,
        )
        agent = self._agent = FullAgent(config, side.caller, process)
        agent.sync.members = pools.alive
        side.on_server.append(agent.sync.server_up)
        side.on_leader_change.append(self._on_leader_change)
        self._rooms = Collectors(agent.telemetry)
        self._rooms.add_pools(pools.named(), pools.segments.members)
        self._ends = CertExpiryMonitor(lambda: self._config, made=self._made_ends)
        self._rooms.collectors.append(self._ends)
        agent.more_stats["certificate_days"] = self._ends.stats
        tls.on_change.append(lambda: agent.renew_tls(tls.given.certificate))
        caller = side.measured(self._rooms)
        faces = Listeners(config, caller, agent, side, self._rooms, agent.tokens, tls)
        self._faces = faces
        self._envoys = XdsServer(config, agent, caller, tls)
        agent.for_envoys = envoys_view(config)
        self._certificate: AutoEncryptClient | None = None
        if wants_certificate(config.raw):
            self._certificate = AutoEncryptClient(
                config, tls, lambda: agent.tokens.agent, side.server_addresses
            )
        self._watches = ConfiguredWatches(faces.http.app, lambda: agent.tokens.agent)
        # What they hold now is in use: whatever changes during the start counts.
        self._config_files, self._tls_files = WatchedFiles(), WatchedFiles()
        if config.auto_reload_config:
            self._config_files.add(Path(path) for path in config.config_sources)
        self._tls_files.add(tls.paths())
        self._reloader = Reloader(
            agent=agent,
            output=output,
            watches=self._watches,
            faces=faces,
            side=side,
            tls=tls,
        )

    async def start(
        self, watches: Sequence[WatchPlan], closing: contextlib.AsyncExitStack
    ) -> None:
        """Start all; raises ``StartError``."""
        agent = self._agent
        closing.push_async_callback(self._entries.stop)
        closing.callback(agent.stop_checks)
        closing.callback(agent.leaves.stop)
        closing.callback(agent.proxy_settings.stop)
        closing.callback(agent.authorization.stop)
        agent.load(self._config)
        closing.callback(agent.stop_telemetry)
        closing.push_async_callback(self._pools.stop)
        await self._side.listen(closing)
        if self._certificate is not None:
            await self._certificate.first()
        await self._pools.start()
        await self._side.start(closing)
        agent.start_telemetry()  # it asks the pools and Raft, too
        await self._pools.first_joins()
        await self._faces.start(closing)
        closing.push_async_callback(self._envoys.stop)
        self._envoys.start()
        self._watches.configure(watches)

    async def run(self) -> None:
        """Work until an order, or a task that cannot go on, ends it."""
        config = self._config
        self._serves = True
        self._ready_if_leading()
        work: list[asyncio.Future[Any]] = [
            asyncio.ensure_future(self._agent.run()),
            asyncio.ensure_future(self._join()),
            asyncio.ensure_future(self._end.event.wait()),
            asyncio.ensure_future(self._watches.run()),
            asyncio.ensure_future(self._rejoin_age.run()),
        ]
        if self._systemd.active:
            telling = self._systemd.keep_telling(self._in_a_line, START_S)
            work.append(asyncio.ensure_future(telling))
        reap_orphans()
        if self._pools.wan is not None:
            work.append(asyncio.ensure_future(self._pools.flood()))
        caller = self._agent.caller
        if self._certificate is not None:
            work.append(asyncio.ensure_future(self._certificate.run(caller)))
        elif self._side.signs_agents:
            trusting = trust_agents(caller, config.datacenter, self._tls)
            work.append(asyncio.ensure_future(trusting))
        if config.auto_reload_config:
            telling = self._config_files.tell(lambda _: self.reload_and_say(), QUIET_S)
            work.append(asyncio.ensure_future(telling))
        certificates = self._tls_files
        self._tls.on_change.append(lambda: certificates.keep(self._tls.paths()))
        telling = certificates.tell(self._read_certificates, QUIET_S)
        work.append(asyncio.ensure_future(telling))
        if not config.disable_coordinates:
            sender = CoordinateSender(
                caller, self._pools, config, lambda: self._agent.tokens.agent
            )
            work.append(asyncio.ensure_future(sender.run()))
        try:
            done, _ = await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                await task
        finally:
            for task in work:
                task.cancel()
            await asyncio.gather(*work, return_exceptions=True)

    async def _join(self) -> None:
        """Join whom the configuration names; goes on until all is over."""
        try:
            await self._pools.keep_joining(self._systemd.ready)
        except* ConsulError as errors:
            for error in errors.exceptions:
                log.error("%s", error)
            self._end.now(1)
        await asyncio.Event().wait()

    def _ready_if_leading(self) -> None:
        """Tell that we serve, though those we are to join may not be there yet."""
        if self._serves and self._side.leads():
            self._systemd.ready()

    def _in_a_line(self) -> str:
        """Return what ``systemctl status`` shows."""
        kind = "server" if self._config.server else "client"
        kind = "leader" if self._side.leads() else kind
        soon = self._ends.soon()
        return f"{kind}, {self._pools.alive()} members alive" + (soon and f"; {soon}")

    def _made_ends(self) -> float:
        """Return when the certificate ends that servers gave; 0: there is none."""
        return self._certificate.ends / SECOND if self._certificate else 0.0

    # -- events ------------------------------------------------------------------

    def _on_leader_change(self, leads: bool) -> None:
        if leads:
            self._agent.sync.leads()
            self._entries.write(self._agent.caller)
            self._ready_if_leading()

    def _on_lan(self, event: PoolEvent) -> None:
        if isinstance(event, MemberEvent):
            self._rooms.on_lan(event)
            log_members(event, "lan")
            if event.kind == "join":
                self._pools.servers_changed.set()
            self._side.on_members(event)
        elif isinstance(event, UserEvent):
            self._rooms.on_lan(event)
            if event.name == NEW_LEADER_EVENT:
                leader = event.payload.decode(errors="replace")
                log.info("New leader elected: payload=%s", leader)
                if leader != self._config.node_name:
                    self._agent.sync.server_up()
            elif (user := decode_user_event(event)) is not None:
                self._agent.receive_event(user)

    def _on_wan(self, event: PoolEvent) -> None:
        if isinstance(event, MemberEvent):
            log_members(event, "wan")
            self._side.on_datacenters(event)

    # -- orders --------------------------------------------------------------------

    async def leave(self) -> None:
        """Leave the pools, let others finish with us, then end the process."""
        log.info("Requesting agent leave")
        self._systemd.stopping()
        crowd = self._pools.alive() > 1
        await self._side.hand_over()
        await self._pools.leave()
        if crowd:
            await self._side.drain()
        self._end.status = 0
        asyncio.get_running_loop().call_later(ANSWER_S, self._end.event.set)

    def _read_certificates(self, changed: set[Path]) -> None:
        """Use other certificates as soon as their files are whole."""
        files = ",".join(sorted(map(str, changed)))
        try:
            self._tls.read_again()
        except ConsulError as error:
            log.error(
                "Certificates changed but cannot be used; the agent goes on with "
                'those it has: files=%s error="%s"',
                files,
                error,
            )
        else:
            log.info("Certificates read again: files=%s", files)

    def reload_and_say(self) -> None:
        """Reload; an error is in the log."""
        with contextlib.suppress(ConsulError):
            self.reload()

    def reload(self) -> None:
        """Take what may change while running; errors leave all as it was.

        Who asked gets the error, and the log has it, too.
        """
        was_ready = self._systemd.is_ready
        if was_ready:
            self._systemd.reloading()
        try:
            log.info("Reloading configuration...")
            fresh = self._load_config()
            entries = BootstrapEntries(fresh)
            self._config = self._reloader.reload(self._config, fresh)
            self._entries.replace(entries)
            if self._side.leads():
                self._entries.write(self._agent.caller)
        except ConsulError as error:
            log.error('Reload config failed: error="%s"', error)
            raise
        finally:
            if was_ready:
                self._systemd.ready()
