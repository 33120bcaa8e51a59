"""The UDP and TCP DNS listeners and their response cache.

The cache key is the raw DNS query without its message ID. A cache hit costs one lookup,
one draw of the record order (``orders.py``) and one ``sendto`` call. An entry is
removed when the catalog data in its response changes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import struct
import time
from collections.abc import Callable, Coroutine
from functools import partial
from random import Random, SystemRandom
from typing import Any

from msgspec.structs import replace

from pyconsul.acl.resolver import Resolver as TokenResolver
from pyconsul.calls.cache import Cache, CacheEntry
from pyconsul.calls.query_cache import QueryCache
from pyconsul.calls.views.reads import ViewReads
from pyconsul.dns import codec
from pyconsul.dns.codec import Answer, FormatError, Packing, Query
from pyconsul.dns.handover import DnsState, TcpInput, reply_address
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.orders import Orders, orders_of
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.request_log import log_request
from pyconsul.dns.resolver import Resolver
from pyconsul.dns.result import Resolved
from pyconsul.dns.udp import ReplyAddress, client, exchange
from pyconsul.lib.tasks import Timer
from pyconsul.types.errors import BadRequestError, TooManyRequestsError
from pyconsul.types.messages import Caller
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.limits import Limit
from pyconsul_support.platform.sockets import bind_listener
from pyconsul_support.system.listen import (
    BACKLOG,
    Listener,
    ListeningSockets,
    peer_address,
    tcp_listener,
)

log = logging.getLogger("pyconsul.dns")

UDP_BUFFER_BYTES = 65535
BURST_MAX = 64
"""The maximum number of datagrams to read before yielding to the event loop."""
CACHE_ENTRIES_MAX = 4096
DNS_CACHE_BYTES = Limit(64 << 20, "dns_cache_bytes")
"""Estimated memory of the cached DNS responses; the oldest response is evicted.

An entry keeps all records of its service in order to shuffle them, and about 250,000
address records fit.
"""
_ENTRY_BYTES, _RECORD_BYTES = 1_500, 250  # Estimated bytes of Python objects.
CACHED_RESPONSE_BYTES_MAX = 2048
"""Encoded responses larger than this are not cached."""
SOA_CACHE_S = 1.0
"""The maximum seconds to cache a response that has an SOA record.

