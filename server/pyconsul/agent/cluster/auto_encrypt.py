"""TLS certificates that client agents obtain from servers (``auto_encrypt``).

An agent holds its certificate only in memory and obtains the first one before it joins
the cluster. The ``AutoEncrypt.Sign`` RPC needs no client certificate, so an agent can
also renew a certificate that has already expired.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from random import Random

import msgspec
from msgspec.structs import replace

from pyconsul.agent.cluster.join_addresses import discover_addresses
from pyconsul.agent.cluster.pools import retry_delay_s
from pyconsul.agent.mesh.ca_roots import RootsWatcher
from pyconsul.agent.tls_files import AgentTls, ReceivedTls
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import alternative_names
from pyconsul.lib.operations import RETRYABLE, Operation
from pyconsul.net.rpc.insecure_client import call_without_certificate
from pyconsul.net.tls import IssuedCertificate
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CARoots, CASignRequest, SignedResponse
from pyconsul.types.messages import Caller
from pyconsul_client.mesh.names import AgentName
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.redaction import SecretStr, hide_secrets

log = logging.getLogger("agent.auto_config")
DOMAIN = "dummy.trustdomain"
"""A placeholder for the trust domain, which servers replace with the real one."""
LOCAL = ("127.0.0.1", "::1")
SPREAD_S = 20.0
"""The maximum random delay, in seconds, before renewing after a CA rotation.

The delay keeps all agents from renewing their certificates at the same time.
"""
_RENEW_FRACTION = (0.66, 0.9)
"""A certificate is renewed at a random fraction of its lifetime in this range."""
_CLOCK_CHECK_S = 3600.0
"""The maximum seconds between checks of whether the certificate is due for renewal.

One long timer is not enough, because the clock can jump and the host can sleep.
"""
_RETRY_S_MAX = 300.0


@hide_secrets
class KeyAndCsr(msgspec.Struct, frozen=True):
    """An agent's private key and the certificate signing request for it."""

    private_key: SecretStr
    csr: str


async def make_request(config: AgentConfig) -> KeyAndCsr:
    """Generate a private key and a CSR for this agent; raises ``ConsulError``."""
    names, addresses = alternative_names(config.raw)
    agent = AgentName(
        trust_domain=DOMAIN, datacenter=config.datacenter, node=config.node_name
    )

    def make() -> KeyAndCsr:  # runs in a thread because the first import is slow
        from pyconsul.mesh import certificates
        from pyconsul.mesh.settings import Settings

        key = certificates.make_key(Settings())
        csr = certificates.make_request(
            key, agent.uri, ("localhost", *names), (*LOCAL, *addresses)
        )
        return KeyAndCsr(key, csr)

    try:
        return await asyncio.to_thread(make)
    except ValueError as error:
        raise ConsulError(f"auto_encrypt: {error}") from None


def pem_of(roots: CARoots) -> str:
    """Return the mesh CA's root certificates as one PEM bundle."""
    return "".join(f"{root.root_cert.strip()}\n" for root in roots.roots or ())


def tls_from_response(response: SignedResponse, private_key: str) -> ReceivedTls:
    """Extract the agent's certificate and CAs from an ``AutoEncrypt.Sign`` response."""
    return ReceivedTls(
        IssuedCertificate(response.issued_cert.cert_pem, private_key),
        servers="".join(f"{pem.strip()}\n" for pem in response.manual_ca_roots or ()),
        agents=pem_of(response.connect_ca_roots),
        verify_server_hostname=response.verify_server_hostname,
    )


