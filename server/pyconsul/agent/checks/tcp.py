"""TCP and UDP checks."""

from __future__ import annotations

import asyncio

from pyconsul.agent.checks.dial import Context, dial, dial_error, split_address
from pyconsul.agent.checks.runner import Probe
from pyconsul.lib.futures import fail, succeed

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


class _Echo(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.result: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def datagram_received(self, data: bytes, addr: object) -> None:
        succeed(self.result, None)

    def error_received(self, exc: Exception) -> None:
        fail(self.result, exc)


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
        loop = asyncio.get_running_loop()
        host, port = split_address(self._address)
        try:
            transport, protocol = await loop.create_datagram_endpoint(
                _Echo, remote_addr=(host, port)
            )
        except OSError as error:
            return "critical", dial_error("udp", self._address, error)
        try:
            transport.sendto(DATAGRAM)
            async with asyncio.timeout(self._wait):
                await protocol.result
        except TimeoutError:
            pass
        except OSError as error:
            return "critical", dial_error("udp", self._address, error)
        finally:
            transport.close()
        return "passing", f"UDP connect {self._address}: Success"
