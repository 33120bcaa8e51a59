"""Call the methods that a Consul server offers only as gRPC.

The calls to one server share a connection, because each peered proxy keeps blocking
queries open, and a server limits the connections of each client.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from pyconsul.lib import protobuf
from pyconsul.lib.futures import fail, succeed
from pyconsul.lib.grpc import Status
from pyconsul.lib.protobuf_structs import decode_struct, encode_struct
from pyconsul.lib.tasks import Tasks, Timer
from pyconsul.lib.timeslice import SlicedWork, await_sliced
from pyconsul.net.rpc.errors import broken_call, dial_error, error_from_text
from pyconsul.net.rpc.streaming.grpc_client import GrpcClient
from pyconsul.net.rpc.streaming.grpc_methods import (
    GRPC_METHODS,
    PEERING_READ_PATH,
    TRANSFER_LEADER,
    WITHOUT_NAME,
)
from pyconsul.net.tls import Alpn, OutgoingTls, connect_streams
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import UNKNOWN_METHOD_PREFIX, ConsulError
from pyconsul.types.messages import QueryOptions, Reply
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.http2.messages import Headers

_DIAL_TIMEOUT_S = 10.0
_IDLE_S = 20.0
_POLL_S = 2.0
"""The minimum duration of a blocking query that returns no newer index.

A Consul follower does not block these queries, so their callers would spin.
"""


class _Response:
    """Collects the response of a unary call; it implements ``Receiver``."""

    def __init__(self) -> None:
        self.headers: Headers = {}
        self.message = b""
        self.outcome: asyncio.Future[tuple[Status, str]] = asyncio.Future()

    def on_headers(self, headers: Headers) -> None:
        self.headers = headers

    def receive(self, message: bytes) -> SlicedWork[None]:
        self.message = message
        yield

    def end(self, status: Status, text: str) -> None:
        succeed(self.outcome, (status, text))


class _Connection:
    """A connection to one server, with the calls that wait for it or use it."""

    def __init__(self) -> None:
        self.client: GrpcClient | None = None
        self.is_ready = asyncio.Event()
        self.responses: set[_Response] = set()
        self.idle = Timer()
        self.task: asyncio.Task[None] | None = None


class GrpcFallback:
    """Makes the calls in ``GRPC_METHODS``."""

    def __init__(self, tls: OutgoingTls | None) -> None:
        self._tls = tls
        self._connections: dict[str, _Connection] = {}
        self._tasks = Tasks()

    async def close(self) -> None:
        """Close all connections."""
        await self._tasks.stop()

    def retire_connections(self) -> None:
        """Make future calls open new connections."""
        self._connections.clear()

    async def call(
        self, address: str, method: str, args: Any, timeout_s: float
    ) -> Reply:
        """Call a server of the local datacenter; raises ``ConsulError``."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        reply = await self._call(address, method, args, timeout_s)
        if isinstance(args, QueryOptions) and 0 < reply.index <= args.min_query_index:
            wait_s = min(args.max_query_time / SECOND or _POLL_S, _POLL_S)
            if (left_s := started_at + wait_s - clock()) > 0:
                await asyncio.sleep(left_s)
                # The first reply is now old.
                return await self._call(address, method, args, timeout_s)
        return reply

    async def _call(
        self, address: str, method: str, args: Any, timeout_s: float
    ) -> Reply:
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._exchange(address, method, args)
        except TimeoutError:
            raise broken_call("i/o deadline reached", sent=True) from None
        status, text = response.outcome.result()
        if status is Status.UNIMPLEMENTED:
            raise _unsupported(address, method)
        if status is not Status.OK:
            raise error_from_text(text or f"gRPC status {status}")
        try:
            return await await_sliced(_reply(method, args, response))
        except ValueError as error:
            raise ConsulError(f"{method}: bad reply: {error}") from None

    async def _exchange(self, address: str, method: str, args: Any) -> _Response:
        connection, response = self._connection(address), _Response()
        connection.idle.cancel()
        connection.responses.add(response)
        with contextlib.ExitStack() as stack:
            stack.callback(self._release, address, connection, response)
            await connection.is_ready.wait()
            if (client := connection.client) is not None:
                if client.is_full:
                    raise broken_call("too many calls are in flight", sent=False)
                path, request = _request(method, args)
                stack.callback(
                    client.start(
                        path, request, response, _metadata(args), response.on_headers
                    )
                )
            await response.outcome
        return response

    def _connection(self, address: str) -> _Connection:
        connection = self._connections.get(address)
        if connection is None or (connection.client and connection.client.is_full):
            connection = self._connections[address] = _Connection()
            connection.task = self._tasks.start(self._run(address, connection))
        return connection

    def _release(self, address: str, connection: _Connection, done: _Response) -> None:
        def close() -> None:
            self._forget(address, connection)
            if connection.task is not None:
                connection.task.cancel()

        connection.responses.discard(done)
        done.outcome.cancel()
        if connection.task is not None and not connection.responses:
            connection.idle.start(_IDLE_S, close)

    def _forget(self, address: str, connection: _Connection) -> None:
        if self._connections.get(address) is connection:
            del self._connections[address]

    async def _run(self, address: str, connection: _Connection) -> None:
        client = error = None
        try:
            async with asyncio.timeout(_DIAL_TIMEOUT_S):
                host, port = split_host_port(address)
                client = GrpcClient(
                    *await connect_streams(host, port, self._tls, alpn=Alpn.GRPC)
                )
                await client.handshake()
            connection.client = client
            connection.is_ready.set()
            await client.run()
        except OSError as cause:
            error = cause
        finally:
            self._forget(address, connection)
            connection.idle.cancel()
            was_ready = connection.client is not None
            connection.client = connection.task = None
            connection.is_ready.set()
            if client is not None:
                client.close()
            for response in connection.responses:
                if was_ready or error is None:
                    fail(response.outcome, broken_call(sent=was_ready))
                elif client is not None and isinstance(error, ConnectionError):
                    # A server without gRPC closes the connection.
                    response.end(Status.UNIMPLEMENTED, "")
                else:
                    fail(response.outcome, dial_error(address, error))


