"""TLS at the RPC port: the byte 3, a handshake, and then as without.

Both sides show the agent's certificate and trust its authorities. A server's names
``server.DATACENTER.DOMAIN``; that is compared, as addresses say nothing of who has
them. The byte 7 is for agents that have no certificate yet.
"""

from __future__ import annotations

import asyncio
import ssl
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, cast

from pyconsul_client.options import authorities
from pyconsul_client.system.memory_certs import load_certificate

TAG_TLS = 3
TAG_NEWCOMER = 7
_EXPIRED = (9, 10)
_UNTRUSTED = (2, 18, 19, 20, 21)


class IncomingTls(Protocol):
    """What the RPC port answers with; asked anew for each connection."""

    @property
    def answers(self) -> bool:
        """Whether there is TLS at all."""
        ...

    @property
    def verify_incoming(self) -> bool:
        """Whether who connects has to show a certificate."""
        ...

    def server_context(self, *, newcomers: bool = False) -> ssl.SSLContext:
        """Return what handshakes are made with; ``OSError``.

        ``newcomers``: nobody is asked for a certificate.
        """
        ...


class DialingTls(Protocol):
    """What this agent shows and trusts where it connects."""

    def client_context(self) -> ssl.SSLContext:
        """Return what handshakes are made with; ``OSError``."""
        ...


