"""An ``ssl.SSLContext`` for servers that shows and trusts what is valid now.

Servers take a context once, when they start. This one hands each new connection on
to the newest context. The intentions decide at the end of the handshake, and after each
change of theirs again.
"""

from __future__ import annotations

import logging
import ssl
from typing import TYPE_CHECKING, Any

from .identity import peer_uri, settle

if TYPE_CHECKING:
    from .authorizer import IntentionAuthorizer
    from .identity import Identity

_log = logging.getLogger("pyconsul_client.mesh")
_NEVER = -1


class FreshContext(ssl.SSLContext):
    """Made by ``of``."""

    identity: Identity
    guard: IntentionAuthorizer

    @classmethod
    def of(cls, identity: Identity, guard: IntentionAuthorizer) -> FreshContext:
        """Return a context for a service that has an identity and a guard."""
        made = cls(ssl.PROTOCOL_TLS_SERVER)
        made.identity, made.guard = identity, guard
        settle(made)
        made.verify_mode = ssl.CERT_REQUIRED
        made.sni_callback = _take_newest
        made.sslobject_class = _GuardedObject
        made.sslsocket_class = _GuardedSocket
        return made


def _take_newest(
    peer: ssl.SSLSocket | ssl.SSLObject, name: str | None, context: ssl.SSLContext
) -> None:
    assert isinstance(context, FreshContext)
    peer.context = context.identity.server


class _Judge:
    """Decides about one connection: at its handshake, and again after other rules.

    What a context makes knows nothing of its socket, so an open connection ends with
    the next bytes, whoever sends them.
    """

    __slots__ = ("_guard", "_is_denied", "_judged", "_uri")

    def __init__(self, context: ssl.SSLContext) -> None:
        # Asked for before the handshake, in which another context takes over.
        assert isinstance(context, FreshContext)
        self._guard = context.guard
        self._judged = _NEVER
        self._is_denied = False
        self._uri = ""

    @property
    def is_new(self) -> bool:
        """Whether nobody has been let in yet."""
        return self._judged == _NEVER

    def admit(self, peer: ssl.SSLSocket | ssl.SSLObject) -> None:
        """Raise ``ssl.SSLCertVerificationError`` if who connects is not allowed."""
        self._uri = peer_uri(peer)
        self._decide("connection denied")

    def check(self) -> None:
        """Raise it if who has connected is not allowed any more."""
        if self._judged != self._guard.changes:
            self._decide("open connection ended")

    def _decide(self, event: str) -> None:
        guard, uri = self._guard, self._uri
        decision = guard.decide(uri)
        if decision.allowed:
            self._judged = guard.changes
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
    _judge: _Judge | None = None

    def do_handshake(self) -> None:
        """Finish the handshake, and judge who is there."""
        judge = self._judge = self._judge or _Judge(self.context)
        super().do_handshake()
        judge.admit(self)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        """Return what has come, from who is still allowed."""
        self._check()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        """Send to who is still allowed."""
        self._check()
        return super().write(data)

    def _check(self) -> None:
        if self._judge is None or self._judge.is_new:
            self.do_handshake()  # OpenSSL would finish it by itself, and ask nobody
        else:
            self._judge.check()


class _GuardedSocket(ssl.SSLSocket):
    _judge: _Judge | None = None

    def do_handshake(self, block: bool = False) -> None:
        """Finish the handshake, and judge who is there."""
        judge = self._judge = self._judge or _Judge(self.context)
        super().do_handshake(block)
        judge.admit(self)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        """Return what has come, from who is still allowed."""
        self._check()
        # What ``recv`` and its kin call.
        return super().read(len, buffer)  # pyright: ignore[reportDeprecated]

    def write(self, data: Any) -> int:
        """Send to who is still allowed."""
        self._check()
        return super().write(data)  # pyright: ignore[reportDeprecated]

    def send(self, data: Any, flags: int = 0) -> int:
        """Send to who is still allowed."""
        self._check()
        return super().send(data, flags)

    def _check(self) -> None:
        if self._judge is None or self._judge.is_new:
            self.do_handshake()
        else:
            self._judge.check()
