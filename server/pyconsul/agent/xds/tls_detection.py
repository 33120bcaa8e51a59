"""Detection of TLS or plaintext gRPC from the first byte of a connection.

Each connection uses the certificates that are current when it starts, so a reload does
not close connections.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable
from typing import Protocol, cast

import msgspec

from pyconsul.lib.handshake_pool import offload
from pyconsul.lib.tls_connection import TlsConnection
from pyconsul.lib.tls_errors import describe_handshake_error
from pyconsul_support.system.listen import peer_address

_log = logging.getLogger("agent.envoy")
_HANDSHAKE = 0x16
_HANDSHAKE_TIMEOUT_S = 10.0
"""The timeout in seconds for the first byte and the TLS handshake."""


class GrpcTls(Protocol):
    """The agent's TLS settings for the gRPC ports; safe to use from any thread."""

    def grpc_context(self) -> ssl.SSLContext:
        """Return the current server context for gRPC."""
        ...

    @property
    def grpc_verifies_clients(self) -> bool:
        """Whether gRPC clients must present a certificate."""
        ...


class TlsMode(msgspec.Struct, frozen=True):
    """The TLS settings of a gRPC port, and which clients may skip TLS."""

    tls: GrpcTls
    allow_local_plaintext: bool
    """Whether loopback clients may use plaintext, since their traffic stays local."""
    allow_remote_plaintext: bool = False

    def allows_plaintext(self, address: str) -> bool:
        """Return whether a client at ``address`` may connect without TLS."""
        if self.tls.grpc_verifies_clients:
            return False
        is_local = address.startswith("127.") or address == "::1"
        return self.allow_local_plaintext if is_local else self.allow_remote_plaintext


class TlsDetector(asyncio.Protocol):
    """Reads the first byte and passes the connection to a TLS or plaintext protocol."""

    __slots__ = ("_make", "_mode", "_remote", "_timer", "_transport")

    def __init__(self, mode: TlsMode, make: Callable[[], asyncio.Protocol]) -> None:
        """Create the object that detects whether a gRPC connection uses TLS.

        ``mode`` holds the port's TLS settings. The function ``make`` creates the
        asyncio protocol that serves the connection after the detection.
        """
        self._mode = mode
        self._make = make
        self._remote = ""
        self._transport: asyncio.Transport = cast("asyncio.Transport", None)
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timeout for the first byte and the TLS handshake."""
        self._transport = cast("asyncio.Transport", transport)
        self._remote = peer_address(transport.get_extra_info("peername"))
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_HANDSHAKE_TIMEOUT_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout of a connection that closed before sending data."""
        self._stop_waiting()

    def data_received(self, data: bytes) -> None:
        """Detect from the first byte whether the client uses TLS.

        The connection is then passed to the protocol object that handles TLS or
        plaintext. A plaintext connection is closed unless plaintext is allowed for this
        client.
        """
        if data[0] == _HANDSHAKE:
            context = self._mode.tls.grpc_context()
            inside = secured = TlsConnection(context, self._make, offload=offload)
            secured.ready.add_done_callback(self._on_handshake)
        elif self._mode.allows_plaintext(self._remote):
            self._stop_waiting()
            inside = self._make()
        else:
            _log.warning("rejected an Envoy without TLS: from=%s", self._remote)
            self._transport.abort()
            return
        self._transport.set_protocol(inside)
        inside.connection_made(self._transport)
        inside.data_received(data)

    def _on_handshake(self, ready: asyncio.Future[None]) -> None:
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
