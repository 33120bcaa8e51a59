"""Ask the agent for its datacenter, so that a lookup there has the local timeout."""

from __future__ import annotations

import copy
import math
from collections.abc import Awaitable, Callable

import anyio

from pyconsul_support.timeouts import DATACENTERS, IdleTimeout, own_datacenter

from ..errors import TransportError
from .responses import Response

TIMEOUT_S = IdleTimeout(10.0)
RETRY_S = 60.0
"""Seconds after an error response during which every datacenter counts as remote."""


class LocalDatacenter:
    """The name of the agent's datacenter, which is empty until it is known."""

    def __init__(self, fetch: Callable[[str, float], Awaitable[Response]]) -> None:
        self.name = ""
        self._fetch = fetch
        self._lock = anyio.Lock(fast_acquire=True)
        self._retry_at = -math.inf
        self._error: TransportError | None = None

    async def learn(self, within: float) -> None:
        """Ask the agent if necessary; raises ``TransportError`` if it does not respond.

        Concurrent callers share one request and its failure.
        """
        if self.name or anyio.current_time() < self._retry_at:
            return
        earlier_error = self._error
        async with self._lock:
            if self.name or anyio.current_time() < self._retry_at:
                return
            if self._error is not None and self._error is not earlier_error:
                raise copy.copy(self._error)
            try:
                response = await self._fetch(DATACENTERS, min(within, TIMEOUT_S))
            except TransportError as error:
                self._error = error
                raise
            self.name = own_datacenter(response.status, response.body)
            self._retry_at = anyio.current_time() + RETRY_S
