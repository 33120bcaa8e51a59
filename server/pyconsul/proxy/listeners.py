"""The ports of a proxy: one for other proxies, and one for each upstream."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from asyncio import Task
from collections.abc import Callable
from contextlib import suppress

from pyconsul.proxy.config import Public, UpstreamListener
from pyconsul.proxy.metrics import Counts
from pyconsul.proxy.tunnel import TlsSocket, Tunnel, handshake
from pyconsul.types.errors import os_reason
from pyconsul_client.formats.host_port import join_host_port
from pyconsul_client.mesh.authorizer import IntentionAuthorizer
from pyconsul_client.mesh.identity import Identity, PeerError, check_peer, peer_uri
from pyconsul_client.mesh.intentions import NotAServiceError, caller
from pyconsul_client.mesh.upstream import Place, Upstream

_log = logging.getLogger("proxy")
BACKLOG = 1024
_TURN = 64
"""Connections taken before others have their turn."""
_PAUSE_S = 0.5
"""How long a process without a free file waits before it takes the next."""
_NO_FILES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Port:
    """Takes connections; ``close`` leaves those alone that are open."""

    def __init__(self, host: str, port: int) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.place = join_host_port(host, port)
        self._sock = socket.create_server((host, port), family=family, backlog=BACKLOG)
        self._sock.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._tasks: set[Task[None]] = set()
        self._is_open = True
        self._listen()

    def close(self) -> None:
        """Take no more connections."""
        self._is_open = False
        self._loop.remove_reader(self._sock)
        self._sock.close()

    async def serve(self, sock: socket.socket) -> None:
        """Serve a connection; whoever raises ``OSError`` leaves it to be closed."""
        raise NotImplementedError

    def _listen(self) -> None:
        if self._is_open:
            self._loop.add_reader(self._sock, self._accept)

    def _accept(self) -> None:
        for _ in range(_TURN):
            try:
                sock, _ = self._sock.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                if error.errno in _NO_FILES:
                    _log.error("cannot take connections: %s", os_reason(error))
                    self._loop.remove_reader(self._sock)
                    self._loop.call_later(_PAUSE_S, self._listen)
                return
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            task = self._loop.create_task(self._begin(sock))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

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
    """Takes connections of other services' proxies, and asks the guard for each."""

    def __init__(
        self,
        host: str,
        plan: Public,
        identity: Identity,
        guard: IntentionAuthorizer,
        counts: Counts,
    ) -> None:
        super().__init__(host, plan.port)
        self.plan = plan
        self._identity = identity
        self._guard = guard
        self._counts = counts
        self._open: dict[Tunnel, str] = {}
        guard.on_change.append(self._judge_again)

    def close(self) -> None:
        """Take no more connections; those that are open are judged on."""
        super().close()
        self._retire()

    def _retire(self) -> None:
        if not (self._is_open or self._open):
            with suppress(ValueError):
                self._guard.on_change.remove(self._judge_again)

    async def serve(self, sock: socket.socket) -> None:
        """Let who is allowed through to the service."""
        plan, service = self.plan, self._identity.service
        try:
            async with asyncio.timeout(plan.handshake_s):
                secured = await handshake(sock, self._identity.server, is_server=True)
        except ssl.SSLError as error:
            _log.debug("handshake failed: service=%s error=%r", service, error)
            raise
        uri = peer_uri(secured.tls)
        decision = self._guard.decide(uri)
        pair = (_source(uri), service)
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
        if not self._guard.decide(uri).allowed:  # it has changed meanwhile
            plain.close()
            raise ConnectionAbortedError("denied")
        tunnel = begin(plain, secured, self._counts, pair, self._forget)
        if tunnel is not None:
            self._open[tunnel] = uri

    def _forget(self, tunnel: Tunnel) -> None:
        self._open.pop(tunnel, None)
        self._retire()

    def _judge_again(self) -> None:
        """End the connections that are not allowed any more."""
        service = self._identity.service
        reasons: dict[str, str] = {}
        for uri in set(self._open.values()):
            decision = self._guard.decide(uri)
            if not decision.allowed:
                reasons[uri] = decision.reason
        if not reasons:
            return
        ended = [one for one, uri in self._open.items() if uri in reasons]
        cut = dict.fromkeys(reasons, 0)
        for tunnel in ended:
            cut[self._open[tunnel]] += 1
            tunnel.abort()
        for uri, count in cut.items():
            self._counts.cut[_source(uri), service] += count
            _log.error(
                'open connections ended: service=%s source=%s count=%d reason="%s"',
                service,
                _source(uri),
                count,
                reasons[uri],
            )


class UpstreamPort(Port):
    """Takes connections of the service to another one."""

    def __init__(
        self,
        plan: UpstreamListener,
        identity: Identity,
        upstream: Upstream,
        counts: Counts,
    ) -> None:
        super().__init__(plan.host, plan.port)
        self.plan = plan
        self.upstream = upstream
        self._identity = identity
        self._counts = counts

    async def serve(self, sock: socket.socket) -> None:
        """Connect to an instance, the next one if nobody is there."""
        upstream = self.upstream
        pair = (self._identity.service, upstream.service)
        problem: object = "no healthy instances found"
        for place in upstream.places():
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
                upstream.left(where)

            if begin(sock, secured, self._counts, pair, left) is None:
                upstream.left(where)
            return
        self._counts.failed[pair] += 1
        _log.error('failed to dial: service=%s error="%s"', upstream.service, problem)
        sock.close()

    async def _connect(self, place: Place) -> TlsSocket:
        target = place.target
        async with asyncio.timeout(self.plan.connect_s or target.connect_s):
            sock = await dial(place.host, place.port)
            try:
                context = self._identity.client
                secured = await handshake(
                    sock, context, is_server=False, sni=target.sni
                )
                check_peer(peer_uri(secured.tls), target.service, target.datacenter)
            except BaseException:
                sock.close()
                raise
        return secured


def begin(
    plain: socket.socket,
    secured: TlsSocket,
    counts: Counts,
    pair: tuple[str, str],
    on_end: Callable[[Tunnel], None],
) -> Tunnel | None:
    """Let the bytes flow, and count; ``None`` if it has ended at once."""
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
    """Return a connected socket that does not block; raises ``OSError``."""
    loop = asyncio.get_running_loop()
    found = [(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, port))]
    if not _is_address(host):
        infos = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        found = [(info[0], info[4]) for info in infos]
    problem: OSError = OSError(f"no address of {host}")
    for family, address in found:
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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
    """Return what went wrong, in words for people."""
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError):
        return os_reason(error)
    return str(error) or type(error).__name__


def _source(uri: str) -> str:
    """Return the name of a service, for logs and metrics."""
    try:
        return caller(uri).service
    except NotAServiceError:
        return uri or "unknown"
