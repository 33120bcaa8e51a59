"""Connections to the servers of other datacenters through mesh gateways.

A server opens TCP to a gateway and starts TLS without a type byte. The gateways route
by SNI and do not decrypt. The ALPN protocol takes the place of the type byte.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import time
from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple, Protocol

from pyconsul.gossip.messages import Address
from pyconsul.lib.tls_connection import start_tls
from pyconsul.mesh.server_names import ANY_SERVER, covers, server_name
from pyconsul.net.tls import Alpn, certificate_names, source_address, tls_error
from pyconsul_support.errors import system_reason
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.keepalive import enable_keepalive

NO_GATEWAY = "Remote DC has no server currently reachable"
ATTEMPT_S = 4.0
"""Seconds for one gateway to complete the TLS handshake with the remote server."""
ATTEMPTS = 3
FAILURE_KEPT_S = 60.0
"""Seconds for which a gateway that failed is tried after the others."""
_FAILURES_KEPT = 1024
_NAME = re.compile(r"(?:([\w-]{1,63})\.)?server\.([\w-]{1,63})", re.ASCII)


class GatewayTls(Protocol):
    """Provides the certificate and CAs for connections through gateways."""

    def gateway_client_context(self, alpn: Alpn) -> ssl.SSLContext:
        """Return the client context that offers one ALPN protocol."""
        ...


class Failure(NamedTuple):
    """Why the last connection to a datacenter failed, and the monotonic time."""

    reason: str
    time: float


class GatewayDialer:
    """Opens connections to remote servers, which are named by their SNI.

    ``gateways`` returns the gateways that lead to a datacenter, as groups in the order
    of preference. A gateway is picked at random from its group. Gateways that failed
    come last, so a secondary whose own gateways do not work reaches the primary's.
    """

    def __init__(
        self,
        tls: GatewayTls,
        gateways: Callable[[str], Sequence[Sequence[Address]]],
        *,
        domain: str,
        source_host: str = "",
    ) -> None:
        self._tls = tls
        self._gateways = gateways
        self._domain = domain.strip(".").lower()
        self._source_host = source_host
        self._random = Random()
        self._failed_at: dict[tuple[Address, str], float] = {}
        self.failures: dict[str, Failure] = {}
        """The datacenters to which the last connection failed."""

    def host_of(self, member: str) -> str:
        """Return the SNI of a WAN member. ``*.DATACENTER`` selects any server."""
        node, _, datacenter = member.rpartition(".")
        return server_name(datacenter, self._domain, "" if node == ANY_SERVER else node)

    def routes(self, host: str) -> bool:
        """Return whether ``host`` is an SNI from ``host_of``, not an IP address."""
        return host.endswith(f".{self._domain}")

    async def connect(
        self,
        protocol: asyncio.Protocol,
        host: str,
        alpn: Alpn,
        gateway: Address | None = None,
    ) -> asyncio.Transport:
        """Connect ``protocol`` to the server with the SNI ``host``; raises ``OSError``.

        ``gateway`` replaces the usual choice of gateways.
        """
        name = _NAME.fullmatch(host.removesuffix(f".{self._domain}"))
        if name is None:
            raise ConnectionAbortedError(f"{host!r} is not a valid server name")
        datacenter, errors = name[2], list[str]()
        for address in [gateway] if gateway else self._candidates(datacenter):
            where = f"through mesh gateway {join_host_port(*address)}"
            try:
                async with asyncio.timeout(ATTEMPT_S):
                    secured = await self._handshake(protocol, address, host, alpn)
            except (OSError, UnicodeError) as error:
                errors.append(f"{where}: {_describe(error)}")
                self._record_failure(address, datacenter, f"{host} {errors[0]}")
            except asyncio.CancelledError:  # The caller's timeout is shorter.
                self._record_failure(address, datacenter, f"{host} {where}: timeout")
                raise
            else:
                self._failed_at.pop((address, datacenter), None)
                self.failures.pop(datacenter, None)
                protocol.connection_made(secured)
                return secured
        raise ConnectionAbortedError(
            "; ".join(errors)
            or f"{NO_GATEWAY}: no healthy mesh gateway leads to {datacenter}"
        )

    def _candidates(self, datacenter: str) -> list[Address]:
        expired = time.monotonic() - FAILURE_KEPT_S
        ordered = dict.fromkeys(
            address
            for group in self._gateways(datacenter)
            for address in self._random.sample(group, len(group))
        )

        def last_failure(address: Address) -> float:
            return max(self._failed_at.get((address, datacenter), expired), expired)

        return sorted(ordered, key=last_failure)[:ATTEMPTS]

    def _record_failure(self, gateway: Address, datacenter: str, reason: str) -> None:
        # Gossip packets can name any datacenter.
        if max(len(self._failed_at), len(self.failures)) >= _FAILURES_KEPT:
            self._failed_at.clear()
            self.failures.clear()
        now = self._failed_at[gateway, datacenter] = time.monotonic()
        self.failures[datacenter] = Failure(reason, now)

    async def _handshake(
        self, protocol: asyncio.Protocol, gateway: Address, host: str, alpn: Alpn
    ) -> asyncio.Transport:
        plain, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol,
            *gateway,
            local_addr=source_address(self._source_host, gateway[0]),
        )
        enable_keepalive(plain.get_extra_info("socket"))
        context = self._tls.gateway_client_context(alpn)
        secured = await start_tls(plain, protocol, context, server_hostname=host)
        connection = secured.get_extra_info("ssl_object")
        names = certificate_names(connection)
        if not covers(names, host):
            reason = f"x509: certificate is valid for {', '.join(names)}, not {host}"
        elif connection.selected_alpn_protocol() != alpn:
            reason = f"the server does not accept the ALPN protocol {alpn}"
        else:
            return secured
        plain.abort()
        raise ConnectionAbortedError(reason)


def _describe(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "i/o timeout"
    if isinstance(error, ssl.SSLError):
        return tls_error(error)
    if isinstance(error, ConnectionResetError):
        return "EOF: a gateway has no route to the server, or the server refused"
    if isinstance(error, OSError) and error.errno and error.errno > 0:
        return system_reason(error)
    return str(error)
