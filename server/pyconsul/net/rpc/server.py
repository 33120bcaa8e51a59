"""The listener on the RPC port. A connection's first byte (tag) selects its protocol.

The tags are 0 (calls without multiplexing), 1 (Raft), 3 (TLS), 4 (calls over yamux), 5
(snapshot), 6 (network area gossip), 7 (TLS without a client certificate) and 8 (gRPC).
A connection from a mesh gateway starts with a TLS handshake, whose ALPN protocol
replaces the tag. Connections with any other tag are closed.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

import msgspec

from pyconsul.calls.method_spec import Flag
from pyconsul.calls.methods import method_names
from pyconsul.lib.handshake_pool import Offload, handshake_threads
from pyconsul.lib.request_queue import RequestQueue, request_queue
from pyconsul.lib.tasks import Tasks
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.lib.tls_connection import TlsConnection, start_tls
from pyconsul.lib.tls_errors import describe_handshake_error
from pyconsul.net.rpc.admission import (
    HandshakeQueue,
    Listen,
    Listener,
    PendingHandshake,
)
from pyconsul.net.rpc.connections import (
    READER_LIMIT,
    CountedStreams,
    ServerLink,
    SingleLink,
    SnapshotHook,
    SnapshotStart,
)
from pyconsul.net.rpc.dispatch import Service
from pyconsul.net.rpc.framing import (
    MIB,
    Methods,
    known_methods,
)
from pyconsul.net.rpc.streaming.grpc_server import GrpcConnection, StreamingMethod
from pyconsul.net.tls import (
    TAG_TLS,
    TAG_TLS_INSECURE,
    Alpn,
    IncomingTls,
    certificate_names,
    check_names,
    check_not_mesh_leaf,
)
from pyconsul.types.errors import StartError
from pyconsul.types.messages import Caller
from pyconsul.yamux.events import YamuxSettings
from pyconsul_support.errors import system_reason
from pyconsul_support.limits import Limit
from pyconsul_support.system.listen import peer_address

_log = logging.getLogger(__name__)

TAG_SINGLE = 0
TAG_RAFT = 1
TAG_MULTIPLEX_OLD = 2
TAG_MULTIPLEX = 4
TAG_SNAPSHOT = 5
TAG_GOSSIP = 6
TAG_GRPC = 8
TLS_HANDSHAKE = 0x16
_ALPN_TAGS = {
    Alpn.RPC_MULTI: TAG_MULTIPLEX,
    Alpn.RPC_SINGLE: TAG_SINGLE,
    Alpn.SNAPSHOT: TAG_SNAPSHOT,
    Alpn.GRPC: TAG_GRPC,
}
_LINKS_PER_STEP = 32
_POLL_S = 0.01  # Polling interval during shutdown.
REDIRECT_S = 0.2
"""The minimum seconds in which a stopping server rejects calls with its port open.

A Consul client retries a write after that error, but not after a failed dial.
"""
CONFIRM_S = 0.7
"""The most seconds that a stopping server waits for agents to confirm its GoAway."""
_TLS_TAGS = (TAG_TLS, TAG_TLS_INSECURE, TLS_HANDSHAKE)
INSECURE_METHODS = method_names(flag=Flag.NO_CLIENT_CERT)
"""The RPC methods that an agent can call before it has a certificate."""
_REFUSED = {
    TAG_TLS: "TLS is not configured",
    TAG_MULTIPLEX_OLD: "legacy multiplexing is not supported",
    TAG_TLS_INSECURE: "TLS is not configured",
    TLS_HANDSHAKE: "connect.enable_mesh_gateway_wan_federation is not set",
}


class Acceptor(Protocol):
    """A handler for the Raft or network area gossip connections on the RPC port."""

    def accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> Coroutine[Any, Any, None]:
        """Serve a connection until it closes. The server runs this in a task."""
        ...


class GatewayIngress(NamedTuple):
    """What the RPC port needs for the connections that arrive through mesh gateways."""

    context: Callable[[], ssl.SSLContext]
    domain: str
    gossip: Callable[
        [Alpn, tuple[asyncio.StreamReader, asyncio.StreamWriter]],
        Coroutine[Any, Any, None],
    ]


CLIENT_CONNECTIONS = Limit(100, "rpc_conns_per_client")
"""RPC connections from one IP address, or from one datacenter through mesh gateways
(`limits.rpc_max_conns_per_client`); additional connections are closed.
"""


INSECURE_BYTES_MAX = Limit(256 << 10, "rpc_insecure_bytes")
"""Size of an RPC request from an agent that has no certificate yet, which is enough for
`csr_bytes` and `bearer_token_bytes`; the connection is closed.
"""


class RpcServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts (in seconds) and size limits of the RPC server; 0 means no limit."""

    max_conns_per_client: int = 100
    handshake_timeout_s: float = 5.0
    max_message: int = 64 * MIB
    max_held: int = 256 * 1024
    """Maximum bytes read ahead on a non-multiplexed connection while a call runs."""
    stop_grace_s: float = 0.5
    tick_s: float = 1.0
    yamux: YamuxSettings = YamuxSettings()


