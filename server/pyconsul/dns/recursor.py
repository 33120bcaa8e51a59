"""Forwarding of queries outside the Consul domain to the configured recursors."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from random import Random

from pyconsul.dns.codec import NOERROR, NXDOMAIN, QR, TC
from pyconsul.dns.exchange import exchange
from pyconsul.lib.operations import Operation
from pyconsul_support.limits import Limit

IN_FLIGHT_MAX = Limit(512, "dns_forwarded")
"""Concurrent queries to `recursors`. Additional queries get SERVFAIL."""


class Recursor:
    """Forwards DNS queries to the configured upstream servers, trying them one by one.

    The order is shuffled for each query if ``random`` is given.
    """

    def __init__(
        self,
        servers: Sequence[tuple[str, int]],
        timeout_s: float,
        random: Random | None = None,
    ) -> None:
        self._servers = list(servers)
        self._random = random
        self._timeout_s = timeout_s
        self._in_flight = 0
        self._queries = {
            (host, port): Operation(
                "dns-recursor",
                "",
                f"recursor={host} port={port}",
                reveals="",
                lifetime="idle",
            )
            for host, port in servers
        }

    def close(self) -> None:
        """Stop reporting these servers, because a reload has replaced them."""
        for queries in self._queries.values():
            queries.forget()
        self._queries.clear()

    def __bool__(self) -> bool:
        return bool(self._servers)

    async def forward(self, data: bytes, *, tcp: bool) -> bytes | None:
        """Forward an encoded query and return the first usable reply, or ``None``.

        NOERROR, NXDOMAIN and truncated replies are usable.
        """
        if IN_FLIGHT_MAX.is_full(self._in_flight):
            return None
        self._in_flight += 1
        try:
            order = self._servers
            if self._random is not None:
                order = self._random.sample(order, len(order))
            for host, port in order:
                try:
                    async with asyncio.timeout(self._timeout_s):
                        reply = await exchange(data, host, port, tcp=tcp)
                except (OSError, EOFError) as error:
                    self._failed(host, port, str(error) or "no response")
                    continue
                flags = struct.unpack_from("!H", reply, 2)[0]
                usable = flags & 0xF in (NOERROR, NXDOMAIN) or flags & TC
                if flags & QR and usable:
                    if queries := self._queries.get((host, port)):
                        queries.succeeded()
                    return reply
                self._failed(host, port, f"response code {flags & 0xF}")
        finally:
            self._in_flight -= 1
        return None

    def _failed(self, host: str, port: int, error: str) -> None:
        if queries := self._queries.get((host, port)):
            queries.failed(error)
