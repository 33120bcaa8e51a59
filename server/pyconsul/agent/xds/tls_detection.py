"""The first byte of an Envoy's connection: a handshake of TLS, or gRPC at once.

Each connection gets the certificates of its moment, so that new ones end none.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, cast

from pyconsul.http.wire.tls_connection import TlsConnection
from pyconsul.lib.tls_errors import describe_handshake_error
from pyconsul_client.system.listen import peer_address

_log = logging.getLogger("agent.envoy")
_HANDSHAKE = 0x16
_PATIENCE_S = 10.0
"""How long a connection may take until it is secured."""


class GrpcTls(Protocol):
    """The agent's certificates, as the gRPC ports need them; asked in any thread."""

    def grpc_context(self) -> ssl.SSLContext:
        """Return what handshakes are made with."""
        ...

    @property
    def grpc_asks(self) -> bool:
        """Whether Envoys have to show a certificate."""
        ...


@dataclass(frozen=True, slots=True)
class TlsMode:
    """How a port with TLS lets Envoys in."""

    tls: GrpcTls
    plain_here: bool
    """Whether those of this machine may come without: nobody can read along."""

    def takes_plain(self, address: str) -> bool:
        """Tell whether who comes from an address may do without TLS."""
        return (
            self.plain_here
            and not self.tls.grpc_asks
            and (address.startswith("127.") or address == "::1")
        )


class TlsDetector(asyncio.Protocol):
    """Waits for the first byte, then hands the connection to what it is for."""

    __slots__ = ("_door", "_make", "_remote", "_timer", "_transport")

    def __init__(self, door: TlsMode, make: Callable[[], asyncio.Protocol]) -> None:
        """``make`` returns the protocol of what is inside."""
        self._door = door
        self._make = make
        self._remote = ""
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take the connection."""
        self._transport = cast("asyncio.Transport", transport)
        self._remote = peer_address(transport.get_extra_info("peername"))
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_PATIENCE_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        """Nothing came."""
        self._stop_waiting()

    def data_received(self, data: bytes) -> None:
        """Look at the first byte."""
        if data[0] == _HANDSHAKE:
            inside = secured = TlsConnection(self._door.tls.grpc_context(), self._make)
            secured.ready.add_done_callback(self._greeted)
        elif self._door.takes_plain(self._remote):
            self._stop_waiting()
            inside = self._make()
        else:
            _log.warning("refused an Envoy without TLS: from=%s", self._remote)
            self._transport.abort()
            return
        self._transport.set_protocol(inside)
        inside.connection_made(self._transport)
        inside.data_received(data)

    def _greeted(self, ready: asyncio.Future[None]) -> None:
        self._stop_waiting()
        if not ready.cancelled() and isinstance(error := ready.exception(), OSError):
            reason = describe_handshake_error(error)
            _log.warning(
                'TLS handshake error: from=%s error="%s"', self._remote, reason
            )

    def _stop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
