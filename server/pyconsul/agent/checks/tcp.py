"""TCP and UDP checks."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import ip_address

from pyconsul.agent.checks.dial import Context, dial, dial_error, resolve, split_address
from pyconsul.agent.checks.runner import Probe
from pyconsul_support.platform.sockets import udp_error

_RESPONSE_BYTES = 1 << 16  # Windows fails a read that truncates a datagram.
DATAGRAM = b"\n"
"""The payload of a UDP check.

It is not empty because some event loops do not send empty datagrams.
"""


class TcpProbe(Probe):
    """A probe that passes if a TCP connection, and optionally TLS, is established."""

    def __init__(
        self,
        address: str,
        timeout: float,
        *,
        tls: Context | None = None,
        server_name: str = "",
    ) -> None:
        self.timeout = timeout
        self._address = address
        self._tls = tls
        self._server_name = server_name
        self._passing = ("passing", f"TCP connect {address}: Success")

    async def run(self) -> tuple[str, str]:
        """Connect, close immediately and return the check status and output."""
        host, port = split_address(self._address)
        transport, _ = await dial(
            asyncio.Protocol, host, port, self._tls, self._server_name
        )
        if self._tls is None:
            # Close gracefully so that the server does not see a reset.
            transport.close()
        else:
            transport.abort()
        return self._passing

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", f"dial tcp {self._address}: i/o timeout"


class UdpProbe(Probe):
    """A UDP probe, which fails only on a socket error such as "port unreachable".

    Both a response and a timeout count as passing.
    """

    def __init__(self, address: str, timeout: float) -> None:
        self.timeout = timeout + 1.0
        self._wait = timeout
        self._address = address

    async def run(self) -> tuple[str, str]:
        """Send one datagram, wait for a response and return the status and output."""
        try:
            await self._send(*split_address(self._address, "udp"))
        except OSError as error:
            return "critical", dial_error("udp", self._address, udp_error(error))
        return "passing", f"UDP connect {self._address}: Success"

    async def _send(self, host: str, port: int) -> None:
        loop = asyncio.get_running_loop()
        problem, was_sent = OSError(f"no address found for {host}"), False
        for family, address in await resolve(host, port, socket.SOCK_DGRAM):
            if was_sent and not ip_address(address[0]).is_loopback:
                break  # A firewall's silence must not outweigh a refusal.
            try:
                # winloop's transports would hide "port unreachable".
                with socket.socket(family, socket.SOCK_DGRAM) as sock:
                    sock.setblocking(False)
                    sock.connect(address)
                    was_sent = True
                    sock.send(DATAGRAM)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(self._wait):
                            await loop.sock_recv(sock, _RESPONSE_BYTES)
                return
            except OSError as error:
                problem = error
        raise problem
