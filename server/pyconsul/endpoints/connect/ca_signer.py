"""Certificates of services and agents, which the leader signs with its active root."""

from __future__ import annotations

import asyncio
import time
from asyncio import Future
from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import structs

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.connect.ca_manager import CAManager, Signer
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then
from pyconsul.mesh.names import AgentName, Name, ServiceName, SpiffeError, read_name
from pyconsul.state import commands
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    TooManyRequestsError,
)
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import IssuedCert
from pyconsul_client.limits import Limit

if TYPE_CHECKING:
    from pyconsul.mesh.certificates import SigningRequest

_LEAF_COMMAND = 21
WAITING_MAX = Limit(512, "certificates_waiting")
"""Certificates that wait to be signed, `CSRMaxPerSecond` in a second; a 429."""


class LeafSigner:
    """What the leader signs, as fast as the authority's settings say."""

    def __init__(self, server: Context, authority: CAManager) -> None:
        self._server = server
        self._authority = authority
        self._waiting = 0
        self._next_at = 0.0

    async def sign(
        self, csr: str, who: Authorizer, *, agents_only: bool = False
    ) -> IssuedCert:
        """Return a certificate for who a request names; raises ``ConsulError``."""
        signer = self._authority.signer()
        try:
            request = await asyncio.to_thread(_read_request, csr)
            name = self._name_of(request, signer.trust_domain)
        except ValueError as error:
            raise ConsulError(str(error)) from None
        if agents_only and not isinstance(name, AgentName):
            raise ConsulError("only agents get certificates this way")
        if not _may_have(who, name):
            raise PermissionDeniedError
        await self._turn(signer.settings.csr_per_second)
        serial = await self._authority.next_serial()
        leaf = await asyncio.to_thread(_sign, signer, request, name, serial)
        index = await self._note_issue()
        return structs.replace(leaf, create_index=index, modify_index=index)

    async def sign_authority(self, csr: str) -> str:
        """Return the certificate of another datacenter's authority."""
        signer = self._authority.signer()
        provider = self._authority.provider()
        serial = 0 if provider else await self._authority.next_serial()
        try:
            if provider is not None:  # ours may sign no authorities
                uris = (await asyncio.to_thread(_read_request, csr)).uris
                if uris != (f"spiffe://{signer.trust_domain}",):
                    raise ConsulError(f"an authority of ours has other names: {uris}")
                root, ttl = self._authority.active(), signer.settings.intermediate_ttl
                return await asyncio.to_thread(
                    provider.sign, root.root_cert, csr, signer.trust_domain, ttl
                )
            return await asyncio.to_thread(_sign_authority, signer, csr, serial)
        except ValueError as error:
            raise ConsulError(str(error)) from None

    def _name_of(self, request: SigningRequest, domain: str) -> Name:
        """Return whom a request names; raises ``SpiffeError`` unless it is ours."""
        if len(request.uris) != 1:
            problem = "the certificate signing request must have one URI, not"
            raise SpiffeError(f"{problem} {len(request.uris)}")
        name = read_name(request.uris[0])
        if isinstance(name, AgentName):
            # It cannot know the domain before it has its first certificate.
            name = replace(name, trust_domain=domain)
        if name.trust_domain.lower() != domain:
            raise SpiffeError(
                "SPIFFE ID in CSR from a different trust domain: "
                f"{name.trust_domain}, we are {domain}"
            )
        datacenter = self._server.options.datacenter
        for one in request.dns_names:
            # Who has it could answer in the place of a server.
            if one.lower().split(".")[:2] in (
                ["server", datacenter],
                ["*", datacenter],
            ):
                raise SpiffeError(f"only servers may have the name {one}")
        if name.datacenter != datacenter:
            raise SpiffeError(
                "SPIFFE ID in CSR from a different datacenter: "
                f"{name.datacenter}, we are {datacenter}"
            )
        return name

    def _note_issue(self) -> Future[int]:
        """Return the index that the certificate has from now on."""
        body = {"Datacenter": self._server.options.datacenter, "Op": "increment-index"}
        done = self._server.log.propose(commands.encode_plain(_LEAF_COMMAND, body))
        return then(done, lambda index: int(str(index)))

    async def _turn(self, per_second: float) -> None:
        """Wait until the next certificate may be signed."""
        if not per_second:
            return
        now = self._server.now()
        at = self._next_at = max(self._next_at + 1 / per_second, now)
        if at <= now:
            return
        if WAITING_MAX.is_full(self._waiting):
            self._next_at -= 1 / per_second
            raise TooManyRequestsError("CSR rate limit exceeded, try again later")
        self._waiting += 1
        try:
            await asyncio.sleep(at - now)
        finally:
            self._waiting -= 1


def _may_have(who: Authorizer, name: Name) -> bool:
    if isinstance(name, ServiceName):
        return who.service_write(name.service)
    return who.node_write(name.node)


# -- in threads: the first call loads the library, and RSA takes its time


def _read_request(csr: str) -> SigningRequest:
    from pyconsul.mesh import certificates

    return certificates.read_request(csr)


def _sign_authority(signer: Signer, csr: str, serial: int) -> str:
    from pyconsul.mesh import certificates

    issuer = certificates.Issuer(
        certificate=signer.certificate, private_key=signer.private_key
    )
    return certificates.sign_authority(
        issuer,
        certificates.read_request(csr),
        signer.trust_domain,
        serial,
        time.time_ns(),
        signer.settings.intermediate_ttl,
    )


def _sign(
    signer: Signer, request: SigningRequest, name: Name, serial: int
) -> IssuedCert:
    from pyconsul.mesh import certificates

    issuer = certificates.Issuer(
        certificate=signer.certificate, private_key=signer.private_key
    )
    ttl = signer.settings.leaf_ttl
    pem = certificates.sign_leaf(issuer, request, name, serial, time.time_ns(), ttl)
    facts = certificates.facts_of(pem)
    is_service = isinstance(name, ServiceName)
    return IssuedCert(
        serial_number=facts.serial_text,
        cert_pem=pem + signer.chain,
        service=name.service if isinstance(name, ServiceName) else "",
        service_uri=name.uri if is_service else "",
        agent="" if isinstance(name, ServiceName) else name.node,
        agent_uri="" if is_service else name.uri,
        valid_after=Time(facts.not_before),
        valid_before=Time(facts.not_after),
    )
