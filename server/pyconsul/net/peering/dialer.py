"""Call a peer's server, with one TLS connection for each gRPC call.

Consul's port selects no ALPN protocol, so the client speaks HTTP/2 regardless.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import cast

from pyconsul.endpoints.peering.context import Link, Receiver
from pyconsul.lib.grpc import Status, request_headers, status_of
from pyconsul.lib.input_accounts import count_frames, open_account
from pyconsul.lib.input_budget import Account
from pyconsul.lib.tasks import Timer
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.lib.tls_connection import start_tls
from pyconsul.net.tls import tls_error
from pyconsul.peering.messages import StreamError
from pyconsul.types.errors import format_os_error
from pyconsul.types.peering.records import Peering
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.http2 import hpack
from pyconsul_support.http2.core import Connection
from pyconsul_support.http2.errors import RemoteProtocolError
from pyconsul_support.http2.messages import Headers
from pyconsul_support.keepalive import enable_keepalive
from pyconsul_support.outbound import tls_context
from pyconsul_support.platform.sockets import limit_unacknowledged

CONNECT_TIMEOUT_S = 3.0
_HANDSHAKE_TIMEOUT_S = 5.0
_LINGER_S = 10.0
"""Seconds to wait for the server's status after the last request message."""
_UNACKNOWLEDGED_MS = 20_000
"""How long data, such as a heartbeat, can wait for a TCP acknowledgement."""
_FRAMES_PER_STEP = 8
_UNREAD_BYTES_MAX = 32 << 20


async def dial(address: str, peering: Peering, path: str, receiver: Receiver) -> Link:
    """Start a call to a peer's server; raises ``StreamError``."""
    loop, name = asyncio.get_running_loop(), peering.peer_server_name
    try:
        context = tls_context("\n".join(peering.peer_ca_pems or ()), host_cas=False)
        context.set_alpn_protocols(["h2"])
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            host, port = split_host_port(address)
            plain, _ = await loop.create_connection(asyncio.Protocol, host, port)
        enable_keepalive(plain.get_extra_info("socket"))
        call = _Call(name, path, receiver)
        secured = await start_tls(
            plain, call, context, server_hostname=name, timeout_s=_HANDSHAKE_TIMEOUT_S
        )
    except ssl.SSLError as error:
        raise StreamError(Status.UNAVAILABLE, tls_error(error)) from None
    except OSError as error:
        text = format_os_error(error) or "connection timed out"
        raise StreamError(Status.UNAVAILABLE, text) from None
    except ValueError as error:
        raise StreamError(Status.UNAVAILABLE, str(error)) from None
    call.connection_made(secured)
    return call


class _Call(asyncio.Protocol):
    """The client's side of a call. It keeps reading while it cannot write."""

    def __init__(self, authority: str, path: str, receiver: Receiver) -> None:
        self._receiver: Receiver | None = receiver
        self._http = Connection(self, is_client=True)
        headers = hpack.encode(request_headers(path, authority, "https"))
        self._stream_id = self._http.open_stream(headers, is_last=False)
        self._transport = cast("asyncio.Transport", None)
        self.account = cast("Account", None)
        self._on_writable: Callable[[], None] | None = None
        self._is_paused = self._is_processing = self._is_half_closed = False
        self._linger = Timer()

    # -- ``Link``

    def admit(self) -> None:
        self.account.authenticate()

    def charge(self, size: int) -> None:
        if size:
            self.account.hold(self, size, is_unfinished=False)
        else:
            self.account.release(self)

    def send_framed(self, data: bytes) -> None:
        self._http.send_data(self._stream_id, data, is_last=False)
        self._flush()

    def can_send(self, on_writable: Callable[[], None]) -> bool:
        is_blocked = self._is_paused or bool(self._http.queued_bytes)
        self._on_writable = on_writable if is_blocked else None
        return not is_blocked

    def end(self, status: Status, text: str = "") -> None:
        if status != Status.OK:
            if not self._is_half_closed or status == Status.CANCELED:
                self._finish(status, text)
        elif not self._is_half_closed and self._receiver is not None:
            self._is_half_closed = True
            self._http.send_data(self._stream_id, b"", is_last=True)
            self._flush()
            self._linger.start(
                _LINGER_S, lambda: self._finish(Status.UNAVAILABLE, "no response")
            )

    def _finish(self, status: Status, text: str) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            self._linger.cancel()
            self._transport.abort()
            self.account.close()
            receiver.on_end(status, text)

    def _flush(self) -> None:
        http, transport = self._http, self._transport
        while http.has_output and not transport.is_closing():
            if not (data := http.data_to_send(is_paused=self._is_paused)):
                break
            transport.write(data)
        if self._is_paused and transport.get_write_buffer_size() > _UNREAD_BYTES_MAX:
            self._finish(Status.RESOURCE_EXHAUSTED, "the peer does not read")
        elif (on_writable := self._on_writable) and self.can_send(on_writable):
            on_writable()

    # -- transport events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.account = open_account(
            transport, lambda why: self._finish(Status.RESOURCE_EXHAUSTED, why.value)
        )
        if sock := transport.get_extra_info("socket"):
            with contextlib.suppress(OSError):
                limit_unacknowledged(sock, _UNACKNOWLEDGED_MS)
        self._flush()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.account is not None and not self._is_processing:  # pyright: ignore[reportUnnecessaryComparison]
            self._finish(Status.UNAVAILABLE, "the connection was closed")

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        asyncio.get_running_loop().call_soon(self._flush)

    def data_received(self, data: bytes) -> None:
        self._http.feed(data)
        if not self._is_processing:
            self._is_processing = True
            if run_sliced(self._process()) is not None:
                self._transport.pause_reading()

    def _process(self) -> SlicedWork[None]:
        clock = asyncio.get_running_loop().time
        try:
            while self._receiver and self._http.process(clock(), _FRAMES_PER_STEP):
                yield
        except RemoteProtocolError as error:
            self._finish(Status.INTERNAL, str(error))
        self._is_processing = False
        if self._transport.is_closing():
            self._finish(Status.UNAVAILABLE, "the connection was closed")
            return
        count_frames(self.account, self._http)
        self._flush()
        self._transport.resume_reading()

    # -- HTTP/2 events

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool) -> None:
        if is_last or headers[b":status"] != b"200":
            self.on_trailers(stream_id, headers)

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        if self._receiver is not None:
            self._receiver.receive(data)
        if is_last:
            self._finish(Status.UNKNOWN, "the response has no status")

    def on_trailers(self, stream_id: int, headers: Headers) -> None:
        self._finish(*status_of(headers))

    def on_reset(self, stream_id: int, code: int) -> None:
        self._finish(Status.UNAVAILABLE, f"the stream was reset: code={code}")

    def on_drained(self, stream_id: int) -> None:
        pass  # ``_flush`` reports this.
