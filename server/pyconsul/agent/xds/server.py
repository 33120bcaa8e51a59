"""The gRPC listeners, which serve xDS and, on servers, the public gRPC services.

The serving thread starts when the first client connects, so agents without Envoys spend
no startup time or memory on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine, Iterable
from contextvars import copy_context
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from pyconsul.agent.listener_options import explain_bind_errors
from pyconsul.agent.xds.tls_detection import GrpcTls, TlsDetector, TlsMode
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import grpc_accepts_tls, grpc_requires_tls
from pyconsul.lib.extras import install_advice
from pyconsul.lib.gil import GilSharer
from pyconsul.lib.input_accounts import input_budget
from pyconsul.lib.tasks import Tasks
from pyconsul.mesh.envoy.inputs import InputKey, Settings
from pyconsul.net.rpc.streaming.grpc_listener import GrpcListener
from pyconsul.types.errors import StartError
from pyconsul.types.messages import Caller
from pyconsul_support.system.listen import Listener, ListeningSockets

if TYPE_CHECKING:
    from pyconsul.agent.dataplane.backend import Backend
    from pyconsul.agent.xds.data_sources import DataSources, ProxyAgent
    from pyconsul.agent.xds.streams import Proxies
    from pyconsul.net.peering.acceptor import PeerAcceptor
    from pyconsul.net.rpc.streaming.grpc_server import BidiMethod

_log = logging.getLogger("agent.envoy")
_PATH = (
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
)
ENVOYS = ("1.40.2", "1.39.3", "1.38.3", "1.37.0", "1.36.4")
"""The tested Envoy versions, with the preferred version first.

