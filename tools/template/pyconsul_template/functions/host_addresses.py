"""Resolve the host names of service instances, for ``nginx_servers``."""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec

from pyconsul_client.queries import Query
from pyconsul_template.data.polling import PollingProvider
from pyconsul_template.hosts import parse_host

INTERVAL_S = 10.0
FIRST_RESULT_S = 6.0
"""Seconds for which a new name can delay a file. After 5 s, the C library tries its
second name server.
"""
THREADS = 16


class HostProvider(PollingProvider):
    """Polls the system's resolver. A name that does not exist has no addresses."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # In the default executor, slow names would delay connections to the agent.
        self._threads = ThreadPoolExecutor(THREADS)

    def reload(self, settings: object) -> None:
        """Keep the addresses, which depend on no setting."""

    async def aclose(self) -> None:
        """Stop resolving."""
        await super().aclose()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _interval(self, query: Query) -> float:
        return INTERVAL_S

    async def _fetch(self, query: Query) -> bytes:
        last, name = self._results[query], query.path.rpartition(" ")[2]
        try:
            async with asyncio.timeout(None if last.ready else FIRST_RESULT_S):
                found = await asyncio.wrap_future(self._threads.submit(_resolve, name))
        except OSError:
            # A DNS outage removes no server, and one name never blocks the file.
            return msgspec.json.encode(last.data or [])
        return msgspec.json.encode(found)


def _resolve(name: str) -> list[str]:
    try:
        found = socket.getaddrinfo(
            name.encode(), None, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG
        )
    except socket.gaierror as error:
        if error.errno in (socket.EAI_AGAIN, socket.EAI_FAIL):
            raise
        return []
    hosts = (parse_host(str(address[0])) for *_, address in found)
    return sorted({host[0] for host in hosts if host})
