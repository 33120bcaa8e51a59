"""TLS for connections to the server RPC port.

A client sends the byte 3, performs a TLS handshake, and then speaks the normal
protocol. Both sides present their agent certificate and verify the peer against their
configured CAs. A server is identified by the name ``server.DATACENTER.DOMAIN`` in its
certificate, because an address does not prove identity. An agent that has no
certificate yet sends the byte 7 instead of 3. ``gateway_dialer.py`` describes the
connections through mesh gateways.

The port sends no session tickets, because agents never resume a session. It accepts the
key exchange that a client prefers, because asking for a cheaper one adds a round trip
for all clients.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from functools import partial
from ipaddress import ip_address
from typing import Any, Protocol

import msgspec

from pyconsul.lib.tls_connection import start_tls
from pyconsul_client.mesh.names import SpiffeError, parse_spiffe_uri
from pyconsul_client.options import read_ca_directory
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.outbound import tls_context
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.secret_values import quotable_path
from pyconsul_support.system.memory_certs import load_certificate

TAG_TLS = 3
TAG_TLS_INSECURE = 7
_EXPIRED = (9, 10)
_UNTRUSTED = (2, 18, 19, 20, 21)


class Alpn(StrEnum):
    """The ALPN protocols of connections through mesh gateways."""

    RPC_MULTI = "consul/rpc-multi"
    RPC_SINGLE = "consul/rpc-single"
    SNAPSHOT = "consul/rpc-snapshot"
    GRPC = "consul/rpc-grpc"
    GOSSIP_STREAM = "consul/wan-gossip/stream"
    GOSSIP_PACKET = "consul/wan-gossip/packet"


class Gateways(Protocol):
    """Connects to the servers of other datacenters through mesh gateways."""

    def routes(self, host: str) -> bool:
        """Return whether ``host`` is reached through a gateway."""
        ...

    async def connect(
        self, protocol: asyncio.Protocol, host: str, alpn: Alpn
    ) -> asyncio.Transport:
        """Connect ``protocol`` to the server ``host``; can raise ``OSError``."""
        ...


class IncomingTls(Protocol):
    """The TLS settings for inbound RPC connections.

    The RPC server reads them for each new connection, so they can change at run time.
    """

    @property
    def accepts_tls(self) -> bool:
        """Whether the RPC port accepts TLS connections."""
        ...

    @property
    def verify_incoming(self) -> bool:
        """Whether clients must present a certificate."""
        ...

    def server_context(self, *, newcomers: bool = False) -> ssl.SSLContext:
        """Return the TLS context for inbound connections; can raise ``OSError``.

        If ``newcomers`` is true, the context is for agents that have no certificate
        yet, and it does not request a client certificate.
        """
        ...


class DialingTls(Protocol):
    """Provides the certificate and CAs for outbound TLS connections."""

    def client_context(self) -> ssl.SSLContext:
        """Return the TLS context for outbound connections; can raise ``OSError``."""
        ...


def server_context_without_tickets() -> ssl.SSLContext:
    """Return a context for connections from agents, which never resume a session.

    Session tickets add about 1 ms of CPU time to a mutual handshake with OpenSSL 3.0.
    The HTTPS and gRPC listeners send them, because browsers and Envoy do resume.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    context.options |= ssl.OP_NO_TICKET  # This option is for TLS 1.2.
    return context


@hide_secrets
class IssuedCertificate(msgspec.Struct, frozen=True):
    """An in-memory certificate and key that the servers issued for this agent."""

    certificate: str
    """The certificate in PEM format, followed by its intermediate certificates."""
    private_key: SecretStr

    def load_into(self, context: ssl.SSLContext) -> None:
        """Make a TLS context present this certificate."""
        load_certificate(context, self.certificate, self.private_key)


