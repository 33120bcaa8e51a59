"""The certificate of a service and whom it trusts, as contexts that stay fresh."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from ..errors import ClientError
from ..queries import Query
from ..system.memory_certs import load_certificate
from .names import ServiceName, SpiffeError, read_name

if TYPE_CHECKING:
    from .shared_queries import SharedQueries

ROOTS = Query("/v1/agent/connect/ca/roots")


class PeerError(ClientError):
    """Somebody showed a certificate of another service than was wanted."""


class Identity:
    """Follows the certificate of a service; new connections use the newest.

    Connections that are open stay so, whatever is renewed.
    """

    def __init__(self, followed: SharedQueries, service: str) -> None:
        self.service = service
        self.uri = ""
        """The service's own name in certificates."""
        self.trust_domain = ""
        self.renewals = -1
        """How often there were other certificates than at first."""
        self.on_change: list[Callable[[], None]] = []
        self._followed = followed
        self._leaf = Query(f"/v1/agent/connect/ca/leaf/{service}")
        self._server: ssl.SSLContext | None = None
        self._client: ssl.SSLContext | None = None

    async def start(self) -> None:
        """Get the first certificate; raises ``ClientError``."""
        await self._followed.first(self._leaf)
        await self._followed.first(ROOTS)
        self._followed.follow(self._leaf, self._changed)
        self._followed.follow(ROOTS, self._changed)

    def stop(self) -> None:
        """Follow nothing any more."""
        self._followed.leave(self._leaf, self._changed)
        self._followed.leave(ROOTS, self._changed)

    @property
    def client(self) -> ssl.SSLContext:
        """What connects; the peer's name is for ``check_peer`` to compare."""
        assert self._client is not None, "used before its start"
        return self._client

    @property
    def server(self) -> ssl.SSLContext:
        """What takes connections, of who has a certificate of the mesh alone."""
        assert self._server is not None, "used before its start"
        return self._server

    def _changed(self) -> None:
        leaf = cast("dict[str, Any] | None", self._followed.data(self._leaf))
        roots = cast("dict[str, Any] | None", self._followed.data(ROOTS))
        if not leaf or not roots or not roots.get("Roots"):
            return
        trusted = "\n".join(root["RootCert"] for root in roots["Roots"])
        self.uri, self.trust_domain = leaf["ServiceURI"], roots["TrustDomain"]
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname = False
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode = ssl.CERT_REQUIRED
        for context in (client, server):
            settle(context)
            context.load_verify_locations(cadata=trusted)
            load_certificate(context, leaf["CertPEM"], leaf["PrivateKeyPEM"])
        self._client, self._server = client, server
        self.renewals += 1
        for changed in list(self.on_change):
            changed()


def settle(context: ssl.SSLContext) -> None:
    """Set what all contexts of the mesh have in common."""
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A root of the mesh may be below another: Vault's, say, below a company's.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # The curve of the certificates, which everybody knows. What OpenSSL prefers by
    # itself can be one that takes three times as long.
    context.set_ecdh_curve("prime256v1")
    # Who comes back is checked again: no tickets.
    context.options |= ssl.OP_NO_TICKET
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0


def peer_uri(peer: ssl.SSLObject | ssl.SSLSocket) -> str:
    """Return the name in the certificate of who is there, ``""`` without one."""
    names = (peer.getpeercert() or {}).get("subjectAltName", ())
    uris = [value for kind, value in cast("Any", names) if kind == "URI"]
    return uris[0] if len(uris) == 1 else ""


def check_peer(uri: str, service: str, datacenter: str) -> None:
    """Raise ``PeerError`` unless a certificate is that of the wanted service.

    The trust domain is not compared: the roots have vouched for it.
    """
    try:
        name = read_name(uri)
    except SpiffeError:
        name = None
    if isinstance(name, ServiceName):
        found = (name.namespace, name.datacenter.lower(), name.service.lower())
        if found == ("default", datacenter.lower(), service.lower()):
            return
    wanted = ServiceName(trust_domain="", datacenter=datacenter, service=service).uri
    raise PeerError(f"peer certificate mismatch got {uri}, want {wanted}")