class AutoEncryptClient:
    """Obtains the agent's TLS certificate from the servers and keeps renewing it."""

    def __init__(
        self,
        config: AgentConfig,
        tls: AgentTls,
        token: Callable[[], str],
        servers: Callable[[], Sequence[str]],
    ) -> None:
        """Create the client that requests this agent's TLS certificate.

        The function ``token`` returns the ACL token for the requests. The function
        ``servers`` returns the RPC addresses of the servers that are known through
        gossip.
        """
        self._config = config
        self._tls = tls
        self._token = token
        self._servers = servers
        self._random = Random()
        self._root = ""
        self.due = 0
        """When the renewal starts, in nanoseconds since the epoch."""
        self.expires_at = 0
        """The certificate's expiry in nanoseconds since the epoch; 0 if there is
        none.
        """

    async def fetch_initial(self) -> None:
        """Obtain the first certificate, retrying until a server signs it."""

        async def fetch() -> None:
            await self._get(await self._first_servers())

        most_s = self._config.retry_interval / SECOND
        first = Operation(
            "agent-certificate",
            "no agent certificate yet",
            level=logging.ERROR,
            reveals="node",
        )
        await first.retry(fetch, lambda failures: retry_delay_s(failures, most_s))
        log.info("automatically upgraded to TLS")

    async def run(self, caller: Caller) -> None:
        """Renew the certificate before it expires and after each CA rotation."""
        roots = RootsWatcher(caller, self._config.datacenter, self._random)
        renewal = Operation(
            "agent-certificate", "failed to renew the agent certificate", reveals="node"
        )
        following = asyncio.create_task(_follow_roots(roots, self._tls))
        try:
            while True:
                if not renewal.failures:
                    await self._until_due(roots)
                try:
                    await self._get(self._servers() or await self._first_servers())
                except ConsulError as error:
                    hours_left = (self.expires_at - time.time_ns()) // HOUR
                    renewal.subject = f"hours_left={hours_left}"
                    renewal.failed(error)
                    pause = retry_delay_s(renewal.failures, _RETRY_S_MAX)
                    await asyncio.sleep(self._random.uniform(0.5, 1) * pause)
                else:
                    renewal.succeeded()
                    log.info("renewed the agent certificate")
        finally:
            following.cancel()
            roots.stop()

    async def _until_due(self, roots: RootsWatcher) -> None:
        while (left_s := (self.due - time.time_ns()) / SECOND) > 0:
            if await roots.wait_for_rotation(self._root, min(left_s, _CLOCK_CHECK_S)):
                await asyncio.sleep(self._random.uniform(0, SPREAD_S))
                return

    async def _first_servers(self) -> list[str]:
        """Return the configured server addresses, for use until gossip is available."""
        config = self._config
        named: Iterable[str] = config.raw.get("auto_config", {}).get(
            "server_addresses", ()
        )
        if named:
            port = config.ports.server
            return [
                join_host_port(*split_host_port(address, port)) for address in named
            ]
        discovered = await discover_addresses(
            (*config.start_join, *config.retry_join), "LAN"
        )
        # Join addresses carry the gossip port, so replace it with the RPC port.
        port = config.ports.server
        return [
            join_host_port(split_host_port(address, port)[0], port)
            for address in discovered
        ]

    async def _get(self, servers: Iterable[str]) -> None:
        """Request a certificate from each server in turn; install the first received.

        Raises ``ConsulError`` if no server issues a certificate.
        """
        request = await make_request(self._config)
        args = CASignRequest(
            csr=request.csr, datacenter=self._config.datacenter, token=self._token()
        )
        for address in servers:
            try:
                reply = await call_without_certificate(
                    address, self._tls.outgoing(), "AutoEncrypt.Sign", args
                )
                response: SignedResponse = reply.value
                self._tls.apply_received(
                    tls_from_response(response, request.private_key)
                )
            except ConsulError as error:
                log.error(
                    'AutoEncrypt.Sign RPC failed: addr=%s error="%s"', address, error
                )
                continue
            issued = response.issued_cert
            life = issued.valid_before - issued.valid_after
            part = self._random.uniform(*_RENEW_FRACTION)
            self.due = issued.valid_after + int(life * part)
            self.expires_at = issued.valid_before
            self._root = response.connect_ca_roots.active_root_id
            return
        raise ConsulError(
            "No servers successfully responded to the auto-encrypt request"
        )


async def trust_agents(caller: Caller, datacenter: str, tls: AgentTls) -> None:
    """Watch the mesh CA roots and add them to the CAs that this server trusts.

    The server needs them to verify the auto-encrypt certificates of client agents. This
    runs until it is cancelled.
    """
    roots = RootsWatcher(caller, datacenter, Random())
    try:
        await _follow_roots(roots, tls)
    finally:
        roots.stop()


async def _follow_roots(roots: RootsWatcher, tls: AgentTls) -> None:
    """Trust exactly the current mesh CA roots, so also drop one that is removed."""
    applied = CARoots()
    updates = Operation(
        "agent-ca-roots",
        "failed to update the CA roots for agent certificates",
        reveals="",
    )
    while True:
        current = await roots.wait_for_change(applied)
        try:
            tls.apply_received(replace(tls.given, agents=pem_of(current)))
        except RETRYABLE as error:
            updates.failed(error)
            await asyncio.sleep(1.0)
        else:
            applied = current
            updates.succeeded()