class TlsFiles(msgspec.Struct, frozen=True):
    """An agent's TLS certificate, key, trusted CAs and protocol options."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    newest_only: bool = False
    """Whether TLS 1.3 is required."""
    ciphers: str = ""
    """The OpenSSL cipher list for TLS 1.2; empty selects the default list."""
    verify_incoming: bool = False
    """Whether clients must present a certificate."""
    made: IssuedCertificate | None = None
    """A certificate issued by the servers, presented if ``cert_file`` is not set."""
    roots: str = ""
    """PEM CA certificates to trust in addition to ``ca_file`` and ``ca_path``."""

    @property
    def complete(self) -> bool:
        """Whether both a certificate and a CA are configured."""
        return bool((self.cert_file or self.made) and self._has_ca)

    @property
    def accepts_tls(self) -> bool:
        """Whether the RPC port accepts TLS connections.

        This is true if a certificate is configured or ``verify_incoming`` is set.
        """
        return bool(self.cert_file or self.made or self.verify_incoming)

    @property
    def _has_ca(self) -> bool:
        return bool(self.ca_file or self.ca_path or self.roots)

    def server_context(self, *, newcomers: bool = False) -> ssl.SSLContext:
        """Return the TLS context for inbound RPC connections; can raise ``OSError``.

        If ``newcomers`` is true, the context is for agents that have no certificate
        yet, and it does not request a client certificate.
        """
        context = server_context_without_tickets()
        if newcomers:
            context.verify_mode = ssl.CERT_NONE
        elif self.verify_incoming:
            context.verify_mode = ssl.CERT_REQUIRED
        elif self._has_ca:
            context.verify_mode = ssl.CERT_OPTIONAL
        return self._with_files(context)

    def gateway_server_context(self) -> ssl.SSLContext:
        """Return the context for connections from gateways; can raise ``OSError``."""
        context = server_context_without_tickets()
        context.set_alpn_protocols(list(Alpn))
        context.verify_mode = ssl.CERT_REQUIRED
        return self._with_files(context)

    def https_context(self, *protocols: str) -> ssl.SSLContext:
        """Return the TLS context for the HTTPS and gRPC listeners.

        Without a certificate, every handshake fails. Can raise ``OSError``.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_alpn_protocols(protocols or ("h2", "http/1.1"))
        if self.verify_incoming:
            context.verify_mode = ssl.CERT_REQUIRED
        return self._with_files(context)

    def client_context(self, alpn: Alpn | None = None) -> ssl.SSLContext:
        """Return the TLS context for outbound RPC connections; can raise ``OSError``.

        The context does not verify host names; use ``check_names`` for that.
        """
        context = tls_context(host_cas=False, check_hostname=False)
        if alpn is not None:
            context.set_alpn_protocols([alpn])
        return self._with_files(context)

    def _with_files(self, context: ssl.SSLContext) -> ssl.SSLContext:
        context.minimum_version = (
            ssl.TLSVersion.TLSv1_3 if self.newest_only else ssl.TLSVersion.TLSv1_2
        )
        # As in Consul, every configured CA is trusted, even an intermediate CA.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.ciphers:
            context.set_ciphers(self.ciphers)
        if self.cert_file:
            try:
                # Without a password callback, OpenSSL would prompt at the terminal.
                context.load_cert_chain(
                    self.cert_file, self.key_file or None, lambda: ""
                )
            except OSError as error:
                # Like Consul, ignore a cert_file that has no key and no key_file.
                if self.key_file:
                    reason = self._reason(error)
                    raise OSError(f"Failed to load cert/key pair: {reason}") from None
        elif self.made:
            self.made.load_into(context)
        if self.roots:
            # Consul's servers send their whole CA file, which can have any comments.
            text = self.roots.encode("ascii", "ignore").decode()
            context.load_verify_locations(cadata=text)
        for path in filter(None, (self.ca_file, self.ca_path)):
            try:
                if path == self.ca_file:
                    context.load_verify_locations(cafile=path)
                else:
                    context.load_verify_locations(cadata=read_ca_directory(path))
            except ssl.SSLError:
                hint = _utf16_hint(path) if path == self.ca_file else ""
                raise OSError(f"failed to parse PEM {path}{hint}") from None
            except OSError as error:
                if (shown := quotable_path(path)) != path:
                    error.filename = shown
                raise OSError(f"Error loading from {shown}: {error}") from None
        return context

    def _reason(self, error: OSError) -> str:
        """Return a message that names the missing or invalid certificate or key file.

        OpenSSL's own error does not name the file.
        """
        for path in (self.cert_file, self.key_file):
            try:
                if hint := _utf16_hint(path):
                    return f"{path}{hint}"
            except OSError as missing:
                return f"open {quotable_path(path)}: {(missing.strerror or '').lower()}"
        reason = (getattr(error, "reason", "") or str(error)).lower().replace("_", " ")
        return f"{self.cert_file} and {self.key_file}: {reason}"


def _utf16_hint(path: str) -> str:
    """Return a hint for an error message if the file is UTF-16, and otherwise ``""``.

    OpenSSL cannot read UTF-16 files.
    """
    with open(path, "rb") as file:
        is_wide = file.read(2) in (BOM_UTF16_LE, BOM_UTF16_BE)
    return ": it is UTF-16; save it as UTF-8" if is_wide else ""


def check_not_mesh_leaf(connection: ssl.SSLObject | None) -> str:
    """Return an error message if the peer's certificate has a mesh SPIFFE ID.

    Such a certificate belongs to a client agent or a service. It never identifies a
    server, whatever DNS names it has. Return ``""`` for any other certificate.
    """
    certificate: Any = (connection and connection.getpeercert()) or {}
    for kind, value in certificate.get("subjectAltName", ()):
        with contextlib.suppress(SpiffeError):
            if kind == "URI" and parse_spiffe_uri(value):
                return f"x509: certificate is for {value}, not for a server"
    return ""


def certificate_names(connection: ssl.SSLObject | None) -> list[str]:
    """Return the peer's DNS names in lower case; a mesh leaf certificate has none."""
    certificate: Any = (connection and connection.getpeercert()) or {}
    names: Sequence[tuple[str, str]] = certificate.get("subjectAltName", ())
    if check_not_mesh_leaf(connection):
        return []
    return [name.lower() for kind, name in names if kind == "DNS"]


