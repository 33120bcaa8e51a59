"""Outgoing connections for checks, with TLS contexts and Go-style error messages."""

from __future__ import annotations

import asyncio
import errno
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Any

import msgspec

from pyconsul.agent.checks.fallback import first_success
from pyconsul.agent.checks.sni import with_tls_name
from pyconsul.agent.checks.target_tls import accept_older_servers
from pyconsul.net.tls import IssuedCertificate, tls_error
from pyconsul_client.options import read_ca_directory
from pyconsul_support.errors import system_reason
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.outbound import tls_context
from pyconsul_support.platform.sockets import HAS_UNIX_SOCKETS, NO_UNIX_SOCKETS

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
_THIS_HOST = {"": ["127.0.0.1"], "0.0.0.0": ["127.0.0.1"], "::": ["::1", "127.0.0.1"]}


def split_address(address: str, network: str = "tcp") -> tuple[str, int]:
    """Split ``host:port`` into a host and a port, which can be a service name."""
    host, colon, port = address.rpartition(":")
    if colon and not port.isdecimal():
        with suppress(OSError, ValueError):
            address = f"{host}:{socket.getservbyname(port.lower(), network)}"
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
            accept_older_servers(made)
            if self.cert_file:
                made.load_cert_chain(self.cert_file, self.key_file or None)
            elif self.made:
                self.made.load_into(made)
            if http2:
                made.set_alpn_protocols(["h2"])
            self._contexts[key] = made
        return made


async def resolve(host: str, port: int, kind: int) -> list[tuple[int, Any]]:
    """Return the families and socket addresses of a host, which can be empty."""
    lookup = asyncio.get_running_loop().getaddrinfo
    return [
        (family, address)
        for name in _THIS_HOST.get(host, [host])
        for family, *_, address in await lookup(name, port, type=kind)
    ]


async def _connect(host: str, port: int) -> socket.socket:
    """Connect to the first of a host's addresses that responds; raises ``OSError``."""

    async def connect(family: int, address: Any) -> socket.socket:
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            sock.setblocking(False)
            await asyncio.get_running_loop().sock_connect(sock, address)
        except BaseException:
            sock.close()
            raise
        return sock

    found = await resolve(host, port, socket.SOCK_STREAM)
    attempts = [partial(connect, *target) for target in found]
    return await first_success(attempts, socket.socket.close)


def _is_one_address(host: str) -> bool:
    try:
        return not ip_address(host).is_unspecified
    except ValueError:
        return False


async def dial_unix[P: asyncio.BaseProtocol](
    make: Callable[[], P], path: str, tls: Context | None, server_name: str
) -> tuple[asyncio.Transport, P]:
    """Do what ``dial`` does, but for a Unix socket."""
    if not HAS_UNIX_SOCKETS:
        raise ValueError(NO_UNIX_SOCKETS)
    try:
        context = tls() if callable(tls) else tls
        create = asyncio.get_running_loop().create_unix_connection
        if context is None:
            return await create(make, path)
        return await with_tls_name(
            lambda name: create(make, path, ssl=context, server_hostname=name),
            server_name,
        )
    except OSError as error:
        raise ValueError(dial_error("unix", path, error)) from None


async def _open_directly[P: asyncio.BaseProtocol](
    make: Callable[[], P], host: str, port: int, tls: ssl.SSLContext | None, name: str
) -> tuple[asyncio.Transport, P]:
    create, sni = asyncio.get_running_loop().create_connection, name if tls else None
    if _is_one_address(host):
        opened = await create(make, host, port, ssl=tls, server_hostname=sni)
    else:
        sock = await _connect(host, port)
        opened = await create(make, sock=sock, ssl=tls, server_hostname=sni)
    enable_keepalive(opened[0].get_extra_info("socket"))
    return opened


async def dial[P: asyncio.BaseProtocol](
    make: Callable[[], P],
    host: str,
    port: int,
    tls: Context | None = None,
    server_name: str = "",
    *,
    tunnel: Callable[..., Awaitable[tuple[asyncio.Transport, Any]]] | None = None,
) -> tuple[asyncio.Transport, P]:
    """Open a TCP connection, directly or with a proxy's ``tunnel`` method.

    ``make`` is the protocol factory, and ``tls`` is an optional TLS context. If
    ``server_name`` is set, it is used instead of ``host`` for SNI and certificate
    verification. On failure, raise ``ValueError`` with Go's message.
    """
    try:
        context = tls() if callable(tls) else tls
        connect = partial(tunnel or _open_directly, make, host, port, context)
        return await with_tls_name(connect, server_name or host)
    except UnicodeError:
        raise ValueError(f"dial tcp: lookup {host}: no such host") from None
    except OSError as error:
        address = join_host_port(host, port)
        raise ValueError(dial_error("tcp", address, error)) from None
