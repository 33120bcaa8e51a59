"""The certificate that a client agent gets from servers (``auto_encrypt``).

It is in memory alone. The first one is there before the agent joins; the next ones
come by the same way, so an agent that slept too long gets one, too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from random import Random

from pyconsul.agent.cluster.pools import discovered, pause_s
from pyconsul.agent.mesh.ca_roots import RootsFollower
from pyconsul.agent.tls_files import AgentTls, Given
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import alternative_names
from pyconsul.mesh.names import AgentName
from pyconsul.net.rpc.insecure_client import call_without_certificate
from pyconsul.net.tls import MadeCertificate
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CARoots, CASignRequest, SignedResponse
from pyconsul.types.messages import Caller
from pyconsul_client.formats.host_port import join_host_port, split_host_port

log = logging.getLogger("agent.auto_config")
DOMAIN = "dummy.trustdomain"
"""Stands for the trust domain, which an agent cannot know yet; servers replace it."""
LOCAL = ("127.0.0.1", "::1")
SPREAD_S = 20.0
"""The longest delay after another root, so that not all agents ask at once."""
_RENEWED = (0.66, 0.9)
"""The part of its time after which a certificate is renewed, at random."""
_LOOK_S = 3600.0
"""How often the clock is looked at: it may be set, and machines sleep."""
_RETRY_S_MAX = 300.0


@dataclass(frozen=True, slots=True)
class OwnRequest:
    """A private key, and what servers are asked to sign for it."""

    private_key: str
    csr: str


async def make_request(config: AgentConfig) -> OwnRequest:
    """Return a request for the agent; raises ``ConsulError``."""
    names, addresses = alternative_names(config.raw)
    agent = AgentName(
        trust_domain=DOMAIN, datacenter=config.datacenter, node=config.node_name
    )

    def make() -> OwnRequest:  # in a thread: the first call loads the library
        from pyconsul.mesh import certificates
        from pyconsul.mesh.settings import Settings

        key = certificates.make_key(Settings())
        csr = certificates.make_request(
            key, agent.uri, ("localhost", *names), (*LOCAL, *addresses)
        )
        return OwnRequest(key, csr)

    try:
        return await asyncio.to_thread(make)
    except ValueError as error:
        raise ConsulError(f"auto_encrypt: {error}") from None


def pem_of(roots: CARoots) -> str:
    """Return the roots of a mesh in one text."""
    return "".join(f"{root.root_cert.strip()}\n" for root in roots.roots or ())


def given_by(response: SignedResponse, private_key: str) -> Given:
    """Return what an answer of ``AutoEncrypt.Sign`` gives the agent."""
    return Given(
        MadeCertificate(response.issued_cert.cert_pem, private_key),
        servers="".join(f"{one.strip()}\n" for one in response.manual_ca_roots or ()),
        agents=pem_of(response.connect_ca_roots),
        verify_server_hostname=response.verify_server_hostname,
    )


class AutoEncryptClient:
    """Gets the agent's certificate, and the next one whenever it is time."""

    def __init__(
        self,
        config: AgentConfig,
        tls: AgentTls,
        token: Callable[[], str],
        servers: Callable[[], Sequence[str]],
    ) -> None:
        """``servers`` returns the RPC addresses of those that gossip names."""
        self._config = config
        self._tls = tls
        self._token = token
        self._servers = servers
        self._random = Random()
        self._root = ""
        self._due = 0
        self.ends = 0
        """When the certificate ends, in nanoseconds since 1970; 0: there is none."""

    async def first(self) -> None:
        """Get the first one: goes on until a server has signed it."""
        attempt = 0
        while True:
            try:
                await self._get(await self._first_servers())
            except ConsulError as error:
                attempt += 1
                pause = pause_s(attempt, self._config.retry_interval / SECOND)
                log.error("%s: retry_interval=%gs", error, pause)
                await asyncio.sleep(pause)
            else:
                log.info("automatically upgraded to TLS")
                return

    async def run(self, caller: Caller) -> None:
        """Renew it before it ends, and soon after another root is the active one."""
        roots = RootsFollower(caller, self._config.datacenter, self._random)
        attempt = 0
        try:
            while True:
                if not attempt:
                    await self._until_due(roots)
                try:
                    await self._get(self._servers() or await self._first_servers())
                except ConsulError as error:
                    attempt += 1
                    pause = self._random.uniform(0.5, 1) * pause_s(
                        attempt, _RETRY_S_MAX
                    )
                    log.warning(
                        'the agent\'s certificate is not renewed yet: error="%s" '
                        "hours_left=%d retry_interval=%gs",
                        error,
                        (self.ends - time.time_ns()) // HOUR,
                        pause,
                    )
                    await asyncio.sleep(pause)
                else:
                    attempt = 0
                    log.info("the agent's certificate is renewed")
        finally:
            roots.stop()

    async def _until_due(self, roots: RootsFollower) -> None:
        while (left_s := (self._due - time.time_ns()) / SECOND) > 0:
            if await roots.other_than(self._root, min(left_s, _LOOK_S)):
                await asyncio.sleep(self._random.uniform(0, SPREAD_S))
                return

    async def _first_servers(self) -> list[str]:
        """Return whom to ask before gossip tells who is a server."""
        config = self._config
        named: Iterable[str] = config.raw.get("auto_config", {}).get(
            "server_addresses", ()
        )
        if named:
            port = config.ports.server
            return [join_host_port(*split_host_port(one, port)) for one in named]
        found = await discovered((*config.start_join, *config.retry_join), "LAN")
        # A port there is that of gossip.
        port = config.ports.server
        return [join_host_port(split_host_port(one, port)[0], port) for one in found]

    async def _get(self, servers: Iterable[str]) -> None:
        """Ask servers in turn; raises ``ConsulError`` if none has signed."""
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
                self._tls.take_given(given_by(response, request.private_key))
            except ConsulError as error:
                log.error(
                    'AutoEncrypt.Sign RPC failed: addr=%s error="%s"', address, error
                )
                continue
            issued = response.issued_cert
            life = issued.valid_before - issued.valid_after
            part = self._random.uniform(*_RENEWED)
            self._due = issued.valid_after + int(life * part)
            self.ends = issued.valid_before
            self._root = response.connect_ca_roots.active_root_id
            return
        raise ConsulError(
            "No servers successfully responded to the auto-encrypt request"
        )


async def trust_agents(caller: Caller, datacenter: str, tls: AgentTls) -> None:
    """Let in who has a certificate of the mesh's authority; runs on servers."""
    roots = RootsFollower(caller, datacenter, Random())
    root = ""
    try:
        while True:
            if not await roots.other_than(root, _LOOK_S):
                continue
            try:
                found = await roots.ask()
                tls.take_given(replace(tls.given, agents=pem_of(found)))
                root = found.active_root_id
            except ConsulError as error:
                log.warning('no new roots for agents: error="%s"', error)
                await asyncio.sleep(1.0)
    finally:
        roots.stop()