def check_names(connection: ssl.SSLObject | None, names: Sequence[str]) -> str:
    """Check that the peer's certificate is valid for one of the DNS ``names``.

    Return ``""`` if it is, and otherwise an error message.
    """
    certificate: Any = connection and connection.getpeercert()
    if not certificate:
        return "tls: the peer presented no certificate"
    if reason := check_not_mesh_leaf(connection):
        return reason
    shown = certificate_names(connection)
    if any(name.lower() in shown for name in names):
        return ""
    return (
        f"x509: certificate is valid for {', '.join(shown)}, not {' or '.join(names)}"
    )


class OutgoingTls(msgspec.Struct, frozen=True):
    """The TLS settings and the source address of outbound RPC connections."""

    files: DialingTls
    names: Callable[[str, int], Sequence[str] | None]
    """Returns the accepted certificate names for a server's host and port.

    ``()`` accepts any trusted certificate, and ``None`` disables TLS for that server.
    """
    source_host: str = ""
    """The agent's ``bind_addr``, which firewalls expect connections to come from."""
    gateways: Gateways | None = None


def type_byte(transport: asyncio.BaseTransport, tag: bytes) -> bytes:
    """Return the byte that selects a connection's protocol, unless ALPN has done so."""
    connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return b"" if connection and connection.selected_alpn_protocol() else tag


async def connect(
    protocol: asyncio.Protocol,
    host: str,
    port: int,
    tls: OutgoingTls | None = None,
    *,
    tag: int = TAG_TLS,
    alpn: Alpn = Alpn.RPC_MULTI,
) -> asyncio.Transport:
    """Connect the asyncio protocol ``protocol`` to a server's RPC port.

    TLS is used if it is configured. In that case, ``connection_made`` is called only
    after the server's certificate is verified. Raises ``OSError`` on failure. ``tag``
    is the byte that is sent before the TLS handshake to request TLS. ``alpn`` applies
    if the server is behind mesh gateways.
    """
    if tls and tls.gateways and tls.gateways.routes(host):
        return await tls.gateways.connect(protocol, host, alpn)
    loop = asyncio.get_running_loop()
    names = tls.names(host, port) if tls else None
    source = source_address(tls.source_host, host) if tls else None

    async def dial(make: Callable[[], asyncio.Protocol]) -> asyncio.Transport:
        opened, _ = await loop.create_connection(
            make, host=host, port=port, local_addr=source
        )
        enable_keepalive(opened.get_extra_info("socket"))
        return opened

    if tls is None or names is None:
        return await dial(lambda: protocol)
    context = tls.files.client_context()
    plain = await dial(asyncio.Protocol)
    try:
        plain.write(bytes((tag,)))
        secured = await start_tls(
            plain, protocol, context, server_hostname=names[0] if names else None
        )
        shown = secured.get_extra_info("ssl_object")
        if names and (reason := check_names(shown, names)):
            raise ConnectionAbortedError(reason)
    except ssl.SSLError as error:
        plain.abort()
        raise ConnectionAbortedError(tls_error(error)) from None
    except BaseException:
        plain.abort()
        raise
    protocol.connection_made(secured)
    return secured


def source_address(source_host: str, host: str) -> tuple[str, int] | None:
    """Return the local address to bind for a connection to ``host``.

    The result is ``(source_host, 0)``. If ``source_host`` is unspecified or cannot
    reach ``host``, return ``None``. The operating system then chooses the address.
    """
    try:
        source, target = ip_address(source_host), ip_address(host)
    except ValueError:
        return None
    if source.is_unspecified or source.version != target.version:
        return None
    return None if source.is_loopback and not target.is_loopback else (source_host, 0)


async def connect_streams(
    host: str,
    port: int,
    tls: OutgoingTls | None = None,
    *,
    limit: int = 1 << 16,
    tag: int = TAG_TLS,
    alpn: Alpn = Alpn.RPC_MULTI,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a server's RPC port and return an asyncio reader and writer.

    ``limit`` is the reader's buffer limit in bytes. If TLS is used, the byte ``tag`` is
    sent before the handshake to request it. Can raise ``OSError``.
    """
    dial = partial(connect, host=host, port=port, tls=tls, tag=tag, alpn=alpn)
    return await open_streams(dial, limit)


async def open_streams(
    dial: Callable[[asyncio.Protocol], Awaitable[asyncio.Transport]],
    limit: int = 1 << 16,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a reader and a writer for the connection that ``dial`` opens."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=limit, loop=loop)
    protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
    transport = await dial(protocol)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def tls_error(error: ssl.SSLError) -> str:
    """Return Go's error message for a failed TLS handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNTRUSTED:
            return "x509: certificate signed by unknown authority"
        if error.verify_code in _EXPIRED:
            return "x509: certificate has expired or is not yet valid"
        return f"x509: {error.verify_message}"
    if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "tls: first record does not look like a TLS handshake"
    return f"tls: {(error.reason or str(error)).lower().replace('_', ' ')}"