def _unsupported(address: str, method: str) -> ConsulError:
    if method == TRANSFER_LEADER:
        needed = "a leadership transfer requires Consul 1.15 or later"
        return ConsulError(f"server {address} is too old: {needed}")
    return ConsulError(f"{UNKNOWN_METHOD_PREFIX}{method}: server {address} is too old")


def _request(method: str, args: Any) -> tuple[str, bytes]:
    path = GRPC_METHODS[method].path
    if method == TRANSFER_LEADER:
        return path, protobuf.text(1, args.id)
    if method == "Peering.List" and args.name:
        return PEERING_READ_PATH, encode_struct(args)
    return path, b"" if method in WITHOUT_NAME else encode_struct(args)


def _metadata(args: Any) -> list[tuple[bytes, bytes]]:
    metadata = [(b"x-consul-token", args.token.encode())]
    if isinstance(args, QueryOptions):
        metadata += [
            (b"min-query-index", b"%d" % args.min_query_index),
            (b"max-query-time", b"%dns" % args.max_query_time),
            (b"allow-stale", b"true" if args.allow_stale else b"false"),
            (b"require-consistent", b"true" if args.require_consistent else b"false"),
        ]
    return metadata


def _reply(method: str, args: Any, response: _Response) -> SlicedWork[Reply]:
    _, field, record = GRPC_METHODS[method]
    if not field:  # A write's response is empty, or has a boolean or a string.
        value = protobuf.decode(response.message).get(1, method != TRANSFER_LEADER)
        return Reply(value.decode() if isinstance(value, bytes) else bool(value))
    records: list[Any] = []
    for number, body in protobuf.each_field(response.message):
        if number == field and isinstance(body, bytes):
            records.append(decode_struct(body, record))
        yield
    headers = response.headers
    return Reply(
        records,
        max(int(headers.get(b"index", b"0")), 1),
        known_leader=headers.get(b"knownleader") != b"false",
    )
