"""Run the calls of the public gRPC services on the agent's event loop.

Their connections belong to the xDS thread, because a dataplane uses one connection for
these calls and for its xDS stream.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
from asyncio import AbstractEventLoop
from collections.abc import Callable
from functools import partial

from pyconsul.agent.dataplane.audit import serve_audited
from pyconsul.agent.dataplane.backend import Backend
from pyconsul.agent.dataplane.methods import METHODS, PREFIX, Context, Method
from pyconsul.lib.grpc import Status
from pyconsul.lib.protobuf_structs import decode_untrusted
from pyconsul.net.rpc.streaming.grpc_server import (
    TASKS_BYTES,
    Call,
    StatusError,
    StreamingMethod,
)

_log = logging.getLogger("agent.grpc")
_FIELDS_MAX = 1024


def public_methods(
    backend: Backend, agent_loop: AbstractEventLoop
) -> dict[str, StreamingMethod]:
    """Return the public gRPC methods by request path."""
    return {
        PREFIX + name: partial(_RunningCall, backend, agent_loop, method)
        for name, method in METHODS.items()
    }


class _RunningCall:
    """A call whose handler runs in another thread."""

    def __init__(
        self,
        backend: Backend,
        agent_loop: AbstractEventLoop,
        method: Method,
        call: Call,
        data: bytes,
    ) -> None:
        request = decode_untrusted(data, method.request, _FIELDS_MAX)
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        context = Context(backend, call.token, partial(self._soon, self._send))
        if (log := backend.audit) is None:
            serving = method.serve(context, request)
        else:
            peer = log.peer(call.transport)
            serving = serve_audited(log, call.metadata, peer, method, context, request)
        self._result = asyncio.run_coroutine_threadsafe(serving, agent_loop)
        self._result.add_done_callback(partial(self._soon, self._end))
        call.charge(TASKS_BYTES)

    def close(self) -> None:
        self._is_closed = True
        with contextlib.suppress(RuntimeError):  # The agent's loop is closed.
            self._result.cancel()

    def _soon(self, callback: Callable[..., None], value: object) -> None:
        with contextlib.suppress(RuntimeError):  # The xDS thread has stopped.
            self._loop.call_soon_threadsafe(callback, value)

    def _send(self, message: bytes) -> None:
        if not self._is_closed:
            self._call.send(message)

    def _end(self, result: concurrent.futures.Future[None]) -> None:
        if self._is_closed:
            return
        call = self._call
        if result.cancelled():
            call.end(Status.UNAVAILABLE, "the server is shutting down")
        elif (error := result.exception()) is None:
            call.end(Status.OK)
        elif isinstance(error, StatusError):
            call.end(error.status, str(error))
        else:
            _log.error("gRPC call failed: path=%s", call.path, exc_info=error)
            call.end(Status.INTERNAL, "internal error")
