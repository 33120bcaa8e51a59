"""The agent operations that report its status or control the agent process.

They implement ``/v1/agent`` endpoints such as ``self``, ``members``, ``metrics``,
``join``, ``leave`` and ``reload``.
"""

from __future__ import annotations

import asyncio
import os
import platform
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

import msgspec

from pyconsul import BUILD_DATE, __version__
from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.resolver import Resolver
from pyconsul.agent.api.agent import Agent
from pyconsul.agent.api.debug_config import debug_config
from pyconsul.agent.api.registrations import Done, subscribe
from pyconsul.agent.cluster.client import acl_cache_settings
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.local.default_token import DefaultTokenFollower
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.logs.output import LogOutput
from pyconsul.agent.mesh.authorization import Authorization
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafKey
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.metrics.gauges import Process as ProcessGauges
from pyconsul.agent.metrics.host_gauges import HostGauges
from pyconsul.agent.metrics.host_info import host_report
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.settings import telemetry_settings
from pyconsul.agent.metrics.telemetry import Telemetry, report_limit
from pyconsul.calls.acl_cache import ACL_CACHE_BYTES, CachingAclResolver
from pyconsul.config.model import AgentConfig
from pyconsul.http.routes.agent.members import member_dict
from pyconsul.http.routing import StreamSink
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.operations import ERROR_CHARS
from pyconsul.lib.operations.redaction import hide_credentials, hide_uuids
from pyconsul.mesh.intentions import Decision
from pyconsul.serf.diagnostics import AgentReport
from pyconsul.serf.member import Member
from pyconsul.types.errors import AclNotFoundError, ConsulError
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.messages import Caller
from pyconsul.types.records import NodeService
from pyconsul_support.bounded import MEMO_BYTES, BoundedDict, estimate_bytes

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Maps machine names to Go's architecture names, which ``consul info`` prints."""


class Process(msgspec.Struct):
    """The parts of the running agent process that the ``/v1/agent`` endpoints use.

    Examples are the gossip pools, the log, and the functions that reload the
    configuration and leave the cluster.
    """

    delegate: AgentDelegate
    resolver: Resolver
    """The ACL resolver that the agent's caches use to watch tokens for changes."""
    reload: Callable[[], None]
    leave: Callable[[], Coroutine[Any, Any, object]]
    pools: Pools
    log: LogOutput
    restart: Callable[[], asyncio.Future[Any]] | None = None
    restart_status: Callable[[], object] = dict