class RpcServer:
    """Listens on the RPC port and dispatches requests to ``caller``."""

    def __init__(
        self,
        caller: Caller,
        *,
        raft: Acceptor | None = None,
        gossip: Acceptor | None = None,
        snapshot: SnapshotHook | None = None,
        limits: RpcServerLimits | None = None,
        tls: IncomingTls | None = None,
        raft_names: Sequence[str] = (),
        methods: Methods | None = None,
    ) -> None:
        """Create the RPC server without opening its port.

        A Raft peer that connects over TLS must present a certificate for one of the
        names in ``raft_names``.
        """
        self.limits = limits or RpcServerLimits()
        methods = known_methods() if methods is None else methods
        self.service = Service(caller, methods, self.limits.max_message)
        few = {name: methods[name] for name in INSECURE_METHODS & methods.keys()}
        self.insecure_service = Service(caller, few, max_message=INSECURE_BYTES_MAX)
        self.raft = raft
        self.gossip = gossip
        self.snapshot = snapshot
        self.gateways: GatewayIngress | None = None
        self.grpc_methods: dict[str, StreamingMethod] = {}
        self._tls = tls
        self.raft_names = raft_names
        self._servers: list[Listener] = []
        self._tasks = Tasks()
        self.is_server: Callable[[str], bool] = lambda _: False
        """Returns whether an IP address belongs to another server."""
        self.awaits_roots: Callable[[], bool] = lambda: False
        """Returns whether the CA of the client agents' certificates is unknown."""
        # Servers have their own queue, so that Raft never waits behind client agents.
        self._server_handshakes = HandshakeQueue(self._tasks.start)
        self._client_handshakes = HandshakeQueue(self._tasks.start, handshake_threads())
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reads: RequestQueue | None = None
        self.accepted = 0
        """The number of connections that were accepted since startup."""
        self._by_ip: Counter[str] = Counter()
        self._transports: dict[asyncio.BaseTransport, str] = {}
        self._links: set[ServerLink] = set()
        self._opening: set[asyncio.BaseTransport] = set()
        """The connections whose TLS handshake or protocol byte is still to come."""
        self._drain_left_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._transports)

    @property
    def max_client_connections(self) -> int:
        """The largest number of open connections from a single IP address."""
        return max(self._by_ip.values(), default=0)

    @property
    def address(self) -> tuple[str, int]:
        """The bound (IP, port) of a started server."""
        assert self._servers, "the server is not started"
        return self._servers[0].address

    @property
    def waiting_handshakes(self) -> int:
        """The number of connections that wait to start their TLS handshake."""
        return len(self._server_handshakes) + len(self._client_handshakes)

    async def start(
        self, host: str, port: int, *more_hosts: str, listen: Listen = Listener
    ) -> None:
        """Listen on ``port`` at each host; raise ``StartError`` if binding fails.

        Simulations pass their own ``listen``, because they have no sockets.
        """
        self._loop = asyncio.get_running_loop()
        self._is_stopped = False
        self.service.is_stopping = self.insecure_service.is_stopping = False
        # Thousands of agents can send together, such as after a broadcast.
        self._reads = RequestQueue(self._loop)
        self._reads.limit()
        requests = request_queue(self._loop)
        self.service.requests = self.insecure_service.requests = requests
        for address in (host, *more_hosts):
            try:
                server = listen(
                    address, port, lambda: _FirstByte(self), self._tasks.start
                )
            except OSError as error:
                for server in self._servers:
                    server.close()
                reason = system_reason(error) if error.errno else str(error)
                raise StartError(
                    f"Failed to start RPC layer: listen tcp {address}:{port}: "
                    f"bind: {reason}"
                ) from None
            self._servers.append(server)
        self._timer = self._loop.call_later(self.limits.tick_s, self._tick)

    def reject_calls(self) -> None:
        """Respond to new calls with an error that sends them to another server."""
        self.service.is_stopping = self.insecure_service.is_stopping = True

    async def drain(self, timeout_s: float) -> None:
        """Reject new calls, and wait for the writes that were accepted.

        ``stop`` can use the rest of ``timeout_s`` to wait for calls in transit.
        """
        self.reject_calls()
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_s
        if self._links:
            await asyncio.sleep(min(REDIRECT_S, timeout_s))
        writes = self.service.writes | self.insecure_service.writes
        if writes:
            await asyncio.wait(writes, timeout=deadline - now())
        self._drain_left_s = min(deadline - now(), CONFIRM_S)

    async def stop(self) -> None:
        """Stop listening, wait briefly for running calls, and close all connections."""
        if not self._servers or self._loop is None:
            return
        for server in self._servers:
            server.close()
        began = self._loop.time()
        while True:
            confirmed = [link.go_away() for link in list(self._links)]
            limit_s = self.limits.stop_grace_s if self.service.running else 0.0
            if self._opening or not all(confirmed):
                limit_s = max(limit_s, self._drain_left_s)
            if self._loop.time() - began >= limit_s:
                break
            await asyncio.sleep(_POLL_S)
        if self._links:
            # The reply to the last call is written in a later iteration of the loop.
            await asyncio.sleep(_POLL_S)
        if self._timer is not None:
            self._timer.cancel()
        self._is_stopped = True
        for transport in list(self._transports):
            transport.close()
        self._server_handshakes.close()
        self._client_handshakes.close()
        # uvloop omits connection_lost() if a transport's setup task is cancelled first.
        await asyncio.sleep(0)
        await self._tasks.stop()
        # A peer that stops reading must not delay the shutdown.
        for _ in range(100):
            if not self._transports:
                break
            await asyncio.sleep(_POLL_S)
        for transport in list(self._transports):
            cast(asyncio.Transport, transport).abort()
        await asyncio.sleep(0)

    # For the protocols.

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The loop the server runs on."""
        assert self._loop is not None, "the server is not started"
        return self._loop

    def admit(self, transport: asyncio.BaseTransport, client: str = "") -> bool:
        """Register a new connection and return whether it is allowed.

        It is not allowed if its client has reached ``max_conns_per_client``. By
        default, the IP address identifies the client.
        """
        if self._is_stopped:  # It was accepted just before the listener was closed.
            return False
        ip = client or peer_address(transport.get_extra_info("peername"))
        limit = self.limits.max_conns_per_client
        if limit > 0 and self._by_ip[ip] >= limit:
            CLIENT_CONNECTIONS.reached()
            return False
        self._by_ip[ip] += 1
        self.accepted += 1
        self._transports[transport] = ip
        self._opening.add(transport)
        return True

    def forget(self, transport: asyncio.BaseTransport) -> None:
        """Unregister a closed connection."""
        self._opening.discard(transport)
        ip = self._transports.pop(transport, None)
        if ip is not None:
            self._by_ip[ip] -= 1
            if not self._by_ip[ip]:
                del self._by_ip[ip]

    def serve(self, transport: asyncio.Transport, tag: int, rest: bytes = b"") -> None:
        """Hand a connection to the protocol selected by its first byte, ``tag``.

        ``rest`` holds any bytes that were already received after ``tag``.
        """
        if reason := self._rejection_reason(transport, tag):
            peer = transport.get_extra_info("peername")
            _log.warning("%s: conn=from=%s:%d", reason, *peer[:2])
            transport.close()
            return
        if tag not in _TLS_TAGS or _is_tls(transport):
            self._opening.discard(transport)
        if tag in (TAG_MULTIPLEX, TAG_GRPC) and isinstance(transport, TlsConnection):
            transport.read_queue = self._reads
        if tag == TAG_MULTIPLEX:
            link = ServerLink(self, transport)
            self._links.add(link)
            if self._is_trusted(transport):
                link.account.authenticate()
            _switch(transport, link, rest)
        elif tag == TAG_SINGLE:
            single = SingleLink(self, transport, self.service)
            if self._is_trusted(transport):
                single.account.authenticate()
            _switch(transport, single, rest)
        elif tag == TAG_TLS_INSECURE and _is_tls(transport):
            _switch(transport, SingleLink(self, transport, self.insecure_service), rest)
        elif tag == TAG_RAFT and self.raft is not None:
            reader, writer = self.open_streams(transport, rest)
            self.run("raft", writer, self.raft.accept(reader, writer))
        elif tag == TAG_GOSSIP and self.gossip is not None:
            reader, writer = self.open_streams(transport, rest)
            self.run("gossip", writer, self.gossip.accept(reader, writer))
        elif tag == TAG_SNAPSHOT and self.snapshot is not None:
            _switch(transport, SnapshotStart(self, transport, self.snapshot), rest)
        elif (
            tag in (TAG_TLS, TAG_TLS_INSECURE)
            and self._tls is not None
            and self._tls.accepts_tls
            and not _is_tls(transport)
        ):
            is_new = tag == TAG_TLS_INSECURE
            self._queue_handshake(
                transport,
                _TlsWithoutCertificate(self) if is_new else _TlsTag(self),
                partial(self._tls.server_context, newcomers=is_new),
            )
        elif tag == TLS_HANDSHAKE and self.gateways and not _is_tls(transport):
            inside = _FromGateway(self, self.gateways)
            self._queue_handshake(
                transport, inside, self.gateways.context, bytes((tag,))
            )
        elif tag == TAG_GRPC:
            grpc = GrpcConnection(
                streaming_methods=self.grpc_methods,
                on_close=partial(self.forget, transport),
            )
            grpc.connection_made(transport)
            if self._is_trusted(transport):
                grpc.account.authenticate()
            _switch(transport, grpc, rest)
        else:
            reason = _REFUSED.get(tag, "unrecognized RPC byte")
            peer = transport.get_extra_info("peername")
            _log.warning("rpc: %s: byte=%d from=%s", reason, tag, peer)
            transport.close()

    def _is_trusted(self, transport: asyncio.Transport) -> bool:
        """Return whether the input budget treats a new connection as authenticated.

        Without TLS, only its address identifies another server, whose first requests
        can be a burst of large forwarded writes. Their tokens come last.
        """
        if self._tls is not None and self._tls.verify_incoming:
            return False  # The account has checked the certificate.
        if self.service.is_authenticated(""):
            return True
        ip = self._transports.get(transport, "")
        own_ip = peer_address(transport.get_extra_info("sockname") or ("",))
        return ip != own_ip and self.is_server(ip)

    def _rejection_reason(self, transport: asyncio.Transport, tag: int) -> str:
        """Return why a connection violates the TLS requirements, or else ``""``."""
        if not _is_tls(transport):
            wanted = self._tls is not None and self._tls.verify_incoming
            if wanted and tag not in _TLS_TAGS:
                return "Non-TLS connection attempted with VerifyIncoming set"
        elif tag == TAG_RAFT:
            ssl_object = transport.get_extra_info("ssl_object")
            if self.raft_names:
                return check_names(ssl_object, self.raft_names)
            return check_not_mesh_leaf(ssl_object)
        return ""

    def _queue_handshake(
        self,
        plain: asyncio.Transport,
        inside: asyncio.Protocol,
        context: Callable[[], ssl.SSLContext],
        received: bytes = b"",
    ) -> None:
        """Upgrade a connection to TLS in its turn, and pass it to ``inside``."""
        is_server = self.is_server(self._transports[plain])
        pending = PendingHandshake(
            plain,
            self._server_handshakes if is_server else self._client_handshakes,
            self.limits.handshake_timeout_s,
            partial(self._start_tls, plain, inside, context, received),
            self.forget,
        )
        plain.set_protocol(pending)

    async def _start_tls(
        self,
        plain: asyncio.Transport,
        inside: asyncio.Protocol,
        context: Callable[[], ssl.SSLContext],
        received: bytes,
        hello: bytes,
        offload: Offload,
    ) -> None:
        """Run the handshake, whose first bytes are ``received`` and then ``hello``."""
        timeout_s = self.limits.handshake_timeout_s
        try:
            secured = await start_tls(
                plain,
                inside,
                context(),
                server_side=True,
                timeout_s=timeout_s,
                received=received + hello,
                offload=offload,
            )
        except OSError as error:
            peer = plain.get_extra_info("peername")
            reason = describe_handshake_error(error, awaits_roots=self.awaits_roots())
            _log.warning('rpc: TLS handshake failed: from=%s error="%s"', peer, reason)
            plain.abort()
            secured = None
        finally:
            self.forget(plain)
        if secured is not None:
            inside.connection_made(secured)

    def open_streams(
        self, transport: asyncio.Transport, rest: bytes
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Wrap a connection in an asyncio reader and writer.

        ``rest`` holds bytes that were already received; the reader returns them first.
        """
        self._opening.discard(transport)
        reader = asyncio.StreamReader(limit=READER_LIMIT, loop=self.loop)
        protocol = CountedStreams(self, transport, reader)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if rest:
            reader.feed_data(rest)
        return reader, asyncio.StreamWriter(transport, protocol, reader, self.loop)

    def run(
        self,
        what: str,
        writer: asyncio.StreamWriter,
        serving: Coroutine[Any, Any, None],
    ) -> None:
        """Run the coroutine ``serving``, which handles a connection, in a new task.

        The connection's ``writer`` is closed afterwards. ``what`` names the type of
        connection in log messages.
        """

        async def whole() -> None:
            try:
                await serving
            except (OSError, EOFError) as error:
                _log.debug("rpc: %s connection ended: %s", what, error)
            except Exception:
                _log.exception("rpc: %s connection failed", what)
            finally:
                writer.close()

        task = self._tasks.start(whole())
        # The coroutine never starts if the task is cancelled immediately.
        task.add_done_callback(lambda _: serving.close())

    def forget_link(self, link: ServerLink) -> None:
        """Unregister a closed yamux connection from the periodic timeout checks."""
        self._links.discard(link)

    def _tick(self) -> None:
        self._timer = self.loop.call_later(self.limits.tick_s, self._tick)
        run_sliced(self._tick_links())

    def _tick_links(self) -> SlicedWork[None]:
        links = list(self._links)
        for at in range(0, len(links), _LINKS_PER_STEP):
            now = self.loop.time()
            for link in links[at : at + _LINKS_PER_STEP]:
                link.tick(now)
            yield


