"""Outgoing connections for checks, with TLS contexts and Go-style error messages."""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

import msgspec

from pyconsul.net.tls import IssuedCertificate, tls_error
from pyconsul_client.options import read_ca_directory
from pyconsul_support.errors import system_reason
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.outbound import tls_context

P = TypeVar("P", bound=asyncio.BaseProtocol)

_GO_MESSAGES = {
    errno.ECONNREFUSED: "connect: connection refused",
    errno.ECONNRESET: "read: connection reset by peer",
    errno.EHOSTUNREACH: "connect: no route to host",
    errno.ENETUNREACH: "connect: network is unreachable",
    errno.ETIMEDOUT: "connect: connection timed out",
    errno.ENOENT: "connect: no such file or directory",
    errno.EACCES: "connect: permission denied",
    errno.EMFILE: "socket: too many open files",
}
_ERRNO = re.compile(r"\[Errno (\d+)\]")


def split_address(address: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[IPv6 address]:port`` into a host and a port."""
    try:
        return split_host_port(address)
    except ValueError as error:
        raise ValueError(f"dial tcp: {error}") from None


def dial_error(network: str, address: str, error: OSError) -> str:
    """Return the error message that Go would give for a failed connection attempt."""
    if isinstance(error, ssl.SSLError):
        return tls_error(error)
    if isinstance(error, socket.gaierror):
        host = address.rpartition(":")[0].strip("[]")
        return f"dial {network}: lookup {host}: no such host"
    number = error.errno or 0
    if number <= 0:
        # Several addresses were tried; report the last failure.
        codes = _ERRNO.findall(str(error))
        number = int(codes[-1]) if codes else 0
    reason = _GO_MESSAGES.get(number)
    if reason is None:
        reason = (
            system_reason(OSError(number, error.strerror)) if number > 0 else str(error)
        )
    return f"dial {network} {address}: {reason}"


Context = ssl.SSLContext | Callable[[], ssl.SSLContext]
"""A probe's TLS context, or a function that returns the current context."""


class ClientTls(msgspec.Struct):
    """The client TLS settings and contexts that all health checks of an agent share.

    Contexts are cached because loading the system CAs takes milliseconds. If checks use
    the agent's certificate, the field ``cert_file`` is the path of that certificate. If
    no CA file or directory is set, the system CAs are used.
    """

    ca_file: str = ""
    ca_path: str = ""
    cert_file: str = ""
    key_file: str = ""
    server_name: str = ""
    """The server name to verify if a check does not set one."""
    made: IssuedCertificate | None = None
    """The auto-encrypt certificate, which is presented if ``cert_file`` is empty."""
    _contexts: dict[tuple[bool, bool], ssl.SSLContext] = msgspec.field(
        default_factory=dict[tuple[bool, bool], ssl.SSLContext]
    )

    def update(self, other: ClientTls) -> None:
        """Adopt the TLS settings of ``other`` for new connections."""
        self.ca_file, self.ca_path = other.ca_file, other.ca_path
        self.cert_file, self.key_file = other.cert_file, other.key_file
        self.server_name, self.made = other.server_name, other.made
        self._contexts.clear()

    def context(self, skip_verify: bool, *, http2: bool = False) -> ssl.SSLContext:
        """Return a client TLS context, creating and caching it on first use.

        With ``skip_verify``, the context accepts any server certificate. Raises
        ``OSError`` if a certificate, key or CA file cannot be loaded.
        """
        key = (skip_verify, http2)
        made = self._contexts.get(key)
        if made is None:
            made = tls_context(
                read_ca_directory(self.ca_path) if self.ca_path else "",
                ca_file=self.ca_file,
                verify=not skip_verify,
            )
            if self.cert_file:
                made.load_cert_chain(self.cert_file, self.key_file or None)
            elif self.made:
                self.made.load_into(made)
            if http2:
                made.set_alpn_protocols(["h2"])
            self._contexts[key] = made
        return made


async def dial(
    make: Callable[[], P],
    host: str,
    port: int,
    tls: Context | None = None,
    server_name: str = "",
) -> tuple[asyncio.Transport, P]:
    """Open a TCP connection and return its asyncio transport and protocol.

    ``make`` is the protocol factory, and ``tls`` is an optional TLS context. If
    ``server_name`` is set, it is used instead of ``host`` for SNI and certificate
    verification. On failure, raise ``ValueError`` with the message that Go would give.
    """
    loop = asyncio.get_running_loop()
    try:
        context = tls() if callable(tls) else tls
        return await loop.create_connection(
            make,
            host,
            port,
            ssl=context,
            server_hostname=(server_name or host) if context else None,
        )
    except UnicodeError:
        raise ValueError(f"dial tcp: lookup {host}: no such host") from None
    except OSError as error:
        address = join_host_port(host, port)
        raise ValueError(dial_error("tcp", address, error)) from None
