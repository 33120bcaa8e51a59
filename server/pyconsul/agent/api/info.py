"""The telling half of the agent: self, members, statistics, host, orders."""

from __future__ import annotations

import asyncio
import os
import platform
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from pyconsul import CONSUL_VERSION
from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.agent.api.agent import Agent
from pyconsul.agent.api.debug_config import debug_config
from pyconsul.agent.api.registrations import Done, subscribe
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.logs.output import LogOutput, Sink
from pyconsul.agent.mesh.authorization import Authorization
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafKey
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.metrics.gauges import Process as ProcessGauges
from pyconsul.agent.metrics.host_gauges import HostGauges
from pyconsul.agent.metrics.host_info import machine_view, memory_sizes
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.settings import telemetry_settings
from pyconsul.agent.metrics.telemetry import Telemetry, limit
from pyconsul.config.model import AgentConfig
from pyconsul.mesh.intentions import Decision
from pyconsul.serf.member import Member
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.messages import Caller
from pyconsul.types.records import NodeService

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
"""Go's names, which ``consul info`` has."""


@dataclass(slots=True)
class Process:
    """What only the running process can do or say (``components.py``)."""

    side: AgentDelegate
    reload: Callable[[], None]
    leave: Callable[[], Coroutine[Any, Any, object]]
    pools: Pools
    log: LogOutput