def _switch(
    transport: asyncio.Transport, protocol: asyncio.Protocol, rest: bytes
) -> None:
    """Switch a connection to ``protocol``.

    ``rest`` holds the bytes that were already read, which are passed to the new
    protocol.
    """
    transport.set_protocol(protocol)
    if rest:
        protocol.data_received(rest)


class _AwaitingTag(asyncio.BaseProtocol):
    """The base protocol for a new connection that has not sent its protocol byte yet.

    The connection is closed if that byte does not arrive within the handshake timeout.
    """

    def __init__(self, server: RpcServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not self._server.admit(transport):
            # Consul closes the excess connection without a response.
            self._transport.abort()
            return
        self._timer = self._server.loop.call_later(
            self._server.limits.handshake_timeout_s, self._transport.abort
        )

    def tagged(self, tag: int, rest: bytes = b"") -> None:
        """Start serving the protocol that the byte ``tag`` selects.

        This does nothing if the connection limit has already rejected the connection.
        """
        if self._timer is None or self._transport is None:
            return
        self._timer.cancel()
        self._timer = None
        self._server.serve(self._transport, tag, rest)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            self._server.forget(self._transport)


class _FirstByte(_AwaitingTag, asyncio.BufferedProtocol):
    """Reads only a connection's first byte, because a TLS handshake may follow it."""

    def __init__(self, server: RpcServer) -> None:
        super().__init__(server)
        self._tag = bytearray(1)

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._tag

    def buffer_updated(self, nbytes: int) -> None:
        self.tagged(self._tag[0])


class _TlsTag(_AwaitingTag, asyncio.Protocol):
    """Reads the protocol byte that a client sends after the TLS handshake."""

    def data_received(self, data: bytes) -> None:
        self.tagged(data[0], data[1:])


class _TlsWithoutCertificate(_TlsTag):
    """A TLS connection without a client certificate.

    RPC requests follow the handshake directly, with no second protocol byte. Only the
    methods in ``INSECURE_METHODS`` can be called.
    """

    def data_received(self, data: bytes) -> None:
        self.tagged(TAG_TLS_INSECURE, data)


class _FromGateway(asyncio.Protocol):
    """Starts the ALPN protocol of a connection that arrived through mesh gateways."""

    def __init__(self, server: RpcServer, ingress: GatewayIngress) -> None:
        self._server = server
        self._ingress = ingress

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server, secured = self._server, cast(asyncio.Transport, transport)
        connection: ssl.SSLObject = secured.get_extra_info("ssl_object")
        selected = connection.selected_alpn_protocol()
        client = self._datacenter_name(connection)
        if not (selected and client):
            reason = "the certificate is not a server's" if selected else "unknown ALPN"
            peer = secured.get_extra_info("peername")
            _log.warning("rpc: connection from a gateway: %s: from=%s", reason, peer)
            secured.abort()
        elif not server.admit(secured, client):  # All come from the gateway's address.
            secured.abort()
        elif (alpn := Alpn(selected)) in _ALPN_TAGS:
            server.serve(secured, _ALPN_TAGS[alpn])
        else:
            streams = server.open_streams(secured, b"")
            server.run("gossip", streams[1], self._ingress.gossip(alpn, streams))

    def _datacenter_name(self, connection: ssl.SSLObject) -> str:
        """Return the certificate's name ``server.DATACENTER.DOMAIN``, or ``""``."""
        for name in certificate_names(connection):
            role, _, rest = name.partition(".")
            if role == "server" and rest.partition(".")[2] == self._ingress.domain:
                return name
        return ""


def _is_tls(transport: asyncio.Transport) -> bool:
    return transport.get_extra_info("ssl_object") is not None