The limit is short because the SOA serial is the current time.
"""
PENDING_MAX = Limit(2048, "dns_pending")
"""DNS queries being resolved concurrently. Additional UDP queries are dropped, and
clients retry.
"""
TCP_CONNECTIONS_MAX = Limit(256, "dns_tcp")
"""Open DNS connections over TCP. Additional connections are closed."""
TCP_IDLE_S = 20.0
COLD_S = 3.0
"""Seconds after a restart in place during which ``COLD_PENDING`` applies."""
COLD_PENDING = 256
"""The queries in progress at which the others wait in the socket's buffer, until the
first responses have filled the cache.
"""


class _CacheEntry(CacheEntry):
    """A cached DNS response, without its message ID."""

    __slots__ = ("encoded", "expires", "orders")

    def __init__(
        self, key: bytes, answer: Answer, encoded: bytes, orders: Orders | None
    ) -> None:
        records = len(answer.answers) + len(answer.authority) + len(answer.additional)
        size = _ENTRY_BYTES + 2 * len(key) + _RECORD_BYTES * records + len(encoded)
        super().__init__(key, size + (orders.size if orders else 0))
        self.encoded = encoded
        self.orders = orders
        self.expires = 0.0


class DnsResponseCache(Cache[_CacheEntry]):
    """A bounded cache of UDP responses, keyed by the bytes of the query."""

    def __init__(
        self, packing: Packing, random: Random, max_stale_s: float = math.inf
    ) -> None:
        super().__init__(max_bytes=DNS_CACHE_BYTES, max_entries=CACHE_ENTRIES_MAX)
        self._packing = packing
        self._max_stale_s = max_stale_s
        self._random = random

    def get(self, data: bytes, now: float) -> bytes | None:
        """Return the cached response to the UDP query ``data``, or ``None``."""
        entry = self.entries.get(data[2:])
        if entry is None:
            return None
        if now > entry.expires or (entry.expiring and entry.expiring.has_expired()):
            self.drop(entry)
            return None
        entry.hits += 1
        orders = entry.orders
        return data[:2] + (entry.encoded if orders is None else orders.next())

    def put(self, data: bytes, query: Query, resolved: Resolved, now: float) -> None:
        """Cache the response to the UDP query ``data``, if the response is cacheable.

        The entry is dropped when the catalog data behind the response changes.
        """
        if resolved.cells is None:
            return
        if query.edns is not None and (query.edns.other_options or query.edns.subnet):
            return  # cookies make each question unique
        key = data[2:]
        if key in self.entries:
            return
        answer, packing = resolved.answer, self._packing
        encoded = codec.pack(query, answer, packing, None, tcp=False)[2:]
        if len(encoded) > CACHED_RESPONSE_BYTES_MAX:
            return
        orders = orders_of(query, answer, encoded, self._random, packing)
        entry = _CacheEntry(key, answer, encoded, orders)
        # After this time, the response could be staler than ``max_stale`` allows.
        entry.expires = now + self._max_stale_s - resolved.contact_s
        if resolved.has_soa:
            entry.expires = min(entry.expires, now + SOA_CACHE_S)
        self.add(entry, dict.fromkeys(resolved.cells))


class DnsServer:
    """Serves DNS over UDP and TCP on one address."""

    def __init__(
        self,
        caller: Caller,
        options: DnsOptions,
        *,
        tokens: TokenResolver | None = None,
        views: ViewReads | None = None,
    ) -> None:
        self._caller = caller
        # Order only spreads load; a seeded fast generator is enough.
        self._random = Random(SystemRandom().getrandbits(64))
        self.measure: Callable[[int, float, bool], None] | None = None
        """A metrics callback, called with the number of responses, the milliseconds per
        response, and whether the queries were reverse lookups.
        """
        self.query_cache = QueryCache(caller, tokens)
        self.query_cache.views = views
        self.cache = DnsResponseCache(Packing(), self._random)
        self._recursor = Recursor((), 0.0)
        self.reconfigure(options)
        self._socket: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        self.tcp_connections = 0
        self.sockets = ListeningSockets()
        """The source of the listening sockets, which must keep them for a pause."""
        self._listener = Listener("dns", "", 0)
        self._unanswered: dict[asyncio.Task[None], tuple[bytes, ReplyAddress]] = {}
        self._sessions: dict[asyncio.StreamWriter, TcpInput] = {}
        self._cold_until = 0.0
        self._cold_pause = Timer()
        self._closed = False

    def reconfigure(self, options: DnsOptions) -> None:
        """Apply new settings; queries in progress finish with the old settings."""
        self._options = options
        self._recursor.close()
        self._recursor = Recursor(
            options.recursors,
            options.recursor_timeout_s,
            self._random if options.recursor_random else None,
        )
        self.cache.clear()
        self.query_cache.clear()
        self.query_cache.limit(options.cache_fetch_rate, options.cache_fetch_burst)
        self._resolver = Resolver(
            self._caller,
            options,
            self._recursor,
            time.time,
            self.query_cache if options.use_cache else None,
        )
        self._packing = Packing(
            udp_answer_limit=options.udp_answer_limit,
            a_record_limit=options.a_record_limit,
            enable_truncate=options.enable_truncate,
            compress=not options.disable_compression,
            recursion_available=bool(options.recursors),
        )
        self.cache = DnsResponseCache(self._packing, self._random, options.max_stale_s)

    @property
    def pending(self) -> int:
        """The number of tasks that are resolving a query or serving a TCP client."""
        return len(self._tasks)

    @property
    def port(self) -> int:
        """The UDP port in use."""
        assert self._socket is not None
        return self._socket.getsockname()[1]

    def bind(self, host: str, port: int) -> tuple[socket.socket, socket.socket]:
        """Return the UDP and TCP sockets; raises ``OSError`` when the port is taken."""
        udp = self.sockets.open(
            Listener("dns-udp", host, port), lambda: _udp_listener(host, port)
        )
        try:
            bound = udp.getsockname()[1]
            self._listener = Listener("dns", host, bound)
            return udp, self._tcp_listener()
        except BaseException:
            udp.close()
            raise

    def _tcp_listener(self) -> socket.socket:
        key = self._listener
        return self.sockets.open(key, lambda: tcp_listener(key.host, key.port))

    async def start(self, host: str, port: int) -> None:
        """Listen on ``host``; raises ``OSError`` when the port is taken."""
        udp, tcp = self.bind(host, port)
        try:
            await self._accept(tcp)
        except BaseException:
            udp.close()
            raise
        self._socket = udp
        self._receive, self._send_back = exchange(udp, host)
        self._read_udp()

    async def _accept(self, listener: socket.socket) -> None:
        self._tcp = await asyncio.get_running_loop().create_server(
            self._tcp_protocol, sock=listener, backlog=BACKLOG
        )

    def _tcp_protocol(self, unanswered: bytes = b"") -> asyncio.Protocol:
        reader = TcpInput()
        reader.feed_data(unanswered)
        return asyncio.StreamReaderProtocol(
            reader, lambda _, writer: self._serve_tcp(reader, writer)
        )

    def _read_udp(self) -> None:
        if self._socket is None or self._closed:
            return
        loop = asyncio.get_running_loop()
        is_cold = time.monotonic() < self._cold_until
        if is_cold and len(self._unanswered) >= COLD_PENDING:
            loop.remove_reader(self._socket.fileno())
            self._cold_pause.start(0.01, self._read_udp)
        else:
            loop.add_reader(self._socket.fileno(), self._read_burst)

    # -- restarts

    def pause(self) -> None:
        """Leave new TCP connections in the backlog."""
        if self._tcp is not None:
            self._tcp.close()
            self._tcp = None

    async def resume(self) -> None:
        """Undo ``pause``."""
        if self._tcp is None:
            await self._accept(self._tcp_listener())

    @property
    def is_writing(self) -> bool:
        """Whether a part of a response over TCP has not been sent."""
        return any(each.transport.get_write_buffer_size() for each in self._sessions)

    def state(self) -> DnsState:
        """Return the queries in progress and the connections, for another process."""
        return DnsState(
            queries=[
                query for task, query in self._unanswered.items() if not task.done()
            ],
            connections=[
                (writer.get_extra_info("socket").fileno(), bytes(reader.unanswered))
                for writer, reader in self._sessions.items()
                if not writer.is_closing()
            ],
        )

    async def adopt(self, state: DnsState) -> None:
        """Continue with the queries and connections of another process."""
        self._cold_until = time.monotonic() + COLD_S
        for data, where in state.queries:
            self._answer_udp(data, reply_address(where))
        for number, unanswered in state.connections:
            with contextlib.suppress(OSError):  # The client has gone.
                await asyncio.get_running_loop().connect_accepted_socket(
                    partial(self._tcp_protocol, unanswered),
                    socket.socket(fileno=number),
                )

    async def stop(self) -> None:
        """Close the listeners and cancel the queries in progress."""
        self._closed = True
        self._cold_pause.cancel()
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
        if self._tcp is not None:
            self._tcp.close()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.cache.clear()
        self.query_cache.clear()

    async def respond(self, data: bytes, token: str, *, tcp: bool) -> bytes:
        """Answer a query that came with its own ACL token, without the caches.

        Raises ``ConsulError`` if the query gets no DNS response.
        """
        try:
            query = codec.parse_query(data)
        except FormatError as error:
            if not error.reply:
                raise BadRequestError("the message is not a DNS query") from None
            return error.reply
        if PENDING_MAX.is_full(len(self._tasks)):
            raise TooManyRequestsError("too many DNS queries (limit dns_pending)")
        options = replace(self._options, token=token)
        resolver = Resolver(self._caller, options, self._recursor, time.time)
        return await self._spawn(self._reply(data, query, "", tcp, resolver))

    def _read_burst(self) -> None:
        receive, send, get = self._receive, self._send_back, self.cache.get
        now = time.monotonic()
        began = time.perf_counter()
        cache_hits = received = 0
        is_logged = log.isEnabledFor(logging.DEBUG)
        for _ in range(BURST_MAX):
            try:
                data, where = receive(UDP_BUFFER_BYTES)
            except BlockingIOError, InterruptedError:
                break
            except OSError:
                continue  # an ICMP error of an earlier reply
            received += 1
            reply = get(data, now)
            if reply is None:
                self._answer_udp(data, where)
                continue
            cache_hits += 1
            if is_logged:
                log_request(codec.parse_query(data), reply, client(where), 0, tcp=False)
            try:
                send(reply, where)
            except OSError:
                continue  # UDP is lossy anyway; the client retries
        if now < self._cold_until:
            self._read_udp()
        if cache_hits and self.measure is not None:
            # Time the whole burst: reading the clock costs as much as one response.
            each = (time.perf_counter() - began) / received
            self.measure(cache_hits, each * 1000, False)

    def _answer_udp(self, data: bytes, where: ReplyAddress) -> None:
        try:
            query = codec.parse_query(data)
        except FormatError as error:
            if error.reply:
                self._send(error.reply, where)
            return
        if PENDING_MAX.is_full(len(self._tasks)):
            return
        task = self._spawn(self._resolve_udp(data, query, where))
        self._unanswered[task] = data, where

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        self._unanswered.pop(task, None)

    async def _resolve_udp(
        self, data: bytes, query: Query, where: ReplyAddress
    ) -> None:
        reply = await self._reply(data, query, client(where), False, self._resolver)
        self._send(reply, where)

    def _send(self, reply: bytes, where: ReplyAddress) -> None:
        if self._socket is None or self._closed:
            return
        try:
            self._send_back(reply, where)
        except OSError as error:
            log.debug("dns: reply not sent: %s", error)

    async def _reply(
        self, data: bytes, query: Query, client: str, tcp: bool, resolver: Resolver
    ) -> bytes:
        began = time.perf_counter()
        reply = await self._reply_unmeasured(data, query, client, tcp, resolver)
        latency_ms = (time.perf_counter() - began) * 1000
        if self.measure is not None:
            self.measure(1, latency_ms, query.name.endswith(".arpa"))
        if log.isEnabledFor(logging.DEBUG):
            log_request(query, reply, client, latency_ms, tcp=tcp)
        return reply

    async def _reply_unmeasured(
        self, data: bytes, query: Query, client: str, tcp: bool, resolver: Resolver
    ) -> bytes:
        recursion = self._packing.recursion_available
        try:
            resolved = await resolver.resolve(query, client)
        except Exception:
            log.exception("dns: cannot answer type %d", query.qtype)
            return codec.error_reply(query, codec.SERVFAIL, recursion=recursion)
        if resolved is None:
            return await self._recurse(data, query, tcp=tcp)
        # The cache holds only responses for the agent's current token.
        if not tcp and resolver is self._resolver:
            self.cache.put(data, query, resolved, time.monotonic())
        return codec.pack(query, resolved.answer, self._packing, self._random, tcp=tcp)

    async def _recurse(self, data: bytes, query: Query, *, tcp: bool) -> bytes:
        if not self._recursor:
            query.edns = None  # observed: REFUSED does not echo EDNS
            return codec.error_reply(query, codec.REFUSED, recursion=False)
        reply = await self._recursor.forward(data, tcp=tcp)
        if reply is None:
            return codec.error_reply(query, codec.SERVFAIL, recursion=True)
        return reply

    async def _serve_tcp(self, reader: TcpInput, writer: asyncio.StreamWriter) -> None:
        if TCP_CONNECTIONS_MAX.is_full(self.tcp_connections):
            writer.close()
            return
        enable_keepalive(writer.get_extra_info("socket"))
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.tcp_connections += 1
        self._sessions[writer] = reader
        try:
            await self._tcp_session(reader, writer)
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            return
        finally:
            self.tcp_connections -= 1
            del self._sessions[writer]
            self._tasks.discard(task)
            writer.close()

    async def _tcp_session(
        self, reader: TcpInput, writer: asyncio.StreamWriter
    ) -> None:
        peer = peer_address(writer.get_extra_info("peername"))
        while True:
            head = await asyncio.wait_for(reader.readexactly(2), TCP_IDLE_S)
            (size,) = struct.unpack("!H", head)
            if size > codec.QUERY_BYTES_MAX:
                return
            data = await asyncio.wait_for(reader.readexactly(size), TCP_IDLE_S)
            try:
                query = codec.parse_query(data)
            except FormatError as error:
                reply = error.reply
                if not reply:
                    return
            else:
                reply = await self._reply(data, query, peer, True, self._resolver)
            writer.write(struct.pack("!H", len(reply)) + reply)
            del reader.unanswered[: 2 + size]
            await asyncio.wait_for(writer.drain(), TCP_IDLE_S)


def _udp_listener(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    udp = socket.socket(family, socket.SOCK_DGRAM)
    try:
        udp.setblocking(False)
        # Linux reduces a size above its maximum, but other systems reject it.
        with contextlib.suppress(OSError):
            udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
        bind_listener(udp, (host, port))
    except BaseException:
        udp.close()
        raise
    return udp
