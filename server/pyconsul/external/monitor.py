"""Follow the external nodes in the catalog, and run this process's share of checks."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from random import Random

import anyio
import msgspec

from pyconsul.agent.checks.dial import ClientTls
from pyconsul.agent.checks.factory import make_probe
from pyconsul.agent.checks.runner import Probe, ProbeLimiter, TimedRunner
from pyconsul.agent.checks.status import Thresholds
from pyconsul.config.definitions import MIN_INTERVAL
from pyconsul.lib.operations.tools import ToolOperations
from pyconsul_client.advice import OmissionWarnings, mentions_denial
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_client.locks import Lock, LockRules
from pyconsul_client.queries import Query
from pyconsul_client.records import CatalogNode, HealthCheck, KVPair
from pyconsul_client.view import Rules, Views
from pyconsul_support.formats.durations import SECOND
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.prometheus import Metric
from pyconsul_support.runtime.status import StatusPage

from . import catalog_writes
from .core import CheckState, definition_of, owner
from .ping import IcmpProbe, may_ping

NODE_CHECK = "externalNodeHealth"
"""consul-esm's ID for the ping check of a node."""
TICK_S = 0.25
WRITERS = 4
OUTPUT_MAX = 4096
_MEMBERS_MAX = 1000
_LOCK_RULES = LockRules(ttl=10.0, lock_delay=0.001, retries=3)
_NETWORK_KINDS = ("http", "tcp", "udp", "grpc", "h2ping")
_NOT_JOINED = "this process has no share of the nodes"
_COUNTERS = {
    "results": "Results of checks.",
    "writes": "Catalog writes.",
    "write_failures": "Failed catalog writes.",
}


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of ``pyconsul external-checks``. Times are in seconds."""

    prefix: str
    node_meta: dict[str, str]
    enable_scripts: bool
    ping_interval: float
    deregister_node_after: float
    success_before_passing: int
    failures_before_critical: int
    tls: ClientTls


class _Check(msgspec.Struct):
    """A check that this process owns; it has no runner if it is skipped."""

    source: object
    """The definition or ping address; the check restarts if it changes."""
    state: CheckState
    runner: TimedRunner | None = None


class Monitor:
    """One process of ``pyconsul external-checks``."""

    def __init__(self, client: Client, settings: Settings, logger: ToolLogger) -> None:
        self._client = client
        self._writer = catalog_writes.ResultWriter(client)
        self._settings = settings
        self._logger = logger
        self._selector = msgspec.json.encode(settings.node_meta, order="sorted")
        self._checks: dict[tuple[str, str], _Check] = {}
        self._unwritten: set[tuple[str, str]] = set()
        self._members: list[str] = []
        self._owners: dict[str, str] = {}
        self._limiter = ProbeLimiter()
        self._random = Random()
        self._may_ping = may_ping()
        self._has_changed = False
        self._has_joined = False
        operations = self._operations = ToolOperations(logger)
        self._joins = operations.single(
            "join", "no checks run until this process rejoins"
        )
        self._watches = operations.group("watch", "cannot read the catalog", "path")
        self._writes = operations.single("write", "cannot update a check")
        self._problem = _NOT_JOINED
        self._counts = Counter[str]()
        self._result_at = 0.0
        self.page = StatusPage(
            self._metrics, None, lambda: self._problem, "pyconsul_external_checks_"
        )

    async def run(self) -> None:
        """Run until cancelled; raise ClientError if joining is denied at the start."""
        while True:
            try:
                # The keys of a semaphore's holders are the list of live processes.
                async with self._client.semaphore(
                    self._settings.prefix,
                    _MEMBERS_MAX,
                    self._selector,
                    name="external-checks",
                    rules=_LOCK_RULES,
                ) as lock:
                    await self._run_share(lock)
            except ClientError as error:
                if not (error.retryable or self._has_joined):
                    raise
                self._joins.failed(error)
            await anyio.sleep(_LOCK_RULES.retry)

    async def _run_share(self, lock: Lock) -> None:
        self._has_joined = True
        self._joins.succeeded()
        queries = self._client.queries
        meta = [("node-meta", f"{k}:{v}") for k, v in self._settings.node_meta.items()]
        watched: list[Query] = [
            msgspec.structs.replace(query, params=(*query.params, *meta))
            for query in (queries.nodes(), queries.checks())
        ]
        watched.append(queries.kv_prefix(f"{self._settings.prefix}/"))
        omissions = OmissionWarnings(self._logger.warn)
        try:
            async with Views(
                self._client,
                self._changed,
                on_error=lambda query, error, _: self._watches.failed(
                    query.path, error
                ),
                on_recovery=lambda query: self._watches.succeeded(query.path),
                on_omission=lambda query, kind: omissions.note(kind, query.path),
                rules=Rules(
                    stale=self._client.options.stale, rate=2.0, backoff_cap=5.0
                ),
            ) as views:
                nodes, checks, members = (views.get(query) for query in watched)
                for view in (nodes, checks, members):
                    await view.wait_ready()
                while True:
                    if self._has_changed:
                        self._has_changed = False
                        self._set_members(members.data or ())
                        self._reconcile(
                            lock.session, nodes.data or (), checks.data or ()
                        )
                    error = nodes.error or checks.error or members.error
                    self._problem = str(error or "")
                    await self._write_results()
                    await anyio.sleep(TICK_S)
        finally:
            self._problem = _NOT_JOINED
            for key in list(self._checks):
                self._stop(key)

    def _changed(self, _: Query) -> None:
        self._has_changed = True

    def _set_members(self, pairs: Iterable[KVPair]) -> None:
        members = [p.session for p in pairs if p.session and p.raw == self._selector]
        if members != self._members:
            self._members, self._owners = members, {}
            self._logger.info(f"processes that share the nodes: {len(members)}")

    def _reconcile(
        self, session: str, nodes: Sequence[CatalogNode], checks: Iterable[HealthCheck]
    ) -> None:
        """Start and stop checks, so that they match this process's share."""
        stored = {(check.node, check.check_id): check for check in checks}
        self._owners = {
            node.node: self._owners.get(node.node) or owner(node.node, self._members)
            for node in nodes
            # A node that has an agent runs its own checks.
            if (node.node, "serfHealth") not in stored
        }
        wanted: dict[tuple[str, str], tuple[HealthCheck, object]] = {
            key: (check, check.definition)
            for key, check in stored.items()
            if check.definition and self._owners.get(check.node) == session
        }
        for node in nodes:
            is_probed = (node.meta or {}).get("external-probe") == "true"
            if is_probed and self._owners.get(node.node) == session:
                key = node.node, NODE_CHECK
                check = stored.get(key) or HealthCheck(
                    node=node.node, check_id=NODE_CHECK, name="External Node Status"
                )
                wanted[key] = check, node.address
        for key, check in list(self._checks.items()):
            if key not in wanted or wanted[key][1] != check.source:
                self._stop(key)
        for key, (record, source) in wanted.items():
            if key in self._checks:
                self._checks[key].state.stored = record
            else:
                self._checks[key] = self._start(record, source)

    def _stop(self, key: tuple[str, str]) -> None:
        check = self._checks.pop(key)
        self._writable(check.state.stored)
        if check.runner:
            check.runner.stop()

    def _writable(self, check: HealthCheck) -> None:
        """End the failure of the writes, unless another check still has one."""
        self._unwritten.discard((check.node, check.check_id))
        if not self._unwritten:
            self._writes.succeeded()

    def _start(self, record: HealthCheck, source: object) -> _Check:
        settings = self._settings
        try:
            probe, interval, deregister_after = self._probe(record, source)
        except ValueError as error:
            self._logger.warn(f"skipping {_name(record)}: {error}")
            return _Check(source, CheckState(record, 0.0))
        state = CheckState(record, deregister_after)
        thresholds = Thresholds(
            settings.success_before_passing, 0, settings.failures_before_critical
        )
        runner = TimedRunner(
            _name(record),
            probe,
            max(interval, MIN_INTERVAL / SECOND),
            thresholds,
            partial(self._report, state),
            self._limiter,
            self._random,
        )
        runner.start()
        return _Check(source, state, runner)

    def _report(self, state: CheckState, status: str, output: str) -> None:
        state.report(status, output, time.monotonic())
        self._counts["results"] += 1
        self._result_at = time.time()

    def _probe(self, record: HealthCheck, source: object) -> tuple[Probe, float, float]:
        """Return a probe, its interval and the deregistration delay, in seconds."""
        settings = self._settings
        if isinstance(source, str):
            if not self._may_ping:
                raise ValueError("ping needs net.ipv4.ping_group_range or CAP_NET_RAW")
            return (
                IcmpProbe(source),
                settings.ping_interval,
                settings.deregister_node_after,
            )
        definition = definition_of(record.definition or {})
        kind = definition.kind
        if kind == "script" and not settings.enable_scripts:
            raise ValueError("script checks need -enable-script-checks")
        probe = None
        if kind in (*_NETWORK_KINDS, "script"):
            limit = min(max(definition.output_max_size, 0) or OUTPUT_MAX, OUTPUT_MAX)
            probe = make_probe(definition, limit, settings.tls, lambda: None)
        if probe is None:
            raise ValueError(f"only {', '.join(_NETWORK_KINDS)} and script checks run")
        delay = definition.deregister_critical_service_after if record.service_id else 0
        return probe, definition.interval / SECOND, max(delay, 0) / SECOND

    async def _write_results(self) -> None:
        now = time.monotonic()
        due = [
            check.state for check in self._checks.values() if check.state.is_due(now)
        ]
        # A new status is more urgent than a new output.
        due.sort(key=lambda state: state.status != state.stored.status)

        async def write_due() -> None:
            while due and time.monotonic() < now + 1.0:
                await self._write(due.pop())

        async with anyio.create_task_group() as writers:
            for _ in range(min(WRITERS, len(due))):
                writers.start_soon(write_due)

    async def _write(self, state: CheckState) -> None:
        stored, status, now = state.stored, state.status, time.monotonic()
        state.writing(now)
        self._counts["writes"] += 1
        try:
            if status != stored.status or not state.is_expired(now):
                is_written = await self._writer.write(stored, status, state.output)
                if is_written and status != stored.status:
                    self._logger.info(f"{_name(stored)} is now {status}")
            elif await catalog_writes.deregister(self._client, stored):
                subject = (
                    f"service {stored.service_id}" if stored.service_id else "node"
                )
                self._logger.warn(
                    f"{_name(stored)} stayed critical; deregistered the {subject}"
                )
        except ClientError as error:
            self._counts["write_failures"] += 1
            advice = ""
            if mentions_denial(str(error)):
                advice = "; the token needs node:write and service:write"
            self._unwritten.add((stored.node, stored.check_id))
            self._writes.failed(f"{_name(stored)}: {error}{advice}")
        else:
            self._writable(stored)

    def _metrics(self) -> Iterator[Metric]:
        text = "Whether this process has a share of the nodes and can read the catalog."
        yield Metric("active", "gauge", text, not self._problem)
        text = "Processes that share the nodes."
        yield Metric("processes", "gauge", text, len(self._members))
        statuses = Counter(
            (check.state.status or "pending") if check.runner else "skipped"
            for check in self._checks.values()
        )
        for status in ("passing", "warning", "critical", "pending", "skipped"):
            text, labels = "Checks of this process.", [("status", status)]
            yield Metric("checks", "gauge", text, statuses[status], labels)
        text = "Time of the last result of a check."
        yield Metric("last_result_timestamp_seconds", "gauge", text, self._result_at)
        for name, text in _COUNTERS.items():
            yield Metric(f"{name}_total", "counter", text, self._counts[name])
        yield from self._operations.metrics()


def _name(check: HealthCheck) -> str:
    return f"check {check.check_id} of node {check.node}"
