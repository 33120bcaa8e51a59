"""End-to-end tests that an agent runs on itself, for ``pyconsul doctor`` and metrics.

Only the agent can run them: its tokens are secret, and its DNS port usually listens on
loopback.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import struct
import time
from collections.abc import Callable

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.agent.api.info import FullAgent
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.local.anti_entropy import size_factor
from pyconsul.agent.local.identities import Identity
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.calls.watch import await_call
from pyconsul.config.model import AgentConfig
from pyconsul.dns import codec
from pyconsul.dns.exchange import exchange
from pyconsul.serf.diagnostics import Failure
from pyconsul.types.acl import ACLAuthorizationRequest, RemoteACLAuthorizationRequest
from pyconsul.types.errors import (
    ConsulError,
    NoServersError,
    TooManyRequestsError,
    is_acl_not_found,
)
from pyconsul.types.messages import EmptyRequest, ServiceSpecificRequest
from pyconsul.types.records import is_maintenance

log = logging.getLogger("agent")
TESTS = ("token", "dns", "rpc", "registration")
INTERVAL_S = 30.0
"""The minimum seconds between periodic runs. A random delay that grows with the
cluster is added, as for anti-entropy.
"""
TIMEOUT_S = 2.0
"""The timeout of each test. It is below the 3.2 s that a Serf query waits."""
_PING_S = 0.5
MAX_AGE_S = 1.0
"""Seconds for which a run's result is reused, which bounds the rate of runs."""
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}
_RCODES = {codec.SERVFAIL: "SERVFAIL", codec.REFUSED: "REFUSED"}


