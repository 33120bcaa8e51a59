"""Watch a service's leaf certificate and the CA roots, and build TLS contexts."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from pyconsul_support.outbound import tls_context
from pyconsul_support.system.memory_certs import load_certificate

from ..errors import ClientError
from ..queries import Query
from .names import ServiceName, SpiffeError, parse_spiffe_uri

if TYPE_CHECKING:
    from .shared_queries import SharedQueries

ROOTS = Query("/v1/agent/connect/ca/roots")


class PeerError(ClientError):
    """The peer presented a certificate for a different service than expected."""


class Identity:
    """Watches a service's leaf certificate and the CA roots, and builds TLS contexts.

    New connections use the latest certificates. Renewal does not affect open
    connections.
    """

    def __init__(self, followed: SharedQueries, service: str) -> None:
        self.service = service
        self.uri = ""
        """The service's SPIFFE URI, as it appears in its certificate."""
        self.trust_domain = ""
        self.renewals = -1
        """The number of times that the certificate or the roots have been replaced."""
        self.on_change: list[Callable[[], None]] = []
        self._queries = followed
        self._leaf = Query(f"/v1/agent/connect/ca/leaf/{service}")
        self._certificate = "", ""
        self._server: ssl.SSLContext | None = None
        self._client: ssl.SSLContext | None = None

    async def start(self) -> None:
        """Fetch the certificates and start watching them; raises ``ClientError``."""
        await self._queries.first(self._leaf)
        await self._queries.first(ROOTS)
        self._queries.follow(self._leaf, self._changed)
        self._queries.follow(ROOTS, self._changed)

    def stop(self) -> None:
        """Stop watching the certificates."""
        self._queries.unfollow(self._leaf, self._changed)
        self._queries.unfollow(ROOTS, self._changed)

    @property
    def client(self) -> ssl.SSLContext:
        """The TLS context for outgoing mesh connections.

        After the handshake, the caller must verify the peer's identity with
        ``check_peer``.
        """
        assert self._client is not None, "used before start()"
        return self._client

    @property
    def server(self) -> ssl.SSLContext:
        """The TLS context for incoming connections; it requires a mesh certificate."""
        assert self._server is not None, "used before start()"
        return self._server

    def make_context(self, roots: str, *, is_server: bool) -> ssl.SSLContext:
        """Return a TLS context with the current certificate that trusts ``roots``."""
        if is_server:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = ssl.CERT_REQUIRED
        else:
            context = tls_context(host_cas=False, check_hostname=False)
        configure_context(context)
        context.load_verify_locations(cadata=roots)
        load_certificate(context, *self._certificate)
        return context

    def _changed(self) -> None:
        leaf = cast("dict[str, Any] | None", self._queries.data(self._leaf))
        roots = cast("dict[str, Any] | None", self._queries.data(ROOTS))
        if not leaf or not roots or not roots.get("Roots"):
            return
        trusted = "\n".join(root["RootCert"] for root in roots["Roots"])
        self.uri, self.trust_domain = leaf["ServiceURI"], roots["TrustDomain"]
        self._certificate = leaf["CertPEM"], leaf["PrivateKeyPEM"]
        self._client = self.make_context(trusted, is_server=False)
        self._server = self.make_context(trusted, is_server=True)
        self.renewals += 1
        for changed in list(self.on_change):
            changed()


def configure_context(context: ssl.SSLContext) -> None:
    """Apply the TLS settings that all mesh contexts share."""
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # A mesh root can be an intermediate, such as a Vault CA under a company root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    # Every peer supports the certificates' curve. OpenSSL's default choice can be three
    # times slower.
    context.set_ecdh_curve("prime256v1")
    # Disable session tickets, so that every connection is verified again.
    context.options |= ssl.OP_NO_TICKET
    if context.protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0


def peer_uri(peer: ssl.SSLObject | ssl.SSLSocket) -> str:
    """Return the URI SAN of the peer's certificate.

    Return ``""`` if the certificate does not have exactly one URI SAN.
    """
    names = (peer.getpeercert() or {}).get("subjectAltName", ())
    uris = [value for kind, value in cast("Any", names) if kind == "URI"]
    return uris[0] if len(uris) == 1 else ""


def check_peer(uri: str, service: str, datacenter: str) -> None:
    """Raise ``PeerError`` unless a SPIFFE URI identifies the expected service.

    The trust domain is not compared, because the chain was verified against the roots.
    """
    try:
        name = parse_spiffe_uri(uri)
    except SpiffeError:
        name = None
    if isinstance(name, ServiceName):
        actual = (name.namespace, name.datacenter.lower(), name.service.lower())
        if actual == ("default", datacenter.lower(), service.lower()):
            return
    wanted = ServiceName(trust_domain="", datacenter=datacenter, service=service).uri
    raise PeerError(f"peer certificate mismatch got {uri}, want {wanted}")