Nomad pulls the Docker image for one of these versions. It starts no sidecar if the
agent lists no version.
"""
_BACKLOG = 1024
_END_S = 5.0


def is_installed() -> bool:
    """Return whether the optional packages for the xDS server are installed."""
    try:
        return find_spec("envoy.service.discovery.v3") is not None
    except ModuleNotFoundError:
        return False


def xds_info(config: AgentConfig) -> dict[str, Any]:
    """Return the ``xDS`` section of ``/v1/agent/self``, or ``{}`` if xDS is off."""
    ports = config.ports
    if max(ports.grpc, ports.grpc_tls) <= 0 or not is_installed():
        return {}
    return {
        "xDS": {
            "SupportedProxies": {"envoy": ENVOYS},
            "Port": ports.grpc,
            "Ports": {"Plaintext": ports.grpc, "TLS": ports.grpc_tls},
        }
    }


class XdsServer:
    """The gRPC server that delivers configuration to Envoy proxies.

    On a server, ``peers`` gets the connections of the TLS port, and passes on those
    that are not from cluster peers. ``make_backend`` creates what a server needs for
    agentless clients.
    """

    def __init__(
        self,
        config: AgentConfig,
        agent: ProxyAgent,
        caller: Caller,
        tls: GrpcTls,
        peers: PeerAcceptor | None = None,
        make_backend: Callable[[], Backend] | None = None,
    ) -> None:
        self._peers = peers
        self._make_backend = make_backend
        self._config = config
        self._agent = agent
        self._caller = caller
        self._tls = tls
        self._listener = GrpcListener(config.limits.grpc_max_conns_per_client)
        self._sources: DataSources | None = None
        self._thread: _Thread | None = None
        self.sockets = ListeningSockets()
        """The source of the listening sockets."""

    def reserve(self) -> None:
        """Bind a client agent's ports without serving them; raises ``StartError``."""
        config = self._config
        for role, port, addresses in (
            ("grpc", config.ports.grpc, config.grpc_addrs),
            ("grpc-tls", config.ports.grpc_tls, config.grpc_tls_addrs),
        ):
            for address in addresses if port > 0 and is_installed() else ():
                host = address.strip("[]")
                with explain_bind_errors("tcp", host, port):
                    self._bind(Listener(role, host, port)).close()

    def _bind(self, key: Listener) -> socket.socket:
        family = socket.AF_INET6 if ":" in key.host else socket.AF_INET
        address = key.host, key.port
        return self.sockets.open(
            key, lambda: socket.create_server(address, family=family, backlog=_BACKLOG)
        )

    def start(self) -> None:
        """Open the configured gRPC ports; raises ``StartError``."""
        config, ports = self._config, self._config.ports
        tls_mode = None
        if grpc_accepts_tls(config.raw):
            tls_mode = TlsMode(
                self._tls,
                allow_local_plaintext=True,
                allow_remote_plaintext=not grpc_requires_tls(config.raw),
            )
        self._start("grpc", ports.grpc, config.grpc_addrs, tls_mode)
        tls_mode = TlsMode(self._tls, allow_local_plaintext=False)
        self._start(
            "grpc-tls", ports.grpc_tls, config.grpc_tls_addrs, tls_mode, self._peers
        )

    def _start(
        self,
        role: str,
        port: int,
        addresses: Iterable[str],
        tls_mode: TlsMode | None,
        peers: PeerAcceptor | None = None,
    ) -> None:
        config = self._config
        if port <= 0:
            return
        # `-dev` enables the port by default, so the user might not need it.
        log = _log.info if config.dev_mode else _log.warning
        if not is_installed():
            text = "Envoys are not served on port %d: that needs the mesh extra; %s"
            log(text, port, install_advice("mesh"))
            if self._make_backend is None:
                return
        for address in addresses:
            host = address.strip("[]")
            try:
                with explain_bind_errors("tcp", host, port):
                    self._listen(Listener(role, host, port), tls_mode, peers)
            except StartError as error:
                if not config.dev_mode:
                    raise
                _log.warning("Envoys are not served: %s", error)
                continue
            _log.info(
                "Started gRPC server: address=%s:%d network=tcp tls=%s",
                *(address, port, str(tls_mode is not None).lower()),
            )

    def _listen(
        self, key: Listener, tls_mode: TlsMode | None, peers: PeerAcceptor | None
    ) -> None:
        sock = self._bind(key)
        sock.setblocking(False)
        serve = partial(self._adopt, tls_mode)
        if peers is not None:
            serve = partial(peers.accept, serve, self._listener.release)
        self._listener.listen(sock, serve)

    def _adopt(self, tls_mode: TlsMode | None, sock: socket.socket) -> None:
        """Serve a connection that was accepted on the agent's event loop."""
        (self._thread or self._begin()).adopt(sock, tls_mode)

    def _begin(self) -> _Thread:
        """Start the thread that serves xDS, when the first client connects."""
        from pyconsul.agent.xds.data_sources import DataSources

        loop = asyncio.get_running_loop()
        config = self._config
        settings = Settings(
            datacenter=config.datacenter,
            address=config.advertise_addr,
            default_allows=config.default_intention.allows,
            dns_domain=config.domain,
        )
        backend = self._make_backend and self._make_backend()
        sources = self._sources = DataSources(
            self._agent,
            self._caller,
            config.datacenter,
            lambda keys: thread.changed(keys),
            backend and backend.proxies,
            config.locality,
        )

        def use(added: Iterable[InputKey], dropped: Iterable[InputKey]) -> None:
            with contextlib.suppress(RuntimeError):  # the agent's loop is closed
                loop.call_soon_threadsafe(sources.use, added, dropped)

        thread = self._thread = _Thread(
            type(loop)(), self._listener, self._agent, backend
        )
        server_node = config.node_name if backend else ""
        thread.start(
            partial(_make_proxies, sources, settings, use, server_node, loop),
            config.performance.enable_xds_load_balancing,
        )
        return thread

    @property
    def has_inputs(self) -> bool:
        """Whether the server caches data from the servers for a connected proxy."""
        return self._sources is not None and self._sources.has_roots

    def stale_inputs(self, service_id: str) -> dict[str, str]:
        """Return the error of each type of a local proxy's data that is not updated."""
        if self._sources is None or self._thread is None:
            return {}
        return self._sources.stale_inputs(self._thread.inputs_of(service_id))

    async def stop(self) -> None:
        """Close all connections and stop the xDS thread."""
        await self._listener.stop()
        if self._peers is not None:
            await self._peers.stop()
        if self._thread is not None:
            await asyncio.to_thread(self._thread.stop)
        self._listener.close_unauthorized()
        if self._sources is not None:
            self._sources.stop()


def _make_proxies(
    sources: DataSources,
    settings: Settings,
    use: Callable[[Iterable[InputKey], Iterable[InputKey]], None],
    server_node: str,
    agent_loop: AbstractEventLoop,
) -> Proxies:
    from pyconsul.agent.xds.streams import Proxies

    checkpoint = GilSharer(agent_loop).checkpoint
    return Proxies(sources.known, settings, use, server_node, checkpoint)


