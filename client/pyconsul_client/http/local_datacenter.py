"""Ask the agent for its datacenter, so that a lookup there has the local timeout.

The request is optional. A proxy can close, redirect or drop it and still forward the
lookups, so the lookup that follows a failure decides whether to ask again.
"""

from __future__ import annotations

import copy
import enum
import math
from collections.abc import Awaitable, Callable

import anyio

from pyconsul_support.timeouts import DATACENTERS, IdleTimeout, own_datacenter

from ..errors import TransportError
from .responses import Response

TIMEOUT_S = IdleTimeout(10.0)
RETRY_S = 60.0
"""Seconds after an error response during which every datacenter counts as remote."""
_TIMED_OUT = 0.9
"""The share of its timeout after which a failed request counts as timed out."""


class _Request(enum.Enum):
    """What has become of the request for the name."""

    DUE = enum.auto()
    FAILED = enum.auto()
    TIMED_OUT = enum.auto()
    """The agent might hang, so the next lookup has no time for a relay."""
    DUE_ONCE_MORE = enum.auto()
    """A lookup has succeeded since it failed, so the agent might have recovered."""
    BLOCKED = enum.auto()
    """It has failed again although lookups succeed, and is no longer sent."""


_SENDABLE = (_Request.DUE, _Request.DUE_ONCE_MORE)
_UNDECIDED = (_Request.FAILED, _Request.TIMED_OUT)


class LocalDatacenter:
    """The name of the agent's datacenter, which is empty until it is known."""

    def __init__(self, fetch: Callable[[str, float], Awaitable[Response]]) -> None:
        self.name = ""
        self._fetch = fetch
        self._lock = anyio.Lock(fast_acquire=True)
        self._request = _Request.DUE
        self._retry_at = -math.inf
        self._timeout_error: TransportError | None = None

    async def look_up(
        self, send: Callable[[bool], Awaitable[Response]], within: float
    ) -> Response:
        """Ask for the name if necessary, and send a lookup that names a datacenter.

        The argument of ``send`` says whether a relayed lookup can have more time.
        If the request for the name times out, this raises ``TransportError``, and the
        caller's next attempt sends the lookup.
        """
        await self._learn(within)
        request = self._request  # Another lookup can change it during this one.
        if request not in _UNDECIDED:
            return await send(True)
        try:
            response = await send(request is _Request.FAILED)
        except TransportError:
            if self._request in _UNDECIDED:
                self._request = _Request.DUE
            raise
        if self._request is not _Request.BLOCKED:
            self._request = _Request.DUE_ONCE_MORE
        return response

    def _is_due(self) -> bool:
        is_unknown = not self.name and self._request in _SENDABLE
        return is_unknown and anyio.current_time() >= self._retry_at

    async def _learn(self, within: float) -> None:
        """Send the request; concurrent callers share it and its timeout."""
        if not self._is_due():
            return
        earlier_error = self._timeout_error
        async with self._lock:
            if self._timeout_error and self._timeout_error is not earlier_error:
                raise copy.copy(self._timeout_error)
            if not self._is_due():
                return
            started_at, timeout = anyio.current_time(), min(within, TIMEOUT_S)
            try:
                response = await self._fetch(DATACENTERS, timeout)
            except TransportError as error:
                if self._request is _Request.DUE_ONCE_MORE:
                    self._request = _Request.BLOCKED
                    return
                if anyio.current_time() - started_at < timeout * _TIMED_OUT:
                    self._request = _Request.FAILED
                    return
                self._request, self._timeout_error = _Request.TIMED_OUT, error
                raise
            self.name = own_datacenter(response.status, response.body)
            self._retry_at = anyio.current_time() + RETRY_S
