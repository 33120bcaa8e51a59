"""When, and from which server, a starting agent requests its first certificate.

The agent cannot gossip before it has one, and a new leader marks a silent host as
failed within seconds. During an outage, the agent therefore probes the known addresses
with TCP connections, which cost a server no handshake. A server without a leader holds
a request, and serves it after the election. Discovery and other failures back off.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from random import Random
from typing import NamedTuple

import msgspec

from pyconsul.agent.cluster.pools import FIRST_RETRY_S, retry_delay_s
from pyconsul.calls.forwarding import is_unreachable
from pyconsul.lib.operations import RETRYABLE, Operation
from pyconsul.net.rpc.insecure_client import TIMEOUT_S
from pyconsul.types.errors import PermissionDeniedError, TooManyRequestsError
from pyconsul_client.backoff import Backoff

log = logging.getLogger("agent.auto_config")
PROBE_S = 2.0
"""The maximum seconds between two probes of an address; the minimum is half of it."""
_PROBES_MAX = 8
"""The concurrent probes. With more addresses, each one is also probed less often."""
RETRY_TIMEOUT_S = 20.0
"""Seconds for the reply to a repeated request, which outlasts the CA's full queue.

Otherwise, the CA would spend its whole rate on agents that have given up. The first
request has the usual timeout, because a follower can forward it to a frozen leader.
"""


class RequestKind(NamedTuple):
    """The names under which the failures of a request are reported."""

    method: str
    no_server: str

    def log_failure(self, address: str, error: Exception) -> None:
        """Log that a server has not issued a certificate."""
        log.error('%s RPC failed: addr=%s error="%s"', self.method, address, error)


SIGN = RequestKind(
    "AutoEncrypt.Sign", "No servers successfully responded to the auto-encrypt request"
)


class Steps(msgspec.Struct, frozen=True, kw_only=True):
    """The I/O of ``FirstCertificate``. The first three steps raise ``ConsulError``."""

    discover: Callable[[], Awaitable[Sequence[str]]]
    """Returns the servers' RPC addresses, which might need a cloud provider's API."""
    probe: Callable[[str], Awaitable[None]]
    request: Callable[[str, float], Awaitable[None]]
    """Requests a certificate from an address, with a timeout, and installs it."""
    reload_token: Callable[[], Awaitable[None]] | None = None


class FirstCertificate:
    """Tries each address in its own task, with one request in flight at a time."""

    def __init__(
        self,
        steps: Steps,
        backoff_max_s: float,
        random: Random,
        kind: RequestKind = SIGN,
    ) -> None:
        self._kind = kind
        self._steps = steps
        self._backoff_max_s = backoff_max_s
        self._random = random
        self._operation = Operation(
            "agent-certificate",
            "no agent certificate yet",
            level=logging.ERROR,
            reveals="node",
        )
        self._tasks = asyncio.TaskGroup()
        self._addresses: Collection[str] = ()
        self._trying: dict[str, asyncio.Task[None]] = {}
        self._probing = asyncio.Semaphore(_PROBES_MAX)
        self._requesting = asyncio.Lock()
        self._timeout_s = TIMEOUT_S
        self._busy = Backoff(FIRST_RETRY_S, backoff_max_s / 2, random.random)
        """The backoff of the CA's rate limit. It allows one request to any address,
        instead of one to each, so a lower maximum adds no load.
        """
        self._outages: dict[str, Exception] = {}
        """The latest errors of probes and elections, which are logged once a round."""
        self._failed = asyncio.Event()
        self._issued = asyncio.Event()

    async def fetch(self) -> None:
        """Return when a server has issued the certificate."""
        async with self._tasks:
            rounds = self._tasks.create_task(self._keep_discovering())
            await self._issued.wait()
            self._operation.succeeded()
            for task in (rounds, *self._trying.values()):
                task.cancel()

    async def _keep_discovering(self) -> None:
        first = self._operation
        while True:
            try:
                self._use(await self._steps.discover())
            except RETRYABLE as error:
                first.failed(error)
            else:
                await self._failed.wait()
                async with self._requesting:  # A request in flight might succeed.
                    self._failed.clear()
                if self._issued.is_set():
                    return
                first.failed(self._kind.no_server)
            for address, outage in self._outages.items():
                self._kind.log_failure(address, outage)
            self._outages.clear()
            await asyncio.sleep(retry_delay_s(first.failures, self._backoff_max_s))

    def _use(self, addresses: Sequence[str]) -> None:
        self._addresses = dict.fromkeys(addresses)
        for address in self._addresses:
            if address not in self._trying:
                self._trying[address] = self._tasks.create_task(self._try(address))

    async def _try(self, address: str) -> None:
        backoff = Backoff(FIRST_RETRY_S, self._backoff_max_s, self._random.random)
        while address in self._addresses and not self._issued.is_set():
            try:
                outage = await self._probe(address) or await self._request(address)
            except RETRYABLE as error:
                self._kind.log_failure(address, error)
                self._failed.set()
                await asyncio.sleep(backoff.next_delay())
                reload_token = self._steps.reload_token
                if reload_token and isinstance(error, PermissionDeniedError):
                    await reload_token()
                continue
            backoff.reset()
            if outage is not None:
                self._outages[address] = outage
                self._failed.set()
                await asyncio.sleep(self._probe_delay_s())
        del self._trying[address]

    async def _probe(self, address: str) -> Exception | None:
        """Return why an address accepts no connection, or ``None`` if it does."""
        try:
            async with self._probing:
                await self._steps.probe(address)
        except RETRYABLE as error:
            return error
        return None

    async def _request(self, address: str) -> Exception | None:
        """Request the certificate. Return the error of an outage, and raise others."""
        async with self._requesting:
            if self._issued.is_set():
                return None
            timeout_s, self._timeout_s = self._timeout_s, RETRY_TIMEOUT_S
            try:
                await self._steps.request(address, timeout_s)
            except TooManyRequestsError as error:
                self._kind.log_failure(address, error)
                self._failed.set()
                await asyncio.sleep(self._busy.next_delay())
            except RETRYABLE as error:
                if not is_unreachable(error):
                    raise
                return error
            else:
                self._issued.set()
        return None

    def _probe_delay_s(self) -> float:
        delay_s = PROBE_S * max(1.0, len(self._addresses) / _PROBES_MAX)
        return min(delay_s, self._backoff_max_s) * self._random.uniform(0.5, 1)
