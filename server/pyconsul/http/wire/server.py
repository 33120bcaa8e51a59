"""Listeners, their limits, and what connections share.

A connection is ``connection.py``; what is answered is the ``HttpApp``'s matter.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import time
from collections.abc import Callable
from email.utils import formatdate
from typing import cast

from pyconsul.http.app import STATUS_LINES, HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.response_cache import CachedResponse, RequestCounter
from pyconsul.http.routing import Request, Routes
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead
from pyconsul.http.wire.coalescing import SLOW_S, CoalescedRead, RequestCoalescer
from pyconsul.http.wire.connection import Client, Connection, Measure
from pyconsul.http.wire.header_cache import HeaderCache
from pyconsul.http.wire.http2 import AlpnSelector
from pyconsul.http.wire.slow_clients import WriteBacklog
from pyconsul.http.wire.tls_listener import TlsListener
from pyconsul.types.messages import Caller
from pyconsul_client.limits import Limit
from pyconsul_client.system.listen import place

ROLE_SECONDS = 0.001
"""How long what is known of lease and leader holds for kept answers; the
lease ends long before anybody else can lead."""

CLIENT_CONNECTIONS = Limit(200, "http_conns_per_client")
"""HTTP connections of one address (`limits.http_max_conns_per_client`); a 429."""
_SWEEP_SECONDS = 15.0


class HttpServer:
    """Listeners over one ``HttpApp``; needs a running loop to start.

    ``start`` may be called for several addresses; a taken port raises
    ``OSError``. ``stop`` closes listeners and connections.
    """

    def __init__(self, caller: Caller, routes: Routes, options: HttpOptions) -> None:
        self.app = HttpApp(caller, routes, options)
        self.loop: asyncio.AbstractEventLoop = cast("asyncio.AbstractEventLoop", None)
        self._servers: list[asyncio.Server] = []
        self._tls: list[TlsListener] = []
        self._sockets: list[str] = []
        self.flights = RequestCoalescer()
        self.app.on_forget = self._release_waits
        self.heads = HeaderCache()
        self.unread = WriteBacklog()
        self._watching_flights = False
        self._connections: set[Client] = set()
        self._clients: dict[str, int] = {}
        self._leads: dict[int, bytes] = {}
        self._date_until = 0.0
        self._role_until = 0.0
        self._may_lead = False
        self._contact_ms = -1
        self._sweeper: asyncio.TimerHandle | None = None
        self.measure: Measure | None = None
        """Told of requests when they are answered; of those a kept answer was
        given to by ``HotAnswers.tell``."""

    @property
    def connections(self) -> int:
        """How many connections there are."""
        return len(self._connections)

    @property
    def most_connections(self) -> int:
        """How many connections the client with the most of them has."""
        return max(self._clients.values(), default=0)

    async def start(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None,
        handshake_s: float = 5.0,
    ) -> tuple[str, int]:
        """Listen on TCP; return the address bound to.

        ``tls``: what new connections are secured with, or returns that.
        """
        self._begin()
        if tls is not None:
            context = (lambda: tls) if isinstance(tls, ssl.SSLContext) else tls
            listener = TlsListener(
                host, port, context, lambda: AlpnSelector(self), handshake_s
            )
            self._tls.append(listener)
            return listener.address
        server = await self.loop.create_server(
            lambda: Connection(self), **place(host, port), backlog=1024
        )
        self._servers.append(server)
        address = server.sockets[0].getsockname()
        return str(address[0]), int(address[1])

    async def start_unix(self, path: str, mode: int | None = None) -> None:
        """Listen on a Unix socket, replacing a stale file."""
        self._begin()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        server = await self.loop.create_unix_server(lambda: Connection(self), path)
        if mode is not None:
            os.chmod(path, mode)
        self._servers.append(server)
        self._sockets.append(path)

    async def stop(self) -> None:
        """Close listeners and connections; held requests are cancelled."""
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        for listener in self._tls:
            await listener.close()
        self._tls.clear()
        for server in self._servers:
            server.close()
        for connection in list(self._connections):
            connection.abort()
        for server in self._servers:
            await server.wait_closed()
        self._servers.clear()
        for path in self._sockets:
            with contextlib.suppress(OSError):
                os.unlink(path)
        self._sockets.clear()

    def _begin(self) -> None:
        self.loop = asyncio.get_running_loop()
        if self._sweeper is None:
            self._sweeper = self.loop.call_later(_SWEEP_SECONDS, self._sweep)

    def _sweep(self) -> None:
        now = self.loop.time()
        for connection in list(self._connections):
            if connection.overdue(now):
                connection.abort()
        self._sweeper = self.loop.call_later(_SWEEP_SECONDS, self._sweep)

    def admit(self, connection: Client, remote: str) -> bool:
        """Count a connection; say whether its client may have one more."""
        if remote:
            count = self._clients.get(remote, 0)
            limit = self.app.options.max_conns_per_client
            if limit and count >= limit:
                CLIENT_CONNECTIONS.reached()
                return False
            self._clients[remote] = count + 1
        self._connections.add(connection)
        return True

    def leave(self, connection: Client, remote: str) -> None:
        """Forget a connection that was admitted."""
        self._connections.discard(connection)
        if remote:
            count = self._clients[remote] - 1
            if count:
                self._clients[remote] = count
            else:
                del self._clients[remote]

    def begin_flight(
        self, key: bytes, request: Request
    ) -> CoalescedRead | CoalescedBlockingRead | None:
        """Let equal requests share the answer of one that waits."""
        if request.shares_s:
            # Another server's answer may be older than those who came meanwhile.
            leads = self.app.leads()
            return self.flights.begin_wait(key, request, self.loop) if leads else None
        flight = self.flights.begin(key, request, self.loop.time())
        if flight is not None and not self._watching_flights:
            self._watching_flights = True
            self.loop.call_later(SLOW_S, self._watch_flights)
        return flight

    def _release_waits(self) -> None:
        if self.flights.subscribers:
            self.loop.call_soon(self.flights.release_waits)

    def _watch_flights(self) -> None:
        self.flights.release_slow(self.loop.time())
        self._watching_flights = bool(self.flights)
        if self._watching_flights:
            self.loop.call_later(SLOW_S, self._watch_flights)

    def tally(self, request: Request) -> RequestCounter | None:
        """Return what counts requests like this one."""
        return None if self.measure is None else self.measure.tally(request)

    def forget_role(self) -> None:
        """Ask anew who leads before the next kept answer is given."""
        self._role_until = 0.0

    def kept_head(self, answer: CachedResponse) -> bytes | None:
        """Return the head of a kept answer (with its body, if that is small).

        ``None`` when it may not be given now.
        """
        now = self.loop.time()
        if now >= self._role_until:
            self._role_until = now + ROLE_SECONDS
            self._may_lead = self.app.leads()
            self._contact_ms = self.app.contact_ms()
        lead = self.lead(answer.status)
        if answer.tail is None:
            return lead + answer.head if self._may_lead else None
        contact = self._contact_ms
        if not 0 <= contact <= answer.max_contact_ms:
            return None
        return b"%b%b%d%b" % (lead, answer.head, contact, answer.tail)

    def lead(self, status: int) -> bytes:
        """Return the status line and the date, made once a second."""
        now = self.loop.time()
        if now >= self._date_until:
            self._date_until = now + 1.0 - time.time() % 1.0
            self._leads.clear()
        lead = self._leads.get(status)
        if lead is None:
            date = formatdate(usegmt=True).encode()
            lead = STATUS_LINES[status] + b"Date: " + date + b"\r\n"
            self._leads[status] = lead
        return lead
