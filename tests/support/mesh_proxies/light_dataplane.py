"""A simulated consul-dataplane with its Envoy, which moves between servers."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from functools import partial

from mesh_proxies.light_envoy import PATH, LightEnvoy, discovery
from pyconsul.lib.grpc import messages, request_headers, status_of
from pyconsul_support.http2 import hpack
from pyconsul_support.http2.core import Connection

_UNLIMITED = contextlib.nullcontext()


class _Connection(LightEnvoy):
    """Uses pyconsul's HTTP/2, because ``h2`` would need more CPU than the servers."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.ended = asyncio.Event()
        self._http = Connection(self, is_client=True)

    def connection_made(self, transport):
        self.transport = transport
        headers = request_headers(PATH, "server", "https")
        headers.append((b"x-consul-token", self._token.encode()))
        self._http.open_stream(hpack.encode(headers), is_last=False)
        self._start()

    def data_received(self, data):
        self._http.feed(data)
        self._http.process(time.monotonic())
        for message in messages(self._data):
            self._take(discovery.DeltaDiscoveryResponse.FromString(message))
        self._flush()

    def connection_lost(self, exc):
        self.ended.set()

    def on_headers(self, stream_id, headers, is_last):
        pass

    def on_data(self, stream_id, data, is_last):
        self._data += data

    def on_trailers(self, stream_id, headers):
        self.outcome = status_of(headers)
        self.ended.set()

    def on_reset(self, stream_id, code):
        self.ended.set()

    def on_drained(self, stream_id):
        pass

    def _send(self, data):
        self._http.send_data(1, data, is_last=False)


class LightDataplane:
    """Connects to ``address``, and to another server whenever its stream ends."""

    def __init__(self, proxy, token, address, node="pods", **options):
        self.address = address
        self.envoy = None
        self.outcomes = []
        """The gRPC status of each stream that a server has ended."""
        self.removals = 0
        self._make = partial(_Connection, proxy, token, node=node, **options)

    async def run(self, addresses, port, tls, handshakes=_UNLIMITED):
        """Keep a stream open until cancelled.

        The semaphore ``handshakes`` keeps many clients from stalling their shared loop.
        """
        loop = asyncio.get_running_loop()
        while True:
            try:
                async with handshakes:
                    _, envoy = await loop.create_connection(
                        partial(self._make, previous=self.envoy),
                        *(self.address, port),
                        ssl=tls,
                        server_hostname=tls and "server.dc1.consul",
                    )
            except OSError:
                pass
            else:
                self.envoy = envoy
                try:
                    await envoy.ended.wait()
                finally:
                    envoy.close()
                self.removals += sum(len(gone) for _, _, gone in envoy.responses)
                self.outcomes += envoy.outcome[:1] if envoy.outcome else ()
            self.address = random.choice(
                [*set(addresses) - {self.address}] or addresses
            )
            await asyncio.sleep(random.uniform(0.25, 0.75))  # The real one's backoff.

    @property
    def is_connected(self):
        return self.envoy is not None and not self.envoy.ended.is_set()