class SelfTest:
    """Tests the agent's tokens, DNS interface, RPC connection and registrations."""

    def __init__(
        self,
        config: AgentConfig,
        agent: FullAgent,
        delegate: AgentDelegate,
        dns_queries: Callable[[], int],
    ) -> None:
        """``dns_queries`` returns the number of DNS queries served since startup."""
        self._config = config
        self._agent = agent
        self._delegate = delegate
        self._dns_queries = dns_queries
        self._own_dns_queries = 0
        self._running: asyncio.Task[None] | None = None
        self._finished_at = -math.inf
        self.failures: list[Failure] = []
        """The failures of the latest run."""

    def __call__(self, metrics: Metrics) -> None:
        """Set the gauge of each test."""
        for test in TESTS:
            count = sum(failure.test == test for failure in self.failures)
            metrics.gauge("agent.self_test.failures", count, (("test", test),))

    async def run_periodically(self, members: Callable[[], int]) -> None:
        """Keep ``failures`` current until cancelled; ``members`` is the pool's size."""
        try:
            while True:
                delay_s = INTERVAL_S * (1 + random.random() * size_factor(members()))
                await asyncio.sleep(delay_s)
                await self.refresh()
        finally:
            if self._running is not None:
                self._running.cancel()

    async def refresh(self) -> None:
        """Update ``failures``. Concurrent callers share one run."""
        if self._running is None:
            if time.monotonic() - self._finished_at < MAX_AGE_S:
                return
            self._running = asyncio.create_task(self._run())
        await asyncio.shield(self._running)

    async def _run(self) -> None:
        tests = [self._test_rpc()]
        if self._config.acl_enabled:
            tests += [self._test_token(*token) for token in self._tokens().items()]
        if self._config.ports.dns > 0:
            tests += map(self._test_dns, self._config.dns_addrs)
        try:
            results = await asyncio.gather(*tests, return_exceptions=True)
        finally:
            self._running = None
        self._finished_at = time.monotonic()
        self.failures = self._test_registrations()
        for result in results:
            if isinstance(result, BaseException):  # This must not stop the agent.
                log.error("a self-test could not run", exc_info=result)
            elif result is not None:
                self.failures.append(result)

    async def _test_rpc(self) -> Failure | None:
        args = EmptyRequest(datacenter=self._config.datacenter, allow_stale=True)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await await_call(self._agent.caller, "Status.Leader", args)
        except TooManyRequestsError:
            return Failure("rpc", "rate-limit")
        except NoServersError:
            return Failure("rpc", "no-servers")
        except TimeoutError:
            return Failure("rpc", "error", await self._rpc_error())
        except ConsulError as error:
            return Failure("rpc", "error", str(error))
        return None if reply.value else Failure("rpc", "no-leader")

    async def _rpc_error(self) -> str:
        """Return why a call timed out. It may have been retrying a failed dial."""
        try:
            async with asyncio.timeout(_PING_S):
                await self._delegate.ping_server(TIMEOUT_S)
        except ConsulError as error:
            return str(error).rpartition("failed to get conn: ")[2]
        except TimeoutError:
            pass
        return f"no response in {TIMEOUT_S:g} seconds"

    def _tokens(self) -> dict[str, str]:
        """Return the secrets that the agent uses, by their names in ``acl.tokens``."""
        config, tokens = self._config, self._agent.tokens.configured()
        if not config.server or config.primary_datacenter in ("", config.datacenter):
            tokens.pop("replication", None)
        if config.ports.dns <= 0:
            tokens.pop("dns", None)
        return {"agent": self._agent.tokens.secret(Identity.NODE)} | tokens

    async def _test_token(self, kind: str, secret: str) -> Failure | None:
        # The agent's ACL cache would hide a deleted token until its TTL ends.
        config = self._config
        primary = config.primary_datacenter if kind == "replication" else ""
        own_node = ACLAuthorizationRequest(
            resource="node", segment=config.node_name, access="write"
        )
        args = RemoteACLAuthorizationRequest(
            datacenter=primary or config.datacenter,
            token=secret,
            allow_stale=True,
            requests=[own_node],
        )
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await await_call(self._agent.caller, "ACL.Authorize", args)
        except (ConsulError, TimeoutError) as error:
            # The RPC test reports unreachable servers.
            is_own = kind in self._agent.tokens.configured()
            is_invalid = is_own and is_acl_not_found(error)
            # A restarted server has not applied its log until it has a leader.
            if is_invalid and await self._test_rpc() is None:
                return Failure("token", "invalid", kind)
            return None
        if kind == "agent" and not all(answer.allow for answer in reply.value):
            return Failure("token", "denied", kind)
        return None

    async def _test_dns(self, address: str) -> Failure | None:
        host = address.strip("[]")
        host = _LOOPBACK.get(host, host)
        name = "consul.service"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if (authz := await self._dns_authorizer()) is not None:
                    if not _reads_any(authz, "node"):
                        return self._dns_denied("node")
                    if not _reads_any(authz, "service"):
                        return self._dns_denied("service")
                    if not self._looks_up_servers(authz):
                        name = "7f000001.addr"  # The response needs no permission.
                name += "." + self._config.domain.strip(".")
                self._own_dns_queries += 1
                port = self._config.ports.dns
                response = await exchange(_question(name), host, port, tcp=False)
        except OSError, TimeoutError:
            return Failure(
                "dns", "no-response", f"{host} port {self._config.ports.dns}"
            )
        flags, _, answers = struct.unpack_from("!HHH", response, 2)
        if answers or await self._are_servers_in_maintenance():
            return None
        outcome = _RCODES.get(flags & 0xF, "no records")
        return Failure("dns", "error", f"{name} returns {outcome}")

    async def _are_servers_in_maintenance(self) -> bool:
        """Return whether DNS rightly omits every server."""
        args = ServiceSpecificRequest(
            datacenter=self._config.datacenter,
            token=self._agent.tokens.secret(Identity.DNS),
            allow_stale=True,
            service_name="consul",
        )
        try:
            async with asyncio.timeout(_PING_S):
                reply = await await_call(
                    self._agent.caller, "Health.ServiceNodes", args
                )
        except ConsulError, TimeoutError:
            return False
        return bool(reply.value) and all(
            any(is_maintenance(check.check_id) for check in row.record.checks)
            for row in reply.value
        )

    async def _dns_authorizer(self) -> Authorizer | None:
        """Return the DNS token's permissions, or ``None`` if they are not known."""
        try:
            authz = self._agent.get_authorizer(self._agent.tokens.secret(Identity.DNS))
            if isinstance(authz, Authorizer):
                return authz
            async with asyncio.timeout(TIMEOUT_S / 2):
                return await authz
        except ConsulError, TimeoutError:
            return None

    def _dns_denied(self, resource: str) -> Failure | None:
        """Report a token that permits no lookup, unless DNS is evidently not used."""
        is_used = self._dns_queries() > self._own_dns_queries
        if is_used or "dns" in self._agent.tokens.configured():
            return Failure("dns", "denied", resource)
        return None

    def _looks_up_servers(self, authz: Authorizer) -> bool:
        # Least-privilege advice would count the lookup as a need of the DNS token.
        return (
            not (self._config.acl_enabled and self._config.acl_advice.enabled)
            and authz.decide("service", "consul").level >= Level.READ
            and authz.decide_prefix("node", "").level >= Level.READ
        )

    def _test_registrations(self) -> list[Failure]:
        denied = self._agent.local.denied()
        if not denied:
            return []
        more = f" and {len(denied) - 1} more" if len(denied) > 1 else ""
        return [Failure("registration", "denied", denied[0] + more)]


def _reads_any(authz: Authorizer, resource: str) -> bool:
    return authz.decide(resource, "").level >= Level.READ or any(
        rule.level >= Level.READ for rule in authz.rules_under(resource, "")
    )


def _question(name: str) -> bytes:
    """Encode a query for all records, because servers can have IPv6 addresses."""
    labels = b"".join(
        bytes([len(label)]) + label for label in name.encode().split(b".")
    )
    header = struct.pack("!6H", 0, 0, 1, 0, 0, 0)
    return header + labels + struct.pack("!BHH", 0, codec.ANY, 1)
