"""Forward RPCs from a follower to the leader over the connection pool."""

from __future__ import annotations

from asyncio import Future
from typing import Any, Protocol

from pyconsul.calls.forwarding import RPC_HOLD_TIMEOUT_S, RpcTimeouts
from pyconsul.types.messages import Reply


class CallPool(Protocol):
    """A pool of RPC connections to servers, implemented in ``pool.py``."""

    def call(
        self, address: str, method: str, args: Any, *, timeout_s: float
    ) -> Future[Reply]:
        """Send an RPC to the server at ``address`` (``ip:port``).

        Connection failures are reported as ``RpcConnectionError``. Cancelling the
        future abandons the call.
        """
        ...


class LeaderForwarder:
    """Forwards RPCs to the leader; implements ``endpoints.server.Forwarder``."""

    def __init__(
        self,
        pool: CallPool,
        hold_s: float = RPC_HOLD_TIMEOUT_S,
        times: RpcTimeouts | None = None,
    ) -> None:
        self._times = times or RpcTimeouts()
        self._pool = pool
        self._hold_s = hold_s

    def forward(self, method: str, args: Any, address: str) -> Future[Reply]:
        """Send an RPC to the leader at ``address``, without retries.

        The timeout includes the wait time of a blocking query.
        """
        timeout_s = self._times.timeout_s(args, self._hold_s)
        return self._pool.call(address, method, args, timeout_s=timeout_s)