class FullAgent(Agent):
    """Implements ``AgentApi`` completely."""

    def __init__(self, config: AgentConfig, caller: Caller, process: Process) -> None:
        super().__init__(config, caller)
        self._process = process
        self.more_stats: dict[str, Callable[[], dict[str, str]]] = {}
        """Further groups of ``info``, where they have anything to say."""
        self.for_envoys: dict[str, Any] = {}
        """What ``self`` says for them, where they are served."""
        self.leaves = LeafCertCache(caller)
        self.proxy_settings = ProxySettings(caller, config.datacenter, self._random)
        self.authorization = Authorization(config, caller)
        process.side.use_known(self.tokens.known)
        self.tokens.on_change.append(self._copy)
        self._copy()
        self.telemetry = Telemetry(
            telemetry_settings(config.raw, config.prometheus_retention)
        )
        self._process_gauges = ProcessGauges(self.telemetry.metrics)
        self.telemetry.collectors += [self._process_gauges, self._measure]
        if self.telemetry.settings.host_metrics:
            host = HostGauges(config.data_dir or "/", memory_sizes)
            self.telemetry.collectors.append(host)

    def _copy(self) -> None:
        self._process.side.copy_with(self.tokens.replication)

    # -- who we are -------------------------------------------------------

    def rights(self, token: str) -> Authorizer | asyncio.Future[Authorizer]:
        """Return what a token may do here; raises ``PermissionDeniedError``."""
        if not self.config.acl_enabled:
            return ALLOW_ALL
        return self._process.side.rights(token)

    def members(self, wan: bool, token: str, segment: str = "") -> list[dict[str, Any]]:
        """Return the members of a pool; clients are in no WAN pool."""
        pools = self._process.pools
        if wan:
            members = pools.wan.members() if pools.wan else []
        else:
            members = pools.segments.members_of(segment)
        return [_member_view(one) for one in members]

    def self_view(self, token: str) -> dict[str, Any]:
        """Return the answer of ``agent/self``."""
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
                "Version": CONSUL_VERSION,
            },
            "DebugConfig": debug_config(config),
            "Coord": {
                "Vec": coordinate.vec,
                "Error": coordinate.error,
                "Adjustment": coordinate.adjustment,
                "Height": coordinate.height,
            },
            "Member": _member_view(lan.local_member()),
            "Stats": self.stats(),
            "Meta": dict(self.local.options.meta),
            **self.for_envoys,
        }

    def stats(self) -> dict[str, dict[str, str]]:
        """Return the groups that ``info`` prints; all values are text."""
        config = self.config
        groups = {
            "agent": {name: str(count) for name, count in self.counts().items()},
            "build": {
                "prerelease": "",
                "revision": "",
                "version": CONSUL_VERSION,
            },
            "consul": {
                "acl": "enabled" if config.acl_enabled else "disabled",
                "server": _text(config.server),
            },
        }
        for name, values in self._process.side.stats().items():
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
            name: said for name, say in self.more_stats.items() if (said := say())
        }
        return groups

    async def leaf(
        self, service: str, datacenter: str, token: str, min_index: int, wait: int
    ) -> IssuedCert:
        """Return the certificate of a service, a later one than ``min_index``."""
        key = LeafKey(service, datacenter or self.config.datacenter, token)
        return await self.leaves.get(key, min_index, wait)

    def configured(
        self, service: NodeService
    ) -> NodeService | asyncio.Future[NodeService]:
        """Return a local service as it is to work, with what config entries say."""
        if not self.config.central_service_config:
            return service
        return self.proxy_settings.configured(service, self.reads_as(service))

    def configured_now(self, service: NodeService) -> NodeService:
        """Return the same by what is known here already."""
        if not self.config.central_service_config:
            return service
        return self.proxy_settings.now(service, self.reads_as(service))

    def reads_as(self, service: NodeService) -> str:
        """Return the token with which a service's settings are read."""
        return self.local.service_token(service.id) or self.tokens.default

    def on_service_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call back at every change of what ``configured_now`` returns."""
        ends = (
            self.on_local_change(callback),
            subscribe(self.proxy_settings.on_change, callback),
        )

        def end() -> None:
            for one in ends:
                one()

        return end

    @property
    def has_mesh(self) -> bool:
        """Whether the mesh is on; a client leaves that to the servers."""
        return self.config.connect_enabled or not self.config.server

    async def authorize(self, target: str, uri: str, token: str) -> Decision:
        """Decide whether the owner of a certificate may connect to a service."""
        return await self.authorization.decide(target, uri, token)

    # -- what we measure ----------------------------------------------------

    def _measure(self, metrics: Metrics) -> None:
        for name, count in self.counts().items():
            metrics.gauge(f"agent.{name}", count)
        gate = self.check_gate
        limit(metrics, "check_probes", gate.running, gate.limit)
        limit(metrics, "check_commands", gate.running_commands, gate.command_limit)

    def start_telemetry(self) -> None:
        """Measure from now on; needs a running loop."""
        self.telemetry.start()

    def stop_telemetry(self) -> None:
        """Measure no more."""
        self.telemetry.stop()
        self._process_gauges.close()

    def metrics_view(self) -> dict[str, Any]:
        """Return the last complete interval."""
        return self.telemetry.view()

    def metrics_stream(self) -> Callable[[Sink], None]:
        """Return what streams every interval."""
        return self.telemetry.stream()

    def prometheus(self) -> str | None:
        """Return the text exposition, ``None`` while it is not enabled."""
        return self.telemetry.prometheus()

    def host_view(self) -> dict[str, Any]:
        """Return facts about the machine, read now."""
        return machine_view(self.config.data_dir or "/")

    def version_view(self) -> dict[str, Any]:
        """Return the answer of ``agent/version``."""
        return {
            "SHA": "",
            "BuildDate": "0001-01-01T00:00:00Z",
            "HumanVersion": CONSUL_VERSION,
            "FIPS": "",
        }

    def monitor(self, level: str, as_json: bool) -> Callable[[Sink], None]:
        """Return what streams the log."""
        return self._process.log.monitor(level, as_json)

    # -- orders ----------------------------------------------------------------

    def set_token(self, kind: str, secret: str, token: str) -> None:
        """Set one of the agent's own tokens."""
        self.tokens.set(kind, secret)

    def join(self, address: str, wan: bool, token: str) -> Done:
        """Join the pool of another agent."""
        return self._done_by(self._process.pools.join([address], wan=wan))

    def leave(self, token: str) -> Done:
        """Leave the pools; the process ends after the answer is out."""
        return self._done_by(self._process.leave())

    def force_leave(self, node: str, prune: bool, wan: bool, token: str) -> Done:
        """Have a failed member counted as left."""
        own, others = self._process.pools, self._process.side.area_pools()
        here = own.all() if not wan else [own.wan] if own.wan else []
        pools = [*here, *others]
        found = [pool for pool in pools if pool.member(node) is not None]
        if not found:
            raise ConsulError(f"agent: No node found with name '{node}'")
        for pool in found:
            pool.force_leave(node, prune)
        return _done()

    def reload(self, token: str) -> Done:
        """Read the configuration again; raises what is wrong with it."""
        self._process.reload()
        return _done()


def _done() -> Done:
    done: Done = asyncio.get_running_loop().create_future()
    done.set_result(None)
    return done


def _text(value: bool) -> str:
    return "true" if value else "false"


def _member_view(member: Member) -> dict[str, Any]:
    return {
        "Name": member.name,
        "Addr": member.host,
        "Port": member.port,
        "Tags": dict(sorted(member.tags.items())),
        "Status": int(member.status),
        "ProtocolMin": member.protocol_min,
        "ProtocolMax": member.protocol_max,
        "ProtocolCur": member.protocol_cur,
        "DelegateMin": member.delegate_min,
        "DelegateMax": member.delegate_max,
        "DelegateCur": member.delegate_cur,
    }
