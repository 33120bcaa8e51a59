"""``client.connect``: connections of the mesh for programs without a proxy."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import TYPE_CHECKING

from ..errors import OptionsError, TransportError
from .authorizer import IntentionAuthorizer
from .identity import Identity, PeerError, check_peer, peer_uri
from .names import ServiceName, read_name
from .shared_queries import SharedQueries
from .stream import Stream
from .upstream import Upstream

if TYPE_CHECKING:
    from ..client import Client
    from .httpx_transport import MeshTransport


class Connect:
    """Connections of the service that the ``Client`` was told to be; on asyncio.

    The certificate is fetched when it is first needed, and then kept fresh.
    """

    def __init__(self, client: Client, service: str) -> None:
        self.service = service
        self._client = client
        self._followed = SharedQueries(client)
        self._identity: Identity | None = None
        self._guard: IntentionAuthorizer | None = None
        self._upstreams: dict[tuple[str, str], Upstream] = {}
        self._starting = asyncio.Lock()

    async def aclose(self) -> None:
        """Follow nothing any more; connections stay open."""
        self._identity = self._guard = None
        self._upstreams.clear()
        await self._followed.stop()

    @contextlib.asynccontextmanager
    async def dial(self, service: str, datacenter: str = "") -> AsyncGenerator[Stream]:
        """Connect to a healthy instance of a service, for ``async with``.

        Raises ``ClientError``: nobody is there, or somebody else.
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
        """Connect as ``dial`` does; call what stands beside the stream at its end."""
        identity = await self.identity()
        upstream = await self._upstream(identity, service, datacenter)
        problem: Exception | None = None
        for place in upstream.places():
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
            uri = peer_uri(writer.get_extra_info("ssl_object"))
            try:
                check_peer(uri, place.target.service, place.target.datacenter)
            except PeerError as error:
                writer.transport.abort()
                problem = error
                continue
            where = (place.host, place.port)
            upstream.open[where] += 1
            return Stream(reader, writer, place), partial(upstream.left, where)
        if isinstance(problem, PeerError):
            raise problem
        reason = problem or "no healthy instances found"
        raise TransportError(f"failed to dial {service}: {reason}") from problem

    def transport(self) -> MeshTransport:
        """Return what httpx needs to speak to services by their names.

        ``httpx.AsyncClient(transport=client.connect.transport())``
        """
        from .httpx_transport import MeshTransport

        return MeshTransport(self.open)

    async def identity(self) -> Identity:
        """Return the certificates of the service; raises ``ClientError``."""
        async with self._starting:
            if self._identity is None:
                if not self.service:
                    raise OptionsError(
                        'say who connects: Client(service="web") is that service'
                    )
                await self._followed.start()
                identity = Identity(self._followed, self.service)
                await identity.start()
                self._identity = identity
            return self._identity

    async def server_context(self) -> ssl.SSLContext:
        """Return what a server takes connections with, for ever: it stays fresh.

        Only who has a certificate of the mesh, and is allowed by the intentions,
        gets through the handshake. Raises ``ClientError``.
        """
        from .server_context import FreshContext

        identity = await self.identity()
        async with self._starting:
            if self._guard is None:
                guard = IntentionAuthorizer(self._client, self._followed, self.service)
                await guard.start()
                self._guard = guard
        return FreshContext.of(identity, self._guard)

    async def _upstream(
        self, identity: Identity, service: str, datacenter: str
    ) -> Upstream:
        key = (service, datacenter)
        found = self._upstreams.get(key)
        if found is None:
            name = read_name(identity.uri)
            assert isinstance(name, ServiceName)
            found = Upstream(self._followed, service, name.datacenter, datacenter)
            await found.start()
            found = self._upstreams.setdefault(key, found)
        return found
