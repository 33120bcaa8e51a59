"""Issue leaf certificates for services and agents with the leader's active CA."""

from __future__ import annotations

import asyncio
from asyncio import Future
from functools import partial
from typing import TYPE_CHECKING

from msgspec import structs

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.denials import denial_text
from pyconsul.endpoints.connect.ca_manager import CAManager, Signer
from pyconsul.endpoints.federation.datacenters import known_datacenters
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.lib.futures import then
from pyconsul.mesh.leaf_identity import check_host_names, requested_identity
from pyconsul.mesh.server_names import ServerIdentity
from pyconsul.peering.tokens import server_name
from pyconsul.state import commands
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    TooLargeError,
    TooManyRequestsError,
)
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import IssuedCert
from pyconsul_client.mesh.names import (
    AgentName,
    MeshGatewayName,
    Name,
    ServiceName,
)
from pyconsul_support.limits import Limit

if TYPE_CHECKING:
    from pyconsul.mesh.certificates import SigningRequest

_LEAF_COMMAND = 21
WAITING_MAX = Limit(512, "certificates_waiting")
"""Certificate requests queued by the `CSRMaxPerSecond` rate limit; additional requests
get status 429.
"""
CSR_BYTES_MAX = Limit(64 << 10, "csr_bytes")
"""Size of a certificate signing request; larger ones get status 413."""
CSR_NAMES_MAX = Limit(1000, "csr_names")
"""DNS names and IP addresses in a certificate signing request; with more, the request
gets status 413.
"""


class LeafSigner:
    """Signs certificate requests on the leader, within the CA's rate limit."""

    def __init__(self, server: ClusterContext, authority: CAManager) -> None:
        self._server = server
        self._ca = authority
        self._waiting = 0
        self._next_at = 0.0

    async def sign(
        self, csr: str, authz: Authorizer, *, agents_only: bool = False
    ) -> IssuedCert:
        """Issue a leaf certificate for a certificate signing request (CSR).

        Raises ``ConsulError`` if the CSR is invalid or ``authz`` does not permit the
        requested identity. If ``agents_only`` is true, a CSR for anything other than an
        agent is rejected too.
        """
        signer = self._ca.signer()
        _check_size(csr)
        try:
            request = await asyncio.to_thread(_read_request, csr)
            name = self._name_of(request, signer.trust_domain)
        except ValueError as error:
            raise ConsulError(str(error)) from None
        if agents_only and not isinstance(name, AgentName):
            raise ConsulError(
                "auto-encrypt and auto-config issue only agent certificates"
            )
        if not _is_authorized(authz, name):
            service = name.service if isinstance(name, ServiceName) else ""
            raise PermissionDeniedError(denial_text(authz, (service,)))
        await self._throttle(signer.settings.csr_per_second)
        serial = await self._ca.next_serial()
        leaf = await asyncio.to_thread(
            _sign, signer, request, name, serial, self._server.clock.now_ns()
        )
        index = await self._allocate_index()
        return structs.replace(leaf, create_index=index, modify_index=index)

    async def sign_intermediate(self, csr: str) -> str:
        """Sign the intermediate CA certificate of a secondary datacenter."""
        signer = self._ca.signer()
        _check_size(csr)
        try:
            if (provider := self._ca.provider()) is not None:
                # The local intermediate may not sign other CAs.
                uris = (await asyncio.to_thread(_read_request, csr)).uris
                if uris != (f"spiffe://{signer.trust_domain}",):
                    raise ConsulError(
                        "the intermediate CSR must have the trust domain as its only "
                        f"URI, not {uris}"
                    )
                root, ttl = self._ca.active_root(), signer.settings.intermediate_ttl
                sign = partial(
                    provider.sign, root.root_cert, csr, signer.trust_domain, ttl
                )
                return await self._ca.vault_session.run(provider, sign)
            serial = await self._ca.next_serial()
            return await asyncio.to_thread(
                _sign_intermediate, signer, csr, serial, self._server.clock.now_ns()
            )
        except ValueError as error:
            raise ConsulError(str(error)) from None

    def _name_of(self, request: SigningRequest, domain: str) -> Name | ServerIdentity:
        """Validate and return the SPIFFE ID of a CSR; raises ``SpiffeError``."""
        names = len(request.dns_names) + len(request.addresses)
        if CSR_NAMES_MAX.is_below(names):
            raise TooLargeError(
                f"Request too large: the CSR has {names} DNS names and IP "
                f"addresses; the limit is {CSR_NAMES_MAX}"
            )
        datacenter = self._server.options.datacenter
        servers = ServerIdentity(domain, datacenter)
        name = requested_identity(request, servers, server_name(datacenter, domain))
        if not isinstance(name, ServerIdentity):
            dns_domain = self._server.options.connect.dns_domain
            datacenters = known_datacenters(self._server) if request.dns_names else ()
            check_host_names(request, name, dns_domain, datacenters)
        return name

    def _allocate_index(self) -> Future[int]:
        """Allocate the Raft index to use as a new leaf certificate's ``CreateIndex``.

        This method writes a Raft log entry to obtain the index, and returns a future of
        the index.
        """
        body = {"Datacenter": self._server.options.datacenter, "Op": "increment-index"}
        done = self._server.log.propose(commands.encode_plain(_LEAF_COMMAND, body))
        return then(done, lambda index: int(str(index)))

    async def _throttle(self, per_second: float) -> None:
        """Wait until the rate limit allows the next certificate to be signed."""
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


def _check_size(csr: str) -> None:
    if CSR_BYTES_MAX.is_below(len(csr)):
        raise TooLargeError(
            f"Request too large: the CSR has {len(csr)} bytes; the limit is "
            f"{CSR_BYTES_MAX}"
        )


def _is_authorized(authz: Authorizer, name: Name | ServerIdentity) -> bool:
    if isinstance(name, ServerIdentity):
        return authz.acl_write()
    if isinstance(name, ServiceName):
        return authz.service_write(name.service)
    if isinstance(name, MeshGatewayName):
        return authz.mesh_write()
    return authz.node_write(name.node)


# -- in worker threads, because the first import and RSA are slow


def _read_request(csr: str) -> SigningRequest:
    from pyconsul.mesh import certificates

    return certificates.read_request(csr)


def _sign_intermediate(signer: Signer, csr: str, serial: int, now: int) -> str:
    from pyconsul.mesh import certificates

    issuer = certificates.Issuer(
        certificate=signer.certificate, private_key=signer.private_key
    )
    return certificates.sign_intermediate(
        issuer,
        certificates.read_request(csr),
        signer.trust_domain,
        serial,
        now,
        signer.settings.intermediate_ttl,
    )


def _sign(
    signer: Signer,
    request: SigningRequest,
    name: Name | ServerIdentity,
    serial: int,
    now: int,
) -> IssuedCert:
    from pyconsul.mesh import certificates

    issuer = certificates.Issuer(
        certificate=signer.certificate, private_key=signer.private_key
    )
    ttl = signer.settings.leaf_ttl
    pem = certificates.sign_leaf(issuer, request, name, serial, now, ttl)
    facts = certificates.certificate_info(pem)
    is_service = isinstance(name, ServiceName)
    return IssuedCert(
        serial_number=facts.serial_text,
        cert_pem=pem + signer.chain,
        service=name.service if isinstance(name, ServiceName) else "",
        service_uri=name.uri if is_service else "",
        agent=name.node if isinstance(name, AgentName) else "",
        agent_uri=name.uri if isinstance(name, AgentName) else "",
        valid_after=Time(facts.not_before),
        valid_before=Time(facts.not_after),
    )
