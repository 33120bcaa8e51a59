"""Parse and resolve the join addresses of a gossip pool, with Consul's errors.

The accepted forms are ``host``, ``host:port``, ``[v6]``, ``[v6]:port`` and a bare IPv6
address. A DNS name expands to all its A and AAAA records. The form ``node/address``
joins only if the node at that address has that name.
"""

from __future__ import annotations

import asyncio
import errno
import socket

import msgspec

from pyconsul.lib.ip_addresses import is_ip
from pyconsul.types.errors import ConsulError
from pyconsul_support.errors import system_reason
from pyconsul_support.formats.host_port import (
    PORT_MAX,
    join_host_port,
    partition_host_port,
)

_LOOKUP_LIMIT_S = 10.0
_MAX_ADDRESSES = 64


class AddressError(ConsulError):
    """A join address is malformed, or its host name does not resolve."""


class JoinTarget(msgspec.Struct, frozen=True):
    """An address to join; ``node`` is the expected node name, or empty for any node."""

    host: str
    port: int
    node: str = ""

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


def parse_target(text: str, default_port: int) -> JoinTarget:
    """Parse a join address without resolving it; raise ``AddressError`` if invalid."""
    node, slash, rest = text.partition("/")
    if not slash:
        node, rest = "", text
    elif not node:
        raise AddressError("empty node name provided")
    if is_ip(rest):
        return JoinTarget(rest, default_port, node)
    try:
        host, port = partition_host_port(rest)
    except ValueError as error:
        raise AddressError(str(error)) from None
    if rest.startswith("["):
        if port == "":
            raise AddressError(f"address {rest}: missing port in address")
    elif ":" in host:
        raise AddressError(f"address {rest}: too many colons in address")
    if not host:
        raise AddressError(f"lookup {rest}: no such host")
    if not port:
        return JoinTarget(host, default_port, node)
    if not (port.isascii() and port.isdigit() and int(port) <= PORT_MAX):
        raise AddressError(f'strconv.ParseUint: parsing "{port}": invalid syntax')
    return JoinTarget(host, int(port) or default_port, node)


async def resolve(text: str, default_port: int) -> list[JoinTarget]:
    """Resolve a join address to at most 64 targets.

    Raise ``AddressError`` on failure. Its message gives only the reason; the caller
    adds the prefix ``Failed to resolve ADDRESS: ``.
    """
    target = parse_target(text, default_port)
    if is_ip(target.host):
        return [target]
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(_LOOKUP_LIMIT_S):
            infos = await loop.getaddrinfo(
                target.host, target.port, type=socket.SOCK_STREAM
            )
    except TimeoutError:
        raise AddressError(f"lookup {target.host}: i/o timeout") from None
    except OSError, UnicodeError:
        raise AddressError(f"lookup {target.host}: no such host") from None
    hosts = dict.fromkeys(str(entry[4][0]) for entry in infos)
    return [
        JoinTarget(host, target.port, target.node)
        for host in list(hosts)[:_MAX_ADDRESSES]
    ]


def dial_failure(host: str, port: int, error: OSError) -> str:
    """Return Consul's error message for a failed TCP connection."""
    where = f"dial tcp {join_host_port(host, port)}"
    if isinstance(error, TimeoutError) or error.errno == errno.ETIMEDOUT:
        return f"{where}: i/o timeout"
    if error.errno is None:
        return f"{where}: connect: {error}"
    return f"{where}: connect: {system_reason(error)}"
