"""The gRPC ports: they listen, and begin their thread when the first Envoy comes.

An agent without one pays nothing for them, neither time at its start nor memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable, Iterable
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from pyconsul.agent.listener_options import listening
from pyconsul.agent.xds.data_sources import DataSources, ProxyAgent
from pyconsul.agent.xds.tls_detection import GrpcTls, TlsDetector, TlsMode
from pyconsul.config.model import AgentConfig
from pyconsul.mesh.envoy.inputs import InputKey, Settings
from pyconsul.types.errors import StartError
from pyconsul.types.messages import Caller

if TYPE_CHECKING:
    from pyconsul.agent.xds.streams import Proxies

_log = logging.getLogger("agent.envoy")
EXTRA = "pyconsul-suite[mesh]"
_PATH = (
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
)
ENVOYS = ("1.40.2", "1.39.3", "1.38.3", "1.37.0", "1.36.4")
"""Tried with the mesh, the best first. Nomad fetches the image of one of them, and
starts no sidecar where an agent names none."""
_BACKLOG = 1024
_END_S = 5.0


def is_installed() -> bool:
    """Tell whether what the port needs is there."""
    try:
        return find_spec("envoy.service.discovery.v3") is not None
    except ModuleNotFoundError:
        return False


def envoys_view(config: AgentConfig) -> dict[str, Any]:
    """Return what ``agent/self`` says for Envoys: nothing if none is served."""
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


_Listening = tuple[socket.socket, TlsMode | None]
"""Without a door there is no TLS."""


class XdsServer:
    """Listens for Envoys until ``stop``."""

    def __init__(
        self, config: AgentConfig, agent: ProxyAgent, caller: Caller, tls: GrpcTls
    ) -> None:
        self._config = config
        self._agent = agent
        self._caller = caller
        self._tls = tls
        self._waiting: list[_Listening] = []
        self._following: DataSources | None = None
        self._thread: _Thread | None = None

    def start(self) -> None:
        """Listen where the configuration says; raises ``StartError``."""
        config, ports = self._config, self._config.ports
        # Who opens a port for TLS alone has the other one for Envoys without it.
        secured = ports.https > 0 and ports.grpc_tls <= 0
        door = TlsMode(self._tls, plain_here=True) if secured else None
        self._start(ports.grpc, config.grpc_addrs, door)
        door = TlsMode(self._tls, plain_here=False)
        self._start(ports.grpc_tls, config.grpc_tls_addrs, door)

    def _start(self, port: int, addresses: Iterable[str], door: TlsMode | None) -> None:
        config = self._config
        if port <= 0:
            return
        # Nobody may have asked for it: `-dev` opens the port by itself.
        log = _log.info if config.dev_mode else _log.warning
        if not is_installed():
            log("Envoys are not served on port %d: that needs %s", port, EXTRA)
            return
        for address in addresses:
            host = address.strip("[]")
            try:
                with listening("tcp", host, port):
                    self._listen(host, port, door)
            except StartError as error:
                if not config.dev_mode:
                    raise
                _log.warning("Envoys are not served: %s", error)
                continue
            _log.info(
                "Started gRPC server: address=%s:%d network=tcp tls=%s",
                *(address, port, str(door is not None).lower()),
            )

    def _listen(self, host: str, port: int, door: TlsMode | None) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        one = socket.create_server((host, port), family=family, backlog=_BACKLOG)
        one.setblocking(False)
        self._waiting.append((one, door))
        asyncio.get_running_loop().add_reader(one, self._begin)

    def _begin(self) -> None:
        """Somebody is there: have the thread serve all who come."""
        loop = asyncio.get_running_loop()
        for one, _ in self._waiting:
            loop.remove_reader(one)
        config = self._config
        settings = Settings(
            datacenter=config.datacenter,
            address=config.advertise_addr,
            default_allows=not config.acl_enabled
            or config.acl_default_policy == "allow",
            dns_domain=config.domain,
        )
        following = self._following = DataSources(
            self._agent,
            self._caller,
            config.datacenter,
            lambda facts: thread.changed(facts),
        )

        def use(added: Iterable[InputKey], dropped: Iterable[InputKey]) -> None:
            with contextlib.suppress(RuntimeError):  # the agent has ended
                loop.call_soon_threadsafe(following.use, added, dropped)

        thread = self._thread = _Thread(type(loop)(), self._waiting)
        make = partial(_make_proxies, following, settings, use)
        thread.start(make)
        self._waiting = []

    async def stop(self) -> None:
        """End all connections and the thread."""
        loop = asyncio.get_running_loop()
        for one, _ in self._waiting:
            loop.remove_reader(one)
            one.close()
        if self._thread is not None:
            await asyncio.to_thread(self._thread.stop)
        if self._following is not None:
            self._following.stop()


def _make_proxies(
    following: DataSources,
    settings: Settings,
    use: Callable[[Iterable[InputKey], Iterable[InputKey]], None],
) -> Proxies:
    from pyconsul.agent.xds.streams import Proxies

    return Proxies(following.known, settings, use)


class _Thread:
    """A loop of its own for connections, gRPC and the making of configurations."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        listening: list[_Listening],
    ) -> None:
        self._loop = loop
        self._listening = listening
        self._end = asyncio.Event()
        self._proxies: Proxies | None = None
        self._thread: threading.Thread | None = None

    def start(self, make: Callable[[], Proxies]) -> None:
        self._thread = threading.Thread(
            target=self._run, args=(make,), name="envoy", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._end.set)
        if self._thread is not None:
            self._thread.join(_END_S)

    def changed(self, facts: list[InputKey]) -> None:
        """Hand on news of the agent's loop."""

        def tell() -> None:
            if self._proxies is not None:
                self._proxies.changed(facts)

        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(tell)

    def _run(self, make: Callable[[], Proxies]) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            try:
                runner.run(self._serve(make))
            except Exception:
                _log.exception("the port for Envoys has ended")

    async def _serve(self, make: Callable[[], Proxies]) -> None:
        from pyconsul.agent.xds.streams import Stream
        from pyconsul.net.rpc.streaming.grpc_server import GrpcConnection

        proxies = self._proxies = make()
        talks = {_PATH: partial(Stream, proxies)}

        async def serve(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            try:
                await GrpcConnection({}, reader, writer, talks).serve()
            except OSError:
                pass
            except asyncio.CancelledError:
                # The agent ends, and the loop with it. asyncio would log the error.
                writer.transport.abort()
                return
            writer.close()

        def connection() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(asyncio.StreamReader(), serve)

        def greeting(door: TlsMode) -> asyncio.Protocol:
            return TlsDetector(door, connection)

        loop = asyncio.get_running_loop()
        servers = [
            await loop.create_server(
                partial(greeting, door) if door else connection,
                sock=one,
                backlog=_BACKLOG,
            )
            for one, door in self._listening
        ]
        await self._end.wait()
        for server in servers:
            server.close()