class _Thread:
    """A thread with its own event loop that serves gRPC and builds configurations."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        listener: GrpcListener,
        agent: ProxyAgent,
        backend: Backend | None,
    ) -> None:
        self._backend = backend
        self._agent = agent
        self._agent_loop = asyncio.get_running_loop()
        self._budget = input_budget(self._agent_loop)
        self._loop = loop
        self._listener = listener
        self._end = asyncio.Event()
        self._tasks = Tasks()
        self._proxies: Proxies | None = None
        self._thread: threading.Thread | None = None
        self._adopted = asyncio.Queue[tuple[socket.socket, TlsMode | None]]()

    def adopt(self, sock: socket.socket, tls_mode: TlsMode | None) -> None:
        try:
            self._loop.call_soon_threadsafe(self._adopted.put_nowait, (sock, tls_mode))
        except RuntimeError:  # The thread has stopped.
            sock.close()

    def start(self, make: Callable[[], Proxies], balances: bool) -> None:
        self._thread = threading.Thread(
            target=copy_context().run,  # for the agent's registry of operations
            args=(self._run, make, balances),
            name="envoy",
            daemon=True,
        )
        self._thread.start()

    def stop(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._end.set)
        if self._thread is not None:
            self._thread.join(_END_S)

    def inputs_of(self, service_id: str) -> set[InputKey]:
        return self._proxies.inputs_of(service_id) if self._proxies else set()

    def changed(self, keys: list[InputKey]) -> None:
        """Tell the xDS thread that the data identified by ``keys`` has changed.

        The thread then updates the Envoy configurations that use the data. This method
        is called from the agent's event loop.
        """

        def notify() -> None:
            if self._proxies is not None:
                self._proxies.changed(keys)

        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(notify)

    def _run(self, make: Callable[[], Proxies], balances: bool) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            try:
                runner.run(self._serve(make, balances))
            except Exception:
                _log.exception("the xDS server has stopped")

    def _on_agent_loop[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        result = asyncio.run_coroutine_threadsafe(work, self._agent_loop)
        return asyncio.wrap_future(result)

    def _xds_methods(
        self, make: Callable[[], Proxies], balances: bool
    ) -> dict[str, BidiMethod]:
        """Return the xDS method by its path, and start to balance its streams."""
        if not is_installed():
            return {}
        from pyconsul.agent.xds.balancing import balance
        from pyconsul.agent.xds.streams import Stream

        proxies = self._proxies = make()
        if balances and (backend := self._backend) is not None:

            async def share() -> float:
                return backend.servers.share()

            self._tasks.start(
                balance(proxies.movable, lambda: self._on_agent_loop(share()))
            )
        return {_PATH: partial(Stream, proxies)}

    async def _serve(self, make: Callable[[], Proxies], balances: bool) -> None:
        from pyconsul.agent.xds.authentication import check_token, is_valid_token
        from pyconsul.net.rpc.streaming.grpc_server import IDLE_S, Call, GrpcConnection

        handlers, public = self._xds_methods(make, balances), None
        if self._backend is not None:
            from pyconsul.agent.xds.public_calls import public_methods

            public = public_methods(self._backend, self._agent_loop)
        connections: set[GrpcConnection] = set()

        def authenticate(call: Call) -> asyncio.Future[bool]:
            check = check_token if call.path == _PATH else is_valid_token
            return self._on_agent_loop(check(self._agent.get_authorizer, call.token))

        def connection(sock: socket.socket) -> asyncio.Protocol:
            made = GrpcConnection(
                streaming_methods=public,
                bidi_methods=handlers,
                idle_s=IDLE_S,
                on_admit=partial(self._listener.release, sock),
                authenticate=authenticate,
                budget=self._budget,
                on_close=lambda: connections.discard(made),
            )
            connections.add(made)
            return made

        async def connect(sock: socket.socket, tls_mode: TlsMode | None) -> None:
            make = partial(connection, sock)
            try:
                await self._loop.connect_accepted_socket(
                    partial(TlsDetector, tls_mode, make) if tls_mode else make, sock
                )
            except OSError:
                sock.close()

        async def serve_adopted() -> None:
            while True:
                self._tasks.start(connect(*await self._adopted.get()))

        self._tasks.start(serve_adopted())
        await self._end.wait()
        await self._tasks.stop()
        while not self._adopted.empty():
            self._adopted.get_nowait()[0].close()
        await asyncio.sleep(0)  # Connections that were just accepted get a transport.
        for remaining in list(connections):
            remaining.abort()
        await asyncio.sleep(0)