@dataclass(frozen=True, slots=True)
class MadeCertificate:
    """A certificate that is in no file: servers have signed it for this agent."""

    certificate: str
    """PEM, with those up to a root after it."""
    private_key: str = field(repr=False)

    def load_into(self, context: ssl.SSLContext) -> None:
        """Have a context show it."""
        load_certificate(context, self.certificate, self.private_key)


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Files of an agent's certificate and of whom it trusts."""

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    newest_only: bool = False
    """Whether TLS 1.2 is refused."""
    ciphers: str = ""
    """OpenSSL's names of those that TLS 1.2 may use; none: its own choice."""
    verify_incoming: bool = False
    """Whether who connects has to show a certificate."""
    made: MadeCertificate | None = None
    """Shown where there is no ``cert_file``."""
    roots: str = ""
    """PEM of authorities beside those in files."""

    @property
    def complete(self) -> bool:
        """Whether there are a certificate and an authority."""
        return bool((self.cert_file or self.made) and self._trusts)

    @property
    def answers(self) -> bool:
        """Whether connections can come by TLS, or may come by it alone."""
        return bool(self.cert_file or self.made or self.verify_incoming)

    @property
    def _trusts(self) -> bool:
        return bool(self.ca_file or self.ca_path or self.roots)

    def server_context(self, *, newcomers: bool = False) -> ssl.SSLContext:
        """Return what answers with, and reads, certificates; ``OSError``.

        ``newcomers``: nobody is asked for a certificate.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        if newcomers:
            context.verify_mode = ssl.CERT_NONE
        elif self.verify_incoming:
            context.verify_mode = ssl.CERT_REQUIRED
        elif self._trusts:
            context.verify_mode = ssl.CERT_OPTIONAL
        return self._with_files(context)

    def https_context(self, *protocols: str) -> ssl.SSLContext:
        """Return what answers browsers, API clients and Envoys; ``OSError``.

        Without a certificate every handshake fails.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_alpn_protocols(protocols or ("h2", "http/1.1"))
        if self.verify_incoming:
            context.verify_mode = ssl.CERT_REQUIRED
        return self._with_files(context)

    def client_context(self) -> ssl.SSLContext:
        """Return what dials; names are compared by ``check_names``; ``OSError``."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        return self._with_files(context)

    def _with_files(self, context: ssl.SSLContext) -> ssl.SSLContext:
        context.minimum_version = (
            ssl.TLSVersion.TLSv1_3 if self.newest_only else ssl.TLSVersion.TLSv1_2
        )
        # As in Consul, whoever is among the authorities is one, below another or not.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.ciphers:
            context.set_ciphers(self.ciphers)
        if self.cert_file:
            try:
                # OpenSSL would ask at the terminal for the password of a key.
                context.load_cert_chain(
                    self.cert_file, self.key_file or None, lambda: ""
                )
            except OSError as error:
                # Alone it is as good as none for Consul, unless it has the key, too.
                if self.key_file:
                    reason = self._reason(error)
                    raise OSError(f"Failed to load cert/key pair: {reason}") from None
        elif self.made:
            self.made.load_into(context)
        if self.roots:
            context.load_verify_locations(cadata=self.roots)
        for path in filter(None, (self.ca_file, self.ca_path)):
            try:
                if path == self.ca_file:
                    context.load_verify_locations(cafile=path)
                else:
                    context.load_verify_locations(cadata=authorities(path))
            except ssl.SSLError:
                saved = _saved(path) if path == self.ca_file else ""
                raise OSError(f"failed to parse PEM {path}{saved}") from None
            except OSError as error:
                raise OSError(f"Error loading from {path}: {error}") from None
        return context

    def _reason(self, error: OSError) -> str:
        """Say which file is missing or wrong: OpenSSL names none."""
        for path in (self.cert_file, self.key_file):
            try:
                if saved := _saved(path):
                    return f"{path}{saved}"
            except OSError as missing:
                return f"open {path}: {(missing.strerror or '').lower()}"
        reason = (getattr(error, "reason", "") or str(error)).lower().replace("_", " ")
        return f"{self.cert_file} and {self.key_file}: {reason}"


def _saved(path: str) -> str:
    """Say so if a file is in an encoding that OpenSSL finds nothing in."""
    with open(path, "rb") as file:
        is_wide = file.read(2) in (BOM_UTF16_LE, BOM_UTF16_BE)
    return ": it is UTF-16; save it as UTF-8" if is_wide else ""


def check_names(connection: ssl.SSLObject | None, names: Sequence[str]) -> str:
    """Return why the other side is none of ``names``; nothing if it is one."""
    certificate: Any = connection and connection.getpeercert()
    if not certificate:
        return "tls: it shows no certificate"
    shown = [
        name.lower()
        for kind, name in cast(
            "Sequence[tuple[str, str]]", certificate.get("subjectAltName", ())
        )
        if kind == "DNS"
    ]
    if any(name.lower() in shown for name in names):
        return ""
    return (
        f"x509: certificate is valid for {', '.join(shown)}, not {' or '.join(names)}"
    )


@dataclass(frozen=True, slots=True)
class OutgoingTls:
    """Where connections have TLS."""

    files: DialingTls
    names: Callable[[str, int], Sequence[str] | None]
    """Returns the names of which a server's certificate must have one; ``()``: any
    that is trusted will do; ``None``: the server is asked without TLS."""


async def connect(
    protocol: asyncio.Protocol,
    host: str,
    port: int,
    tls: OutgoingTls | None = None,
    *,
    tag: int = TAG_TLS,
) -> asyncio.Transport:
    """Connect to an RPC port; ``OSError``. The protocol hears of it in the end."""
    loop = asyncio.get_running_loop()
    names = tls.names(host, port) if tls else None
    if tls is None or names is None:
        return (await loop.create_connection(lambda: protocol, host, port))[0]
    context = tls.files.client_context()
    plain, _ = await loop.create_connection(asyncio.Protocol, host, port)
    try:
        plain.write(bytes((tag,)))
        secured = await loop.start_tls(
            plain, protocol, context, server_hostname=names[0] if names else None
        )
        if secured is None:
            raise ConnectionResetError("closed in the handshake")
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


async def connect_streams(
    host: str,
    port: int,
    tls: OutgoingTls | None = None,
    *,
    limit: int = 1 << 16,
    tag: int = TAG_TLS,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return the streams of a connection to an RPC port; ``OSError``."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=limit, loop=loop)
    protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
    transport = await connect(protocol, host, port, tls, tag=tag)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)


def tls_error(error: ssl.SSLError) -> str:
    """Return Go's wording of a failed handshake."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in _UNTRUSTED:
            return "x509: certificate signed by unknown authority"
        if error.verify_code in _EXPIRED:
            return "x509: certificate has expired or is not yet valid"
        return f"x509: {error.verify_message}"
    if error.reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "tls: first record does not look like a TLS handshake"
    return f"tls: {(error.reason or str(error)).lower().replace('_', ' ')}"
