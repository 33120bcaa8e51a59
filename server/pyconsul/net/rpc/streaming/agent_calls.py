"""The unary gRPC methods that a Consul agent calls on its servers.

Query options arrive as request metadata, and query metadata is sent as headers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from pyconsul.calls.methods import METHODS
from pyconsul.calls.watch import await_call
from pyconsul.endpoints.peering.exchange import INVALID_SECRET
from pyconsul.endpoints.server import Server
from pyconsul.lib import protobuf
from pyconsul.lib.grpc import Status
from pyconsul.lib.protobuf_structs import decode_untrusted, encode_struct
from pyconsul.net.rpc.streaming.grpc_methods import (
    GRPC_METHODS,
    PEERING_READ_PATH,
    TRANSFER_LEADER,
    WITHOUT_NAME,
)
from pyconsul.net.rpc.streaming.grpc_server import (
    TASKS_BYTES,
    Call,
    StatusError,
    StreamingMethod,
    UnaryMethod,
)
from pyconsul.types.durations import parse_duration
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.operator import RaftTransferLeaderRequest
from pyconsul.types.peering.calls import DISABLED

_log = logging.getLogger(__name__)
_FIELDS_MAX = 1024
_Respond = Callable[[Server, Call, bytes], Awaitable[None]]


def methods(server: Server) -> dict[str, StreamingMethod]:
    """Return the methods of ``server`` by request path."""
    handlers: dict[str, _Respond] = {PEERING_READ_PATH: partial(_read, "Peering.List")}
    for name, (path, field, _) in GRPC_METHODS.items():
        if name == TRANSFER_LEADER:
            handlers[path] = _transfer_leader
        elif name in WITHOUT_NAME:
            handlers[path] = partial(_read_all, name)
        else:
            handlers[path] = partial(_read if field else _write, name)
    return {
        path: UnaryMethod(partial(_PendingCall, partial(respond, server)))
        for path, respond in handlers.items()
    }


class _PendingCall:
    """Runs one call, and cancels it if the client goes away."""

    def __init__(
        self, respond: Callable[[Call, bytes], Awaitable[None]], call: Call, data: bytes
    ) -> None:
        call.charge(TASKS_BYTES)
        self._task = asyncio.create_task(self._run(partial(respond, call, data), call))

    async def _run(self, respond: Callable[[], Awaitable[None]], call: Call) -> None:
        try:
            await respond()
        except StatusError as error:
            call.end(error.status, str(error))
        except ConsulError as error:
            # Agents match the text. With the first status, they configure their
            # proxies without peers instead of waiting for a result (observed).
            is_off = DISABLED in str(error)
            call.end(
                Status.FAILED_PRECONDITION if is_off else Status.UNKNOWN, str(error)
            )
        except ValueError as error:
            call.end(Status.INVALID_ARGUMENT, str(error))
        except Exception:
            _log.exception("rpc: gRPC: call failed: path=%s", call.path)
            call.end(Status.UNKNOWN, "internal error")
        else:
            call.end(Status.OK)

    def close(self) -> None:
        self._task.cancel()


def _option(call: Call, name: bytes) -> str:
    return call.metadata.get(name, b"").decode(errors="replace")


def _text(request: bytes, field: int) -> str:
    value = protobuf.decode(request).get(field, b"")
    if not isinstance(value, bytes):
        raise ValueError(f"field {field} is not a string")
    return value.decode(errors="replace")


async def _transfer_leader(server: Server, call: Call, request: bytes) -> None:
    args = RaftTransferLeaderRequest(
        id=_text(request, 1), token=_option(call, b"x-consul-token")
    )
    await await_call(server, TRANSFER_LEADER, args)
    call.send(protobuf.number(1, 1))


async def _write(method: str, server: Server, call: Call, request: bytes) -> None:
    """Serve a write whose response is empty or has one string."""
    args = decode_untrusted(request, METHODS[method].args, _FIELDS_MAX)
    args = replace(args, token=_option(call, b"x-consul-token"))
    try:
        value = (await await_call(server, method, args)).value
    except PermissionDeniedError as error:
        if INVALID_SECRET not in str(error):
            raise
        raise StatusError(Status.PERMISSION_DENIED, str(error)) from None
    call.send(protobuf.text(1, value) if isinstance(value, str) else b"")


async def _read_all(method: str, server: Server, call: Call, request: bytes) -> None:
    await _read(method, server, call, b"")


async def _read(method: str, server: Server, call: Call, request: bytes) -> None:
    """Serve a blocking query whose response has a list of records."""
    kind, field = METHODS[method].args, GRPC_METHODS[method].field
    args = replace(
        decode_untrusted(request, kind, _FIELDS_MAX),
        token=_option(call, b"x-consul-token"),
        min_query_index=_index(_option(call, b"min-query-index")),
        max_query_time=parse_duration(_option(call, b"max-query-time") or "0s"),
        allow_stale=_option(call, b"allow-stale") == "true",
        require_consistent=_option(call, b"require-consistent") == "true",
    )
    # Without permission, the query fails before it blocks.
    call.charge(0)
    call.exempt()
    reply = await await_call(server, method, args)
    call.headers = [
        (b"index", b"%d" % reply.index),
        (b"lastcontact", b"%dms" % reply.last_contact_ms),
        (b"knownleader", b"true" if reply.known_leader else b"false"),
        (b"consistencylevel", b""),
        (b"notmodified", b"false"),
        (b"backend", b"blocking-query"),
        (b"resultsfilteredbyacls", b"false"),
    ]
    call.send(b"".join(protobuf.message(field, encode_struct(r)) for r in reply.value))


def _index(text: str) -> int:
    index = int(text or 0)
    if not 0 <= index < 1 << 64:
        raise ValueError("min-query-index is out of range")
    return index
