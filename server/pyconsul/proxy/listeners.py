"""The built-in proxy's public listener and upstream listeners."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from pyconsul.lib.tasks import Tasks
from pyconsul.proxy.config import PublicListener, UpstreamListener
from pyconsul.proxy.metrics import Counts
from pyconsul.proxy.tunnel import TlsSocket, Tunnel, handshake
from pyconsul.types.errors import format_os_error
from pyconsul_client.mesh.authorizer import IntentionAuthorizer
from pyconsul_client.mesh.identity import Identity, PeerError, check_peer, peer_uri
from pyconsul_client.mesh.intentions import NotAServiceError, caller
from pyconsul_client.mesh.peers import PeerTrust
from pyconsul_client.mesh.upstream import Upstream, UpstreamAddress
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.keepalive import enable_keepalive

_log = logging.getLogger("proxy")
BACKLOG = 1024
_ACCEPT_BATCH = 64
"""The maximum number of connections to accept before yielding to the event loop."""
_PAUSE_S = 0.5
"""How long to stop accepting after running out of file descriptors or memory."""
_NO_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Credentials(NamedTuple):
    """A proxy's certificate, and what decides which other certificates it accepts."""

    identity: Identity
    authorizer: IntentionAuthorizer
    callers: PeerTrust
    """The cluster peers that the proxy's service is exported to."""
    all_peers: PeerTrust


class _Source(NamedTuple):
    """A verified client, with the lowercase name of its cluster peer, if any."""

    uri: str
    peer: str = ""

    @property
    def name(self) -> str:
        """The client's name in logs and metrics."""
        try:
            name = caller(self.uri).service
        except NotAServiceError:
            name = self.uri or "unknown"
        return f"{name}?peer={self.peer}" if self.peer else name


class Port:
    """A TCP listener that serves each connection in its own task."""

    def __init__(self, host: str, port: int) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.place = join_host_port(host, port)
        self._sock = socket.create_server((host, port), family=family, backlog=BACKLOG)
        self._sock.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._is_open = True
        self._listen()

    def close(self) -> None:
        """Stop accepting connections; open connections continue."""
        self._is_open = False
        self._loop.remove_reader(self._sock)
        self._sock.close()

    async def serve(self, sock: socket.socket) -> None:
        """Serve one accepted connection; subclasses implement this.

        If the method raises an exception, the caller closes the socket.
        """
        raise NotImplementedError

    def _listen(self) -> None:
        if self._is_open:
            self._loop.add_reader(self._sock, self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPT_BATCH):
            try:
                sock, _ = self._sock.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                if error.errno in _NO_FILES:
                    _log.error("cannot accept connections: %s", format_os_error(error))
                    self._loop.remove_reader(self._sock)
                    self._loop.call_later(_PAUSE_S, self._listen)
                return
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(sock)
            self._tasks.start(self._begin(sock))

    async def _begin(self, sock: socket.socket) -> None:
        try:
            await self.serve(sock)
        except (OSError, TimeoutError) as error:
            _log.debug("connection failed: listener=%s error=%r", self.place, error)
            sock.close()
        except BaseException:
            sock.close()
            raise


class PublicPort(Port):
    """Accepts mTLS connections from the mesh and authorizes them by intentions."""

    def __init__(
        self,
        host: str,
        plan: PublicListener,
        credentials: Credentials,
        counts: Counts,
    ) -> None:
        super().__init__(host, plan.port)
        self.plan = plan
        self._identity, self._authorizer, self._callers, _ = credentials
        self._counts = counts
        self._open: dict[Tunnel, _Source] = {}
        self._authorizer.on_change.append(self._reauthorize)
        self._callers.start()

    def close(self) -> None:
        """Stop accepting new connections.

        Existing connections stay open. They are still closed later if a changed
        intention denies them.
        """
        super().close()
        self._retire()

    def _retire(self) -> None:
        if not (self._is_open or self._open):
            with suppress(ValueError):
                self._authorizer.on_change.remove(self._reauthorize)

    async def _handshake(self, sock: socket.socket) -> tuple[TlsSocket, _Source]:
        """Verify a client with the roots of the cluster that its SNI names."""
        secured = await handshake(sock, self._callers.server, is_server=True)
        return secured, _Source(
            peer_uri(secured.tls), self._callers.peer_of(secured.tls)
        )

    async def serve(self, sock: socket.socket) -> None:
        """Authorize a connection and relay it to the local service."""
        plan, service = self.plan, self._identity.service
        try:
            async with asyncio.timeout(plan.handshake_s):
                secured, source = await self._handshake(sock)
        except ssl.SSLError as error:
            _log.debug("handshake failed: service=%s error=%r", service, error)
            raise
        decision = self._authorizer.decide(*source)
        pair = (source.name, service)
        if not decision.allowed:
            self._counts.denied[pair] += 1
            _log.error(
                'authz call denied: service=%s source=%s reason="%s"',
                service,
                pair[0],
                decision.reason,
            )
            sock.close()
            return
        _log.debug("allowed: source=%s service=%s", pair[0], service)
        try:
            async with asyncio.timeout(plan.connect_s):
                plain = await dial(plan.service_host, plan.service_port)
        except (OSError, TimeoutError) as error:
            self._counts.failed[pair] += 1
            where = join_host_port(plan.service_host, plan.service_port)
            reason = _reason(error)
            _log.error(
                'failed to dial the service: address=%s error="%s"', where, reason
            )
            raise
        if not self._authorizer.decide(
            *source
        ).allowed:  # intentions changed while dialing
            plain.close()
            raise ConnectionAbortedError("denied")
        tunnel = start_tunnel(plain, secured, self._counts, pair, self._forget)
        if tunnel is not None:
            self._open[tunnel] = source

    def _forget(self, tunnel: Tunnel) -> None:
        self._open.pop(tunnel, None)
        self._retire()

    def _reauthorize(self) -> None:
        """Close the open connections that intentions no longer allow."""
        service = self._identity.service
        reasons: dict[_Source, str] = {}
        for source in set(self._open.values()):
            decision = self._authorizer.decide(*source)
            if not decision.allowed:
                reasons[source] = decision.reason
        if not reasons:
            return
        ended = [tunnel for tunnel, source in self._open.items() if source in reasons]
        cut = dict.fromkeys(reasons, 0)
        for tunnel in ended:
            cut[self._open[tunnel]] += 1
            tunnel.abort()
        for source, count in cut.items():
            self._counts.cut[source.name, service] += count
            _log.error(
                'open connections ended: service=%s source=%s count=%d reason="%s"',
                service,
                source.name,
                count,
                reasons[source],
            )