class FullAgent(Agent):
    """The complete implementation of the operations behind ``/v1/agent``.

    This class extends ``Agent`` with status reports, metrics, service mesh operations,
    and commands such as join and leave.
    """

    def __init__(self, config: AgentConfig, caller: Caller, process: Process) -> None:
        super().__init__(config, caller)
        self._process = process
        self._leaving: Done | None = None
        self._factory.get_authorizer = self.get_authorizer
        self.more_stats: dict[str, Callable[[], dict[str, str]]] = {}
        """Functions that return additional ``pyconsul info`` sections, by section name.

        Empty sections are omitted.
        """
        self.collect_reports: Callable[[], Awaitable[dict[str, AgentReport]]]
        """A function that collects the diagnostic reports of all agents, by node name.

        It is set before the HTTP API starts.
        """
        self.certificate_report: Callable[[Authorizer], dict[str, Any]]
        """A function that lists the expiry of certificates, which is set likewise."""
        self.xds_info: dict[str, Any] = {}
        """Additional ``/v1/agent/self`` fields, set when the xDS server is enabled."""
        self.stale_xds_inputs: Callable[[str], dict[str, str]] = lambda _: {}
        """Returns the xDS server's part of ``stale_proxy_data``."""
        self.leaves = LeafCertCache(caller, self.authorizer_in)
        self._remote_resolvers = BoundedDict[str, CachingAclResolver](ACL_CACHE_BYTES)
        self.proxy_settings = ProxySettings(caller, config.datacenter, self._random)
        self.authorization = Authorization(config, caller, process.resolver)
        self.tokens.on_change.append(self._share_tokens)
        self._share_tokens()
        self._default_token = DefaultTokenFollower(
            self.local,
            self._store,
            self._token_origins,
            lambda: (self._configured_services, self._configured_checks),
            self.get_authorizer,
            self._use_changed_tokens,
        )
        self._follow_default_token()
        self.tokens.on_change += [self._follow_default_token, self._use_changed_tokens]
        self.telemetry = Telemetry(
            telemetry_settings(config.raw, config.prometheus_retention)
        )
        self.leaves.on_renewal = self._count_renewal
        self._process_gauges = ProcessGauges(self.telemetry.metrics)
        self.telemetry.collectors += [self._process_gauges, self._measure]
        if self.telemetry.settings.host_metrics:
            self.telemetry.collectors.append(HostGauges(config.data_dir or "/"))

    def load(self, config: AgentConfig) -> None:
        """Load the registrations, and resume their move to the default token."""
        super().load(config)
        self._follow_default_token()

    def _share_tokens(self) -> None:
        self._process.delegate.set_local_tokens(self.tokens.local())
        self._process.delegate.set_replication_token(
            self.tokens.secret(Identity.REPLICATION)
        )

    def _follow_default_token(self) -> None:
        if self._default_token.use(self.tokens.secret(Identity.REQUEST)):
            self._tasks.start(self._default_token.run())

    def _use_changed_tokens(self) -> None:
        """Move the blocking queries of proxies and alias checks to changed tokens."""
        for service in self.services().values():
            self.proxy_settings.use_token(service.id, self.service_read_token(service))
        self.local.announce()
        self.sync.request_full_sync()

    # -- status

    def get_authorizer(self, token: str) -> Authorizer | asyncio.Future[Authorizer]:
        """Resolve a token to its authorizer; raises ``PermissionDeniedError``."""
        if not self.config.acl_enabled:
            return ALLOW_ALL
        return self._process.delegate.get_authorizer(token)

    async def current_authorizer(self, token: str) -> Authorizer:
        """Resolve a token in the primary datacenter or else here, without any cache.

        Raises ``PermissionDeniedError`` if it is unknown, or no server responds.
        """
        config = self.config
        if isinstance(cache := self._process.resolver, CachingAclResolver):
            cache.expire(token)  # It can have cached a new token as unknown.
        settings = msgspec.structs.replace(
            acl_cache_settings(config), down_policy="deny"
        )

        async def resolve_in(home: str) -> Authorizer:
            resolver = CachingAclResolver(
                self.caller, config.datacenter, settings, home
            )
            found = resolver.get_authorizer(token)
            return found if isinstance(found, Authorizer) else await found

        if config.primary_datacenter not in ("", config.datacenter):
            with suppress(AclNotFoundError):  # The primary knows no local token.
                return await resolve_in(config.primary_datacenter)
        return await resolve_in(config.datacenter)

    def authorizer_in(
        self, token: str, datacenter: str
    ) -> Authorizer | asyncio.Future[Authorizer]:
        """Resolve an ACL token to its authorizer in the given datacenter.

        The result can differ by datacenter, because policies can be scoped to
        datacenters.
        """
        config = self.config
        if datacenter == config.datacenter or not config.acl_enabled:
            return self.get_authorizer(token)
        resolver = self._remote_resolvers.get(datacenter)
        if resolver is None:
            # A request can name any datacenter, so each one gets only a small cache.
            resolver = CachingAclResolver(
                self.caller,
                datacenter,
                acl_cache_settings(config),
                max_bytes=MEMO_BYTES,
            )
            size = MEMO_BYTES + estimate_bytes(datacenter)
            self._remote_resolvers.put(datacenter, resolver, size)
        return resolver.get_authorizer(token)

    def members(self, wan: bool, token: str, segment: str = "") -> list[Member]:
        """Return the LAN or WAN members; on a client agent, the WAN list is empty."""
        pools = self._process.pools
        if wan:
            members = pools.wan.members() if pools.wan else []
        else:
            members = pools.segments.members_of(segment)
        return members

    def self_info(self, token: str) -> dict[str, Any]:
        """Return the response body of ``/v1/agent/self``."""
        config = self.config
        lan = self._process.pools.lan
        coordinate = lan.coordinate()
        return {
            "Config": {
                "Datacenter": config.datacenter,
                "PrimaryDatacenter": config.primary_datacenter,
                "NodeName": config.node_name,
                "NodeID": config.node_id,
                "Revision": "",
                "Server": config.server,
                "Version": config.version,
                "BuildDate": BUILD_DATE,
                "Pyconsul": __version__,
            },
            "DebugConfig": debug_config(config),
            "Coord": {
                "Vec": coordinate.vec,
                "Error": coordinate.error,
                "Adjustment": coordinate.adjustment,
                "Height": coordinate.height,
            },
            "Member": member_dict(lan.local_member()),
            "Stats": self.stats(),
            "Meta": dict(self.local.options.meta),
            **self.xds_info,
        }

    def stats(self) -> dict[str, dict[str, str]]:
        """Return the sections that ``pyconsul info`` prints; all values are strings."""
        config = self.config
        groups = {
            "agent": {name: str(count) for name, count in self.counts().items()},
            "build": {
                "prerelease": "",
                "revision": "",
                "version": config.version,
                "version_metadata": "",
            },
            "consul": {
                "acl": "enabled" if config.acl_enabled else "disabled",
                "server": _text(config.server),
            },
        }
        for name, values in self._process.delegate.stats().items():
            groups.setdefault(name, {}).update(values)
        groups["runtime"] = {
            "arch": _ARCHITECTURES.get(machine := platform.machine(), machine),
            "cpu_count": str(os.cpu_count() or 1),
            "goroutines": str(len(asyncio.all_tasks())),
            "max_procs": "1",
            "os": platform.system().lower(),
            "version": f"python{platform.python_version()}",
        }
        for name, pool in self._process.pools.named().items():
            groups[f"serf_{name}"] = pool.stats()
        groups |= {
            name: section
            for name, provider in self.more_stats.items()
            if (section := provider())
        }
        return groups

    async def leaf(
        self, service: str, datacenter: str, token: str, min_index: int, wait: int
    ) -> IssuedCert:
        """Return a service's leaf certificate, as a blocking query.

        If the current certificate's index is not above ``min_index``, wait up to
        ``wait`` nanoseconds for a new certificate.
        """
        key = LeafKey(service, datacenter or self.config.datacenter, token)
        return await self.leaves.get(key, min_index, wait)

    def configured(
        self, service: NodeService
    ) -> NodeService | asyncio.Future[NodeService]:
        """Return a local service with its central configuration merged in.

        The central configuration comes from config entries such as ``proxy-defaults``.
        The result is a future if the servers have not sent that configuration yet.
        """
        if not self.config.central_service_config:
            return service
        return self.proxy_settings.configured(service, self.service_read_token(service))

    def configured_now(self, service: NodeService) -> NodeService:
        """Return a local service merged with its cached central configuration.

        The central configuration comes from config entries such as ``proxy-defaults``.
        Unlike the method ``configured``, this method never waits for the servers.
        """
        if not self.config.central_service_config:
            return service
        return self.proxy_settings.now(service, self.service_read_token(service))

    def service_read_token(self, service: NodeService) -> str:
        """Return the ACL token for reading the config entries of a service."""
        own = self.local.service_token(service.id)
        return self.tokens.secret(Identity.SERVICE_CONFIG, own)

    def stale_proxy_data(self, service_id: str) -> dict[str, str]:
        """Return the error of each type of a local proxy's data that is not updated."""
        stale = self.stale_xds_inputs(service_id)
        if error := self.proxy_settings.error(service_id):
            stale["central-config"] = str(error)
        return {
            name: hide_uuids(hide_credentials(text))[:ERROR_CHARS]
            for name, text in sorted(stale.items())
        }

    def on_service_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback for changes to local services or their central
        configuration.

        Return a function that unregisters the callback.
        """
        ends = (
            self.on_local_change(callback),
            subscribe(self.proxy_settings.on_change, callback),
        )

        def end() -> None:
            for stop in ends:
                stop()

        return end

    @property
    def has_mesh(self) -> bool:
        """Whether this agent serves service mesh requests.

        This is always true on a client agent, because only the servers know whether the
        mesh is enabled.
        """
        return self.config.connect_enabled or not self.config.server

    async def authorize(self, target: str, uri: str, token: str) -> Decision:
        """Decide whether intentions allow a mesh connection to the service ``target``.

        ``uri`` is the URI in the certificate of the service that is connecting.
        """
        return await self.authorization.decide(target, uri, token)

    # -- telemetry

    def _measure(self, metrics: Metrics) -> None:
        version = (("version", self.config.version), ("pre_release", ""))
        metrics.gauge("version", 1, (*version, ("pyconsul", __version__)))
        for name, count in self.counts().items():
            metrics.gauge(f"agent.{name}", count)
        gate = self.check_gate
        report_limit(metrics, "check_probes", gate.running, gate.limit)
        report_limit(
            metrics, "check_commands", gate.running_commands, gate.command_limit
        )

    def start_telemetry(self) -> None:
        """Start collecting metrics; requires a running event loop."""
        self.telemetry.start()

    def stop_telemetry(self) -> None:
        """Stop collecting metrics."""
        self.telemetry.stop()
        self._process_gauges.close()

    def _count_renewal(self, outcome: str) -> None:
        self.telemetry.metrics.counter(f"leaf-certs.cert_renewal.{outcome}").add()

    def certificates(self, authz: Authorizer) -> dict[str, Any]:
        """Return the expiry of the certificates that a token can see."""
        return self.certificate_report(authz)

    def metrics_summary(self) -> dict[str, Any]:
        """Return the metrics of the most recently completed aggregation interval."""
        return self.telemetry.summary()

    def metrics_stream(self) -> Callable[[StreamSink], None]:
        """Return a function that subscribes a streaming response to the metrics."""
        return self.telemetry.stream()

    def prometheus(self) -> str | None:
        """Return the metrics in Prometheus format, or ``None`` if it is disabled."""
        return self.telemetry.prometheus()

    async def diagnostics(self) -> dict[str, AgentReport]:
        """Return the diagnostic report of each agent that responds, by node name."""
        return await self.collect_reports()

    def host_info(self) -> dict[str, Any]:
        """Return current information about the host, for ``/v1/agent/host``."""
        return host_report(self.config.data_dir or "/")

    def version_info(self) -> dict[str, Any]:
        """Return the response body of ``/v1/agent/version``."""
        return {
            "SHA": "",
            "BuildDate": BUILD_DATE,
            "HumanVersion": self.config.version,
            "FIPS": "",
            "Pyconsul": __version__,
        }

    def monitor(self, level: str, as_json: bool) -> Callable[[StreamSink], None]:
        """Return a function that subscribes a streaming response to the agent's log."""
        return self._process.log.monitor(level, as_json)

    # -- control

    def set_token(self, kind: str, secret: str, token: str) -> None:
        """Replace one of the ACL tokens that the agent itself uses.

        ``kind`` selects the token, such as ``default`` or ``agent``. ``secret`` is the
        secret ID of the new token. The argument ``token`` is unused.
        """
        self.tokens.set(kind, secret)

    def join(self, address: str, wan: bool, token: str) -> Done:
        """Join the LAN or WAN gossip pool through the agent at ``address``."""
        return self._done_by(self._process.pools.join([address], wan=wan))

    def leave(self, token: str) -> Done:
        """Leave the cluster; the process exits after the response is sent.

        The leave continues if its caller disconnects, and later callers wait for it.
        """
        if self._leaving is None or self._leaving.done():
            self._leaving = self._done_by(self._process.leave())
        return then_shielded(self._leaving, lambda _: None)

    def force_leave(self, node: str, prune: bool, wan: bool, token: str) -> Done:
        """Change the gossip status of the failed member ``node`` to ``left``.

        With ``prune``, the member is removed from the member list entirely.
        """
        own, others = self._process.pools, self._process.delegate.area_pools()
        here = own.all() if not wan else [own.wan] if own.wan else []
        pools = [*here, *others]
        member_pools = [pool for pool in pools if pool.member(node) is not None]
        if not member_pools:
            raise ConsulError(f"agent: No node found with name '{node}'")
        for pool in member_pools:
            pool.force_leave(node, prune)
        return _done()

    def restart(self) -> asyncio.Future[Any]:
        """Begin a restart in place, and return its status once it can take place."""
        assert self._process.restart is not None
        return self._process.restart()

    def restart_status(self) -> object:
        """Return the status of the latest restart in place."""
        return self._process.restart_status()

    def reload(self, token: str) -> Done:
        """Reload the agent configuration; raise an error if the new one is invalid."""
        self._process.reload()
        return _done()


def _done() -> Done:
    done: Done = asyncio.get_running_loop().create_future()
    done.set_result(None)
    return done


def _text(value: bool) -> str:
    return "true" if value else "false"
