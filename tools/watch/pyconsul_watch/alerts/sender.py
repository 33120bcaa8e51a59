"""Run the sources, and send their alerts while this process is elected.

Every process also reports an outage of the cluster, because no election is possible
during one.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence

import anyio
import msgspec

from pyconsul_client.advice import CLI_SETTINGS, advice_for
from pyconsul_client.caller import Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError, LockLostError
from pyconsul_client.locks import Lock, LockRules
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.prometheus import Metric, attribute_metrics
from pyconsul_support.runtime.status import StatusPage

from .core import Condition
from .delivery import Delivery, KeyStore, Store
from .pending import resume_pending, save_pending
from .receivers import Receiver
from .source import Source

PROBE_INTERVAL_S = 1.0
PROBE_TIMEOUT_S = 10.0
OUTAGE_MIN_S = 3.0
"""The shortest outage that is reported; replacing the sender takes a moment."""
_LOCK_RULES = LockRules(ttl=10.0, lock_delay=0.001)
_RECEIVER_METRICS = (
    ("messages", "counter", "Delivered messages."),
    ("failures", "counter", "Failed deliveries."),
    ("unsent", "gauge", "Alerts that are waiting for delivery."),
    ("last_success_timestamp_seconds", "gauge", "Time of the last message.", "sent_at"),
    ("save_failures", "counter", "Failed writes of the sent alerts."),
)


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of ``pyconsul watch alerts``. Times are in seconds."""

    prefix: str
    duration: float
    group_wait: float
    labels: dict[str, str]
    receivers: Sequence[Receiver]
    local_store: Callable[[Receiver], Store]
    """Returns the place of a receiver's ``cluster`` alerts."""


class _ClusterSource(Source):
    """The source of the alert that says that no other alert can be sent."""

    kinds = ("cluster",)

    def __init__(
        self, host: str, probe: Callable[[], Awaitable[str]], duration: float
    ) -> None:
        super().__init__(max(duration, OUTAGE_MIN_S))
        self._id = f"cluster/{host}"
        self._probe = probe
        self.error = "starting"

    async def run(self) -> None:
        while True:
            await anyio.sleep(PROBE_INTERVAL_S)
            self.error = await self._probe()
            self.report({self._id: Condition(problem=self.error)})


class Sender:
    """One process of ``pyconsul watch alerts``."""

    def __init__(
        self,
        client: Client,
        settings: Settings,
        sources: Sequence[Source],
        logger: ToolLogger,
    ) -> None:
        self._client = client
        self._settings = settings
        self._sources = sources
        self._logger = logger
        self._host = socket.gethostname()
        self._lock_key = f"{settings.prefix}/leader"
        self._cluster = _ClusterSource(self._host, self._probe, settings.duration)
        self._pending = KeyStore(client, f"{settings.prefix}/pending")
        self._is_leader = False
        self._has_led = False
        self._election_error = ""
        self.page = StatusPage(self._metrics, None, self._problem, "pyconsul_alerts_")

    async def run(self) -> None:
        """Run until cancelled; raise ClientError if the first election is denied."""
        settings, error = self._settings, None
        async with anyio.create_task_group() as tasks:
            for source in (*self._sources, self._cluster):
                tasks.start_soon(source.run)
            tasks.start_soon(
                resume_pending, self._pending, self._sources, self._logger.warn
            )
            for receiver in settings.receivers:
                store = settings.local_store(receiver)
                delivery = Delivery(receiver, [self._cluster], store, 0.0, self._logger)
                tasks.start_soon(delivery.run, await delivery.load(), settings.labels)
            error = await self._compete()
            tasks.cancel_scope.cancel()
        if error is not None:
            raise error

    async def _compete(self) -> ClientError:
        host, is_first = self._host.encode(), True
        while True:
            try:
                # ``lead`` would retry a denial, which the status page must show.
                async with self._client.lock(
                    self._lock_key, host, name="alerts", rules=_LOCK_RULES
                ) as lock:
                    await self._lead(lock)
            except LockLostError:
                continue
            except ClientError as error:
                if is_first and not (self._has_led or error.retryable):
                    return error
                if str(error) != self._election_error:
                    self._logger.error(f"cannot become the sender: {error}")
                self._election_error = str(error)
            is_first = False
            await anyio.sleep(PROBE_INTERVAL_S)

    async def _lead(self, _: Lock) -> None:
        client, settings = self._client, self._settings
        self._election_error = ""
        # The list starts with the nearest datacenter, which is the agent's own.
        datacenter = (
            client.options.datacenter or (await client.catalog.datacenters())[0]
        )
        labels = {"datacenter": datacenter} | settings.labels
        deliveries = [
            Delivery(
                receiver,
                self._sources,
                KeyStore(client, f"{settings.prefix}/sent/{receiver.id}"),
                settings.group_wait,
                self._logger,
            )
            for receiver in settings.receivers
        ]
        outboxes = [await delivery.load(creates=True) for delivery in deliveries]
        self._logger.info("this process is now the sender")
        self._is_leader = self._has_led = True
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(
                    save_pending, self._pending, self._sources, self._logger.warn
                )
                for delivery, outbox in zip(deliveries, outboxes, strict=True):
                    tasks.start_soon(delivery.run, outbox, labels)
        finally:
            self._is_leader = False

    async def _probe(self) -> str:
        """Return why alerts cannot be sent; a consistent read needs a quorum."""
        with anyio.move_on_after(PROBE_TIMEOUT_S):
            try:
                read = Read(consistent=True)
                pair = (await self._client.kv.get(self._lock_key, read)).value
            except ClientError as error:
                advice = advice_for(error, settings=CLI_SETTINGS)
                return f"{error}; {advice}" if advice else str(error)
            if pair is None or not pair.session:
                return self._election_error or "no sender is elected"
            return next((source.error for source in self._sources if source.error), "")
        return f"no response within {PROBE_TIMEOUT_S:g} s"

    def _problem(self) -> str:
        # A receiver's response is not shown, because the page has no authentication.
        failing = (r.name for r in self._settings.receivers if r.error and r.unsent)
        return self._cluster.error or next((f"{name} fails" for name in failing), "")

    def _metrics(self) -> Iterator[Metric]:
        yield Metric("leader", "gauge", "Whether this process sends.", self._is_leader)
        text = "Whether the cluster can be read and a sender is elected."
        yield Metric("cluster_available", "gauge", text, not self._cluster.error)
        observed_at = min(source.observed_at for source in self._sources)
        text = "Time at which the checks were last evaluated."
        yield Metric("last_evaluation_timestamp_seconds", "gauge", text, observed_at)
        for source in (*self._sources, self._cluster):
            for kind in source.kinds:
                count = sum(a.kind == kind for a in source.tracker.alerts.values())
                yield Metric("firing", "gauge", "Open alerts.", count, [("kind", kind)])
        labelled = [
            (receiver, [("receiver", receiver.name), ("id", receiver.id)])
            for receiver in self._settings.receivers
        ]
        yield from attribute_metrics(_RECEIVER_METRICS, labelled)
