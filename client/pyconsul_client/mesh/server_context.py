"""A server ``ssl.SSLContext`` that always uses the current mesh certificates.

Server libraries accept an SSL context only once, at startup. This context switches each
new connection to the latest certificates. A connection is checked against the
intentions at the end of its handshake, and again after the intentions change.
"""

from __future__ import annotations

import logging
import ssl
from typing import TYPE_CHECKING, Any

from .identity import configure_context, peer_uri

if TYPE_CHECKING:
    from .authorizer import IntentionAuthorizer
    from .identity import Identity

_log = logging.getLogger("pyconsul_client.mesh")
_NEVER = -1


class RotatingContext(ssl.SSLContext):
    """A server TLS context that always uses the latest mesh certificates.

    Create it with the class method ``of``.
    """

    identity: Identity
    guard: IntentionAuthorizer

    @classmethod
    def of(cls, identity: Identity, guard: IntentionAuthorizer) -> RotatingContext:
        """Create a context from a service's certificates and intention authorizer."""
        result = cls(ssl.PROTOCOL_TLS_SERVER)
        result.identity, result.guard = identity, guard
        configure_context(result)
        result.verify_mode = ssl.CERT_REQUIRED
        result.sni_callback = _use_current_context
        result.sslobject_class = _GuardedObject
        result.sslsocket_class = _GuardedSocket
        return result


def _use_current_context(
    peer: ssl.SSLSocket | ssl.SSLObject, name: str | None, context: ssl.SSLContext
) -> None:
    assert isinstance(context, RotatingContext)
    peer.context = context.identity.server


class _ConnectionAuthorizer:
    """Authorizes one connection at its handshake and after each intention change.

    An ``SSLContext`` cannot close the socket. If the intentions no longer allow a
    connection, its next read or write therefore fails instead.
    """

    __slots__ = ("_checked_version", "_guard", "_is_denied", "_uri")

    def __init__(self, context: ssl.SSLContext) -> None:
        # Read this before the handshake, which switches to another context.
        assert isinstance(context, RotatingContext)
        self._guard = context.guard
        self._checked_version = _NEVER
        self._is_denied = False
        self._uri = ""

    @property
    def is_new(self) -> bool:
        """Whether the connection has not been authorized yet."""
        return self._checked_version == _NEVER

    def admit(self, peer: ssl.SSLSocket | ssl.SSLObject) -> None:
        """Raise ``ssl.SSLCertVerificationError`` unless the new peer is allowed."""
        self._uri = peer_uri(peer)
        self._decide("connection denied")

    def check(self) -> None:
        """Authorize the peer again if the intentions have changed.

        Raise an exception if the peer is now denied.
        """
        if self._checked_version != self._guard.changes:
            self._decide("open connection ended")

    def _decide(self, event: str) -> None:
        guard, uri = self._guard, self._uri
        decision = guard.decide(uri)
        if decision.allowed:
            self._checked_version = guard.changes
            return
        if not self._is_denied:
            self._is_denied = True
            _log.warning(
                '%s: source=%s destination=%s reason="%s"',
                event,
                uri,
                guard.service,
                decision.reason,
            )
        raise ssl.SSLCertVerificationError(f"{uri} may not connect: {decision.reason}")


class _GuardedObject(ssl.SSLObject):
    _authorizer: _ConnectionAuthorizer | None = None

    def do_handshake(self) -> None:
        """Complete the handshake, then authorize the peer."""
        judge = self._authorizer = self._authorizer or _ConnectionAuthorizer(
            self.context
        )
        super().do_handshake()
        judge.admit(self)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        """Read data after checking that the peer is still allowed."""
        self._check()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        """Write data after checking that the peer is still allowed."""
        self._check()
        return super().write(data)

    def _check(self) -> None:
        if self._authorizer is None or self._authorizer.is_new:
            self.do_handshake()  # An implicit handshake would skip authorization.
        else:
            self._authorizer.check()


class _GuardedSocket(ssl.SSLSocket):
    _authorizer: _ConnectionAuthorizer | None = None

    def do_handshake(self, block: bool = False) -> None:
        """Complete the handshake, then authorize the peer."""
        judge = self._authorizer = self._authorizer or _ConnectionAuthorizer(
            self.context
        )
        super().do_handshake(block)
        judge.admit(self)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        """Read data after checking that the peer is still allowed."""
        self._check()
        # ``recv`` and ``recv_into`` call this method.
        return super().read(len, buffer)  # pyright: ignore[reportDeprecated]

    def write(self, data: Any) -> int:
        """Write data after checking that the peer is still allowed."""
        self._check()
        return super().write(data)  # pyright: ignore[reportDeprecated]

    def send(self, data: Any, flags: int = 0) -> int:
        """Send data after checking that the peer is still allowed."""
        self._check()
        return super().send(data, flags)

    def _check(self) -> None:
        if self._authorizer is None or self._authorizer.is_new:
            self.do_handshake()
        else:
            self._authorizer.check()
