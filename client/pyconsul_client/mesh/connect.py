"""``client.connect``: service mesh connections for applications without a proxy."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import TYPE_CHECKING

from pyconsul_support.keepalive import enable_keepalive

from ..errors import OptionsError, TransportError
from .authorizer import IntentionAuthorizer
from .identity import Identity, PeerError, check_peer, peer_uri
from .names import ServiceName, parse_spiffe_uri
from .shared_queries import SharedQueries
from .stream import Stream
from .upstream import Upstream

if TYPE_CHECKING:
    from ..client import Client
    from .httpx_transport import MeshTransport


class Connect:
    """Makes and accepts service mesh connections for an application without a proxy.

    The application's mesh identity is the ``service`` argument given to ``Client``. The
    service's leaf certificate is fetched on first use and renewed automatically. This
    class requires asyncio.
    """

    def __init__(self, client: Client, service: str) -> None:
        self.service = service
        self._client = client
        self._queries = SharedQueries(client)
        self._identity: Identity | None = None
        self._authorizer: IntentionAuthorizer | None = None
        self._upstreams: dict[tuple[str, str], Upstream] = {}
        self._starting = asyncio.Lock()

    async def aclose(self) -> None:
        """Stop all background watches. Open connections are not closed."""
        self._identity = self._authorizer = None
        self._upstreams.clear()
        await self._queries.stop()

    @contextlib.asynccontextmanager
    async def dial(self, service: str, datacenter: str = "") -> AsyncGenerator[Stream]:
        """Connect to a healthy instance of a service; use it with ``async with``.

        Raises ``ClientError`` if no instance is reachable, or if the peer's certificate
        belongs to a different service.
        """
        stream, release = await self.open(service, datacenter)
        try:
            yield stream
        finally:
            release()
            stream.writer.close()
            with contextlib.suppress(OSError, ssl.SSLError):
                await stream.writer.wait_closed()

    async def open(
        self, service: str, datacenter: str = ""
    ) -> tuple[Stream, Callable[[], None]]:
        """Connect like ``dial``, but return the stream and a release function.

        When you are done, close the stream and call the function, so that load
        balancing stops counting the connection.
        """
        identity = await self.identity()
        upstream = await self._upstream(identity, service, datacenter)
        problem: Exception | None = None
        for place in upstream.candidates():
            try:
                async with asyncio.timeout(place.target.connect_s):
                    reader, writer = await asyncio.open_connection(
                        place.host,
                        place.port,
                        ssl=identity.client,
                        server_hostname=place.target.sni,
                    )
            except (OSError, TimeoutError) as error:
                problem = error
                continue
            enable_keepalive(writer.get_extra_info("socket"))
            uri = peer_uri(writer.get_extra_info("ssl_object"))
            try:
                check_peer(uri, place.target.service, place.target.datacenter)
            except PeerError as error:
                writer.transport.abort()
                problem = error
                continue
            where = (place.host, place.port)
            upstream.open[where] += 1
            return Stream(reader, writer, place), partial(
                upstream.connection_closed, where
            )
        if isinstance(problem, PeerError):
            raise problem
        reason = problem or "no healthy instances found"
        raise TransportError(f"failed to dial {service}: {reason}") from problem

    def transport(self) -> MeshTransport:
        """Return an httpx transport that treats URL hosts as mesh service names.

        Use it as ``httpx.AsyncClient(transport=client.connect.transport())``.
        """
        from .httpx_transport import MeshTransport

        return MeshTransport(self.open)

    async def identity(self) -> Identity:
        """Return the service's mesh certificates, fetching them on first use.

        Raises ``ClientError`` if they cannot be fetched.
        """
        async with self._starting:
            if self._identity is None:
                if not self.service:
                    raise OptionsError(
                        "the client has no mesh identity: create it with "
                        'Client(service="web")'
                    )
                await self._queries.start()
                identity = Identity(self._queries, self.service)
                await identity.start()
                self._identity = identity
            return self._identity

    async def server_context(self) -> ssl.SSLContext:
        """Return a TLS context for a server, which follows certificate rotation.

        The handshake succeeds only for clients that present a mesh certificate and that
        the intentions allow. Raises ``ClientError`` if the certificate or the
        intentions cannot be fetched.
        """
        from .server_context import RotatingContext

        identity = await self.identity()
        async with self._starting:
            if self._authorizer is None:
                guard = IntentionAuthorizer(
                    self._client, self._queries, self.service, identity
                )
                await guard.start()
                self._authorizer = guard
        return RotatingContext.of(identity, self._authorizer)

    async def _upstream(
        self, identity: Identity, service: str, datacenter: str
    ) -> Upstream:
        key = (service, datacenter)
        upstream = self._upstreams.get(key)
        if upstream is None:
            name = parse_spiffe_uri(identity.uri)
            assert isinstance(name, ServiceName)
            upstream = Upstream(self._queries, service, name.datacenter, datacenter)
            await upstream.start()
            upstream = self._upstreams.setdefault(key, upstream)
        return upstream
