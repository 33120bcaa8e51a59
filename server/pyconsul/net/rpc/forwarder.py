"""Forward RPCs from a follower to the leader over the connection pool.

Consul serves the methods for agents without a certificate only on connections of type
7, so each such call to a Consul leader has its own connection.
"""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from msgspec.structs import asdict, replace

from pyconsul.calls.forwarding import RPC_HOLD_TIMEOUT_S, RpcTimeouts
from pyconsul.calls.method_spec import Flag
from pyconsul.calls.methods import method_names
from pyconsul.lib.futures import then
from pyconsul.net.rpc.codec.auto_config import map_request_after
from pyconsul.net.rpc.errors import RpcConnectionError, broken_call, error_from_text
from pyconsul.net.rpc.insecure_client import (
    CALL_PREFIX,
    NoResponseError,
    call_without_certificate,
)
from pyconsul.net.tls import OutgoingTls
from pyconsul.types.auto_config import AutoConfigMapRequest, AutoConfigRequest
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Reply

_WITHOUT_CERTIFICATE = method_names(flag=Flag.NO_CLIENT_CERT)
_CONNECTIONS_MAX = 16
"""The concurrent connections of type 7 to a Consul leader. Further calls wait.

They count towards the leader's ``rpc_max_conns_per_client``, as Raft's connections do.
"""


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


class ConsulLeaderCalls:
    """Sends the requests of agents without a certificate to a Consul leader."""

    def __init__(self, tls: OutgoingTls, is_consul: Callable[[str], bool]) -> None:
        def names(host: str, port: int) -> Sequence[str]:
            # This type of connection needs TLS, even without ``verify_outgoing``.
            return tls.names(host, port) or ()

        self._tls = replace(tls, names=names)
        self._connections = asyncio.Semaphore(_CONNECTIONS_MAX)
        self.is_consul = is_consul
        """Returns whether the server at an RPC address runs Consul."""

    async def call(
        self, address: str, method: str, args: Any, timeout_s: float
    ) -> Reply:
        """Send one call, and raise the errors that a ``CallPool`` would raise."""
        if isinstance(args, AutoConfigMapRequest):
            args = AutoConfigRequest(**asdict(args))
        try:
            async with self._connections:
                return await call_without_certificate(
                    address, self._tls, method, args, timeout_s
                )
        except NoResponseError as error:
            if error.was_sent:
                raise broken_call(sent=True) from None
            raise RpcConnectionError(str(error), sent=False) from None
        except RpcConnectionError:
            raise
        except ConsulError as error:
            raise error_from_text(str(error).removeprefix(CALL_PREFIX)) from None


class LeaderForwarder:
    """Forwards RPCs to the leader; implements ``endpoints.server.Forwarder``."""

    def __init__(
        self,
        pool: CallPool,
        hold_s: float = RPC_HOLD_TIMEOUT_S,
        times: RpcTimeouts | None = None,
        consul: ConsulLeaderCalls | None = None,
    ) -> None:
        self._times = times or RpcTimeouts()
        self._pool = pool
        self._hold_s = hold_s
        self._consul = consul

    def forward(self, method: str, args: Any, address: str) -> Future[Reply]:
        """Send an RPC to the leader at ``address``, without retries.

        The timeout includes the wait time of a blocking query.
        """
        timeout_s = self._times.timeout_s(args, self._hold_s)
        if method in _WITHOUT_CERTIFICATE:
            return self._forward_for_new_agent(method, args, address, timeout_s)
        return self._pool.call(address, method, args, timeout_s=timeout_s)

    def _forward_for_new_agent(
        self, method: str, args: Any, address: str, timeout_s: float
    ) -> Future[Reply]:
        """Send a request on the connection and in the format that the leader reads."""
        if self._consul is not None and self._consul.is_consul(address):
            call = self._consul.call(address, method, args, timeout_s)
            return asyncio.get_running_loop().create_task(call)

        def repeat(error: BaseException) -> Future[Reply] | BaseException:
            if (older := map_request_after(error, args)) is None:
                return error
            return self._pool.call(address, method, older, timeout_s=timeout_s)

        first = self._pool.call(address, method, args, timeout_s=timeout_s)
        return then(first, lambda reply: reply, repeat)
