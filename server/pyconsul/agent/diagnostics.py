"""Creation of this agent's diagnostic report, and collection of the other agents'.

The reports travel in a Serf query, because the HTTP API of most agents listens only on
loopback and client agents have no RPC port.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import ssl
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from pyconsul.agent.api.info import FullAgent
from pyconsul.agent.cert_expiry import CertExpiryMonitor
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.network_paths import TIMEOUT_S, PathTest, ping_clients
from pyconsul.agent.self_test import SelfTest
from pyconsul.agent.tls_files import AgentTls, tls_files
from pyconsul.config.model import AgentConfig
from pyconsul.doctor.findings import name_list
from pyconsul.lib.cluster_clock import ClusterClock
from pyconsul.lib.operations import current_registry
from pyconsul.lib.tasks import Tasks
from pyconsul.net.gossip.pool import GossipPool
from pyconsul.serf.consul import PYCONSUL_TAG
from pyconsul.serf.diagnostics import (
    ELECTIONS_WINDOW_S,
    QUERY_NAME,
    AgentReport,
    BrokenPath,
    FailingOperation,
    Failure,
    decode_report,
    digest,
    encode_report,
    join_fingerprints,
    synced_entries,
)
from pyconsul.serf.member import Status
from pyconsul.serf.outputs import QueryEvent
from pyconsul.serf.queries import QueryParams
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError, TooManyRequestsError
from pyconsul_support.limits import Limit

QUERIES_MAX = Limit(4, "diagnostics_queries")
"""Concurrent `pyconsul doctor` runs through one agent; more get status 429."""
SUSPICION_WINDOW_S = 600.0
TCP_ONLY_WINDOW_S = 120.0
RETESTED_MAX = 128
"""The largest pool in which every agent repeats its self-tests for a query.

In a larger pool, the simultaneous RPCs would load the servers, so the agents report
their latest periodic run, and of the client agents only the queried one connects to the
servers.
"""
_QUERY_SHARE = 0.75
"""The share of a query's time for which an agent waits for its connection tests."""
_LIMITS_REPORTED = 3
_CHECKS_NAMED = 4
_CACHES = frozenset({"http_kept_answer_bytes"})
"""The size limits of caches, which are not reported because a full cache is normal."""
_USAGE_MAX_AGE_S = 1.0
"""Seconds for which the measured usage of the agent's resource limits is cached.

Measuring it is expensive.
"""
_RETRIED_MAX = 10
"""The maximum number of unresponsive members for which a query is repeated.

The repeated query lists their names, which must fit in its size limit.
"""


