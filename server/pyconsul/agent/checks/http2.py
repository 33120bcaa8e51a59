"""gRPC and HTTP/2 ping checks, with one connection per probe."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import cast
from urllib.parse import unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    PingAckReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError

from pyconsul.agent.checks.dial import Context, dial, split_address
from pyconsul.agent.checks.runner import Probe
from pyconsul.lib import protobuf
from pyconsul.lib.futures import fail, succeed
from pyconsul.lib.grpc import HEALTH_CHECK, Status, framed, only_message
from pyconsul_client.formats.host_port import join_host_port

PING_BYTES = b"pyconsul"
RESPONSE_BYTES_MAX = 1 << 20
"""The check fails if a server sends more bytes than this."""
MAX_TEXT = 1024
"""The maximum number of characters to show from a server's error message."""
SERVING = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


def rpc_error(code: int, text: str) -> str:
    """Return the error message that Go would give for a failed gRPC call."""
    try:
        name = Status(code).name.title().replace("_", "")
    except ValueError:
        name = f"Code({code})"
    return f"rpc error: code = {name} desc = {text[:MAX_TEXT]}"


class _Exchange(asyncio.Protocol):
    """An HTTP/2 client connection that sends one request.

    The future ``ended`` resolves when the response is complete. It fails with
    ``OSError`` if the connection closes, and with ``ValueError`` if the server does not
    speak HTTP/2.
    """

    def __init__(self) -> None:
        self.http = H2Connection(H2Configuration(header_encoding="utf-8"))
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._transport: asyncio.Transport
        self._received = 0

    @abstractmethod
    def send_request(self) -> None:
        """Queue the request on the HTTP/2 connection."""

    @abstractmethod
    def handle_event(self, event: Event) -> None:
        """Handle an HTTP/2 event from the server."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.http.initiate_connection()
        self._step(self.send_request)

    def data_received(self, data: bytes) -> None:
        self._step(lambda: self._read(data))

    def _read(self, data: bytes) -> None:
        # Parsed as a frame header, this would announce a frame of several megabytes.
        if not self._received and data.startswith(b"HTTP/1"):
            raise ValueError("the server responded with HTTP/1")
        self._received += len(data)
        if self._received > RESPONSE_BYTES_MAX:
            raise ValueError("the response is too long")
        for event in self.http.receive_data(data):
            self.handle_event(event)

    def _step(self, work: Callable[[], None]) -> None:
        try:
            work()
        except (ProtocolError, ValueError) as error:
            fail(self.ended, ValueError(f"HTTP/2: {error}"))
        self._transport.write(self.http.data_to_send())

    def connection_lost(self, exc: Exception | None) -> None:
        fail(self.ended, exc or ConnectionError("transport is closing"))


class _Ping(_Exchange):
    def send_request(self) -> None:
        self.http.ping(PING_BYTES)

    def handle_event(self, event: Event) -> None:
        if isinstance(event, PingAckReceived):
            succeed(self.ended, None)
        elif isinstance(event, ConnectionTerminated):
            fail(self.ended, ConnectionError("no response"))


class _Call(_Exchange):
    """A unary gRPC call: one request message and one response message."""

    def __init__(self, scheme: str, host: str, path: str, message: bytes) -> None:
        super().__init__()
        self._request = (
            (":method", "POST"),
            (":scheme", scheme),
            (":path", path),
            (":authority", host),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        )
        self._message = message
        self.fields: dict[str, str] = {}
        """The response headers and trailers, by name."""
        self.data = bytearray()

    def send_request(self) -> None:
        self.http.send_headers(1, self._request)
        self.http.send_data(1, framed(self._message), end_stream=True)

    def handle_event(self, event: Event) -> None:
        if isinstance(event, ResponseReceived | TrailersReceived):
            self.fields.update((str(k), str(v)) for k, v in event.headers or ())
        elif isinstance(event, DataReceived):
            self.data += event.data
            self.http.acknowledge_received_data(event.flow_controlled_length, 1)
        elif isinstance(event, StreamEnded):
            succeed(self.ended, None)
        elif isinstance(event, StreamReset | ConnectionTerminated):
            fail(self.ended, ConnectionError("the server ended the call"))

    def serving(self) -> int:
        """Return the gRPC health status in the response, where 1 means SERVING.

        Raises ``ValueError`` if the call failed.
        """
        code = self.fields.get("grpc-status", "")
        if not code.isdecimal():
            status = self.fields[":status"]
            if status != "200":
                text = f"unexpected HTTP status code received from server: {status}"
                raise ValueError(rpc_error(Status.UNKNOWN, text))
            text = "server closed the stream without sending trailers"
            raise ValueError(rpc_error(Status.INTERNAL, text))
        if int(code[:4]):
            text = unquote(self.fields.get("grpc-message", ""))
            raise ValueError(rpc_error(int(code[:4]), text))
        try:
            return int(protobuf.decode(only_message(self.data)).get(1, 0))
        except ValueError as error:
            raise ValueError(rpc_error(Status.INTERNAL, str(error))) from None


class _Http2Probe(Probe):
    def __init__(
        self,
        address: str,
        timeout: float,
        tls: Context | None,
        server_name: str,
    ) -> None:
        self.timeout = timeout
        self.address = address
        self.tls = tls
        self.server_name = server_name


class PingProbe(_Http2Probe):
    """A probe that passes if the server acknowledges an HTTP/2 PING."""

    async def run(self) -> tuple[str, str]:
        """Send a PING and return the check status and output."""
        try:
            host, port = split_address(self.address)
            transport, ping = await dial(_Ping, host, port, self.tls, self.server_name)
        except ValueError as error:
            return "critical", f"Failed to dial to {self.address}: {error}"
        try:
            await ping.ended
        except (OSError, ValueError) as error:
            return "critical", f"HTTP2 ping failed: {error}"
        finally:
            transport.close()
        return "passing", "HTTP2 ping was successful"

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", "HTTP2 ping failed: context deadline exceeded"


class GrpcProbe(_Http2Probe):
    """A probe that passes if ``grpc.health.v1.Health/Check`` returns SERVING."""

    def __init__(
        self,
        address: str,
        timeout: float,
        tls: Context | None,
        server_name: str,
        exposed: Callable[[], tuple[str, int] | None] = lambda: None,
    ) -> None:
        """Create the probe of a gRPC health check.

        ``exposed`` is a function. It returns the host and port of the mesh proxy that
        exposes this check (``expose.checks``), or ``None`` if no proxy does.
        """
        super().__init__(address, timeout, tls, server_name)
        self._exposed = exposed

    async def run(self) -> tuple[str, str]:
        """Call the gRPC health service and return the check status and output.

        If the check's address has the form ``host:port/name``, it checks the service
        ``name``.
        """
        address, _, service = self.address.partition("/")
        call: _Call | None = None
        if (place := self._exposed()) is not None:
            with suppress(ValueError):  # the proxy might not be running yet
                call = await self._call(join_host_port(*place), service)
        try:
            call = call or await self._call(address, service)
        except ValueError as error:
            return "critical", rpc_error(Status.UNAVAILABLE, str(error))
        status = call.serving()
        if status == 1:
            return "passing", f"gRPC check {self.address}: success"
        shown = SERVING.get(status, str(status))
        return "critical", f"gRPC {self.address} serving status: {shown}"

    async def _call(self, address: str, service: str) -> _Call:
        """Send one gRPC health check request and return the completed call.

        Raises ``ValueError`` if the connection fails.
        """
        scheme = "https" if self.tls else "http"
        message = protobuf.text(1, service)
        try:
            host, port = split_address(address)
            transport, call = await dial(
                lambda: _Call(scheme, address, HEALTH_CHECK, message),
                host,
                port,
                self.tls,
                self.server_name,
            )
        except ValueError as error:
            raise ValueError(
                f'connection error: desc = "transport: Error while dialing: {error}"'
            ) from None
        try:
            await call.ended
        except OSError as error:
            raise ValueError(str(error)) from None
        finally:
            transport.close()
        return call

    def timeout_text(self) -> tuple[str, str]:
        """Return the check status and output for a timeout."""
        return "critical", rpc_error(
            Status.DEADLINE_EXCEEDED, "context deadline exceeded"
        )