class UpstreamPort(Port):
    """Accepts the local service's connections and relays them to an upstream."""

    def __init__(
        self,
        plan: UpstreamListener,
        credentials: Credentials,
        upstream: Upstream,
        counts: Counts,
    ) -> None:
        super().__init__(plan.host, plan.port)
        self.plan = plan
        self.upstream = upstream
        self._identity, self._peers = credentials.identity, credentials.all_peers
        self._counts = counts

    async def serve(self, sock: socket.socket) -> None:
        """Relay a connection to the first upstream instance that can be reached."""
        upstream = self.upstream
        pair = (self._identity.service, upstream.service)
        problem: object = "no healthy instances found"
        for place in upstream.candidates():
            try:
                secured = await self._connect(place)
            except (OSError, TimeoutError, PeerError) as error:
                where = join_host_port(place.host, place.port)
                reason = problem = _reason(error)
                _log.warning('failed to dial: address=%s error="%s"', where, reason)
                continue
            where = (place.host, place.port)
            upstream.open[where] += 1

            def left(_: Tunnel, where: tuple[str, int] = where) -> None:
                upstream.connection_closed(where)

            if start_tunnel(sock, secured, self._counts, pair, left) is None:
                upstream.connection_closed(where)
            return
        self._counts.failed[pair] += 1
        _log.error('failed to dial: service=%s error="%s"', upstream.service, problem)
        sock.close()

    async def _connect(self, place: UpstreamAddress) -> TlsSocket:
        target, imported = place.target, place.imported
        async with asyncio.timeout(self.plan.connect_s or target.connect_s):
            sock = await dial(place.host, place.port)
            try:
                context, sni = self._identity.client, target.sni
                if imported is not None:
                    context = self._peers.context(imported.bundle, is_server=False)
                    sni = imported.sni
                secured = await handshake(sock, context, is_server=False, sni=sni)
                uri = peer_uri(secured.tls)
                if imported is not None:
                    imported.check(uri)
                else:
                    check_peer(uri, target.service, target.datacenter)
            except BaseException:
                sock.close()
                raise
        return secured


def start_tunnel(
    plain: socket.socket,
    secured: TlsSocket,
    counts: Counts,
    pair: tuple[str, str],
    on_end: Callable[[Tunnel], None],
) -> Tunnel | None:
    """Start relaying between a plaintext socket and the TLS socket ``secured``.

    The connection and its bytes are counted in ``counts`` under ``pair``, which holds
    the names of the source and destination services. ``on_end`` is called when the
    tunnel closes. Return the tunnel, or ``None`` if it closed immediately.
    """
    counts.opened[pair] += 1
    counts.open[pair] += 1
    has_ended = False

    def ended(tunnel: Tunnel) -> None:
        nonlocal has_ended
        has_ended = True
        counts.open[pair] -= 1
        counts.sent[pair] += tunnel.sent
        counts.received[pair] += tunnel.received
        on_end(tunnel)

    tunnel = Tunnel(plain, secured, ended)
    return None if has_ended else tunnel


async def dial(host: str, port: int) -> socket.socket:
    """Return a connected non-blocking socket; raises ``OSError``."""
    loop = asyncio.get_running_loop()
    targets = [(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, port))]
    if not _is_address(host):
        infos = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        targets = [(info[0], info[4]) for info in infos]
    problem: OSError = OSError(f"no address found for {host}")
    for family, address in targets:
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(sock)
            await loop.sock_connect(sock, address)
        except OSError as error:
            sock.close()
            problem = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise problem


def _is_address(host: str) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            socket.inet_pton(family, host)
            return True
    return False


def _reason(error: Exception) -> str:
    """Return a readable description of a connection error."""
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError):
        return format_os_error(error)
    return str(error) or type(error).__name__