class Diagnostics:
    """Exchanges the agents' diagnostic reports through Serf queries.

    It responds with this agent's report, and collects all agents' reports for the HTTP
    API.
    """

    def __init__(
        self,
        config: Callable[[], AgentConfig],
        agent: FullAgent,
        delegate: AgentDelegate,
        pools: Pools,
        tls: AgentTls,
        certificates: CertExpiryMonitor,
        self_test: SelfTest,
        clock: ClusterClock | None = None,
    ) -> None:
        self._clock = clock
        self._operations = current_registry()
        self._config = config
        self._agent = agent
        self._pools = pools
        self._tls = tls
        self._certificates = certificates
        self._delegate = delegate
        self._self_test = self_test
        self._paths = PathTest(config().datacenter, pools.lan, tls)
        self.server_errors: Callable[[], tuple[FailingOperation, ...]] = tuple
        """Returns the HTTP routes that often fail."""
        self.crashes: Callable[[], int] = int
        """Returns the number of this agent's recent crashes."""
        self._responding = Tasks()
        self._running = 0
        self._usage: dict[str, tuple[int, int]] = {}
        self._usage_expires = 0.0

    async def stop(self) -> None:
        """Cancel the responses and connection tests in progress."""
        await self._responding.stop()
        await self._paths.stop()

    async def collect(self) -> dict[str, AgentReport]:
        """Return the reports of the LAN members that respond, by node name."""
        if QUERIES_MAX.is_full(self._running):
            raise TooManyRequestsError("too many diagnostics queries are in progress")
        self._running += 1
        began = self._system_time()
        pools = self._pools.segments.pools.values()
        try:
            results, paths, _ = await asyncio.gather(
                asyncio.gather(*map(self._query, pools)),
                self._paths.run(3 * TIMEOUT_S, to_servers=True),
                self._self_test.refresh(),
            )
            ended = self._system_time()
            for found in await asyncio.gather(
                *map(ping_clients, pools, results, strict=False)
            ):
                paths = [*paths, *found]
        finally:
            self._running -= 1
        reports = {
            node: _with_clock_offset(report, began, ended)
            for responses in results
            for node, data in responses.items()
            if (report := decode_report(data)) is not None
        }
        return reports | {self._agent.node_name: self._report(paths)}

    async def _query(self, pool: GossipPool) -> dict[str, bytes]:
        expected = {
            member.name
            for member in pool.members()
            if member.status is Status.ALIVE and PYCONSUL_TAG in member.tags
        } - {self._agent.node_name}
        if not expected:
            return {}
        result = await pool.query(QueryParams(name=QUERY_NAME), expected)
        responses, missing = result.responses, result.awaited
        if 0 < len(missing) <= _RETRIED_MAX:  # UDP can lose a query or a response.
            again = QueryParams(name=QUERY_NAME, filter_nodes=sorted(missing))
            with contextlib.suppress(ConsulError):
                responses |= (await pool.query(again, missing)).responses
        return responses

    def respond(self, pool: GossipPool, query: QueryEvent) -> None:
        """Respond to a Serf query if it asks for this agent's report."""
        if query.name != QUERY_NAME:
            return
        # Serf limits the number of open queries, and with it the number of tasks.
        self._responding.start(self._respond(pool, query))

    async def _respond(self, pool: GossipPool, query: QueryEvent) -> None:
        # Without a gossip key, anyone could send the query and bypass the ACLs.
        is_withheld = self._config().acl_enabled and self._gossip() != "encrypted"
        payload = b"" if is_withheld else encode_report(await self._test(query))
        with contextlib.suppress(ConsulError):  # The query has expired.
            pool.respond(query, payload)

    async def _test(self, query: QueryEvent) -> AgentReport:
        is_small = self._pools.alive() <= RETESTED_MAX
        wait_s = _QUERY_SHARE * (query.deadline - time.monotonic())
        paths, _ = await asyncio.gather(
            self._paths.run(wait_s, to_servers=is_small or self._config().server),
            self._self_test.refresh() if is_small else asyncio.sleep(0),
        )
        return self._report(paths)

    def _report(self, paths: Sequence[BrokenPath]) -> AgentReport:
        config, local = self._config(), self._agent.local
        pools = self._pools.segments.pools.values()
        suspected = (n for pool in pools for n in pool.suspected(SUSPICION_WINDOW_S))
        tcp_only = (n for pool in pools for n in pool.tcp_only(TCP_ONLY_WINDOW_S))
        entries = synced_entries(local.services(), local.checks())
        raft = self._delegate.stats().get("raft", {})
        return AgentReport(
            acl=config.acl_default_policy if config.acl_enabled else "disabled",
            gossip=self._gossip(),
            tls_missing=self._tls_missing(),
            cert_expiry=self._certificates.earliest(),
            cannot_sign=self._certificates.cannot_sign(),
            limits=self._fullest_limits(),
            suspected=list(dict.fromkeys(suspected)),
            entries=join_fingerprints(entries),
            digest=digest(entries),
            failures=(
                *self._self_test.failures,
                *self._gossip_failures(),
                *self._certificate_failures(),
                *self._forbidden_checks(),
            ),
            operations=self._failing_operations(),
            paths=tuple(paths),
            server_errors=self.server_errors(),
            elections=self._delegate.recent_elections(ELECTIONS_WINDOW_S),
            crashes=self.crashes(),
            tcp_only=tuple(dict.fromkeys(tcp_only)),
            applied_index=int(raft.get("applied_index", 0)),
            openssl=" ".join(ssl.OPENSSL_VERSION.split()[:2]) if config.server else "",
            lacks_wan_join=self._pools.lacks_wan_join(),
            keep_leases=config.server and config.keep_leases,
            has_stalled=self._agent.telemetry.has_stalled(),
            time=int(self._system_time()),
            clock_jump=self._clock_jump(),
        )

    def _failing_operations(self) -> tuple[FailingOperation, ...]:
        now = self._operations.clock()
        return tuple(
            FailingOperation(
                name=each.name,
                subject=_encodable(each.subject),
                error=_encodable(each.error),
                failures=each.failures,
                age=int(now - each.first_failure),
                last_success_age=(
                    None if each.last_success is None else int(now - each.last_success)
                ),
                reveals=each.reveals,
            )
            for each in self._operations.failing()
        )

    def set_gauges(self, metrics: Metrics) -> None:
        """Set the gauges of failing operations, and reset those that recovered."""
        count, failures = self._operations.gauges()
        metrics.gauge("agent.operations.failing", count)
        for name, most in failures.items():
            metrics.gauge("agent.operations.failures", most, (("operation", name),))

    def _system_time(self) -> float:
        return self._clock.system.wall_ns() / SECOND if self._clock else time.time()

    def _clock_jump(self) -> tuple[int, int] | None:
        if (clock := self._clock) is None:
            return None
        clock.now_ns()  # This notices a step.
        if (jump := clock.last_jump or clock.step_before_start) is None:
            return None
        return round(jump.size / SECOND), clock.steady_ns() // SECOND

    def _certificate_failures(self) -> list[Failure]:
        """Check a server's own name, because open connections hide a wrong one."""
        config = self._config()
        if not (config.server and self._tls.names()):
            return []
        name = f"server.{config.datacenter}.{config.domain.strip('.')}".lower()
        with contextlib.suppress(OSError, ValueError):  # A reload reports these.
            names = _host_names(tls_files(config, "internal_rpc").cert_file)
            if not names & {name, name.replace("server", "*", 1)}:
                return [Failure("certificate", "name", name)]
        return []

    def _forbidden_checks(self) -> list[Failure]:
        if not (ids := self._agent.forbidden_checks):
            return []
        return [Failure("registration", "script", name_list(ids, _CHECKS_NAMED))]

    def _gossip_failures(self) -> list[Failure]:
        failures = [
            Failure("gossip", reason, peer)
            for pool in self._pools.segments.pools.values()
            for reason, peer in pool.rejections.recent()
        ]
        if self._pools.join_error and self._pools.alive() == 1:
            error = " ".join(self._pools.join_error.split())
            failures.append(Failure("gossip", "join", error))
        if self._pools.gateways is not None and self._pools.wan is not None:
            failures += self._pools.gateways.failures(
                {
                    member.tags.get("dc", "")
                    for member in self._pools.wan.members()
                    if member.status is not Status.LEFT
                }
            )
        return failures

    def _gossip(self) -> str:
        config = self._config()
        if not self._pools.lan.encrypted:
            return "plaintext"
        is_strict = config.encrypt_verify_incoming and config.encrypt_verify_outgoing
        return "encrypted" if is_strict else "optional"

    def _tls_missing(self) -> list[str]:
        config, names = self._config(), self._tls.names()
        missing = {
            "verify_outgoing": names is None,
            "verify_server_hostname": not names,
            "verify_incoming": config.server and not self._tls.verify_incoming,
            "https": config.ports.http > 0
            and not all(map(_is_local, config.http_addrs)),
        }
        return [name for name, is_missing in missing.items() if is_missing]

    def _fullest_limits(self) -> dict[str, tuple[int, int]]:
        if (now := time.monotonic()) >= self._usage_expires:
            self._usage_expires = now + _USAGE_MAX_AGE_S
            rows = [
                (name, (int(used), int(most)))
                for name, (used, most) in self._agent.telemetry.limit_usage().items()
                if most > 0 and name not in _CACHES
            ]
            rows.sort(key=lambda row: row[1][0] / row[1][1], reverse=True)
            self._usage = dict(rows[:_LIMITS_REPORTED])
        return self._usage


def _with_clock_offset(report: AgentReport, began: float, ended: float) -> AgentReport:
    """Compare the report's time with the period in which the report was made."""
    nearest = min(max(report.time, int(began)), int(ended))
    return replace(report, clock_offset=report.time - nearest if report.time else 0)


def _host_names(cert_file: str) -> set[str]:
    """Return a certificate's DNS names, or its common name if it has none."""
    from cryptography import x509  # The import is slow, and only servers need it.

    with open(cert_file, "rb") as file:
        leaf = x509.load_pem_x509_certificate(file.read())
    with contextlib.suppress(x509.ExtensionNotFound):
        san = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        if names := san.value.get_values_for_type(x509.DNSName):
            return set(map(str.lower, names))
    common = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return {str(name.value).lower() for name in common}


def _encodable(text: str) -> str:
    """Replace the surrogates that a file name can contain."""
    return text.encode(errors="replace").decode()


def _is_local(address: str) -> bool:
    try:
        return ipaddress.ip_address(address.strip("[]")).is_loopback
    except ValueError:
        return address.startswith("unix://")
