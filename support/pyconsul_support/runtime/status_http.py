"""A minimal HTTP server for a tool's status pages, over TCP or a Unix socket.

:func:`respond` is sans-IO, :func:`serving` runs it on an event loop, and
:class:`StatusServer` runs that loop in a thread. There is no authentication, so
binding to a non-loopback address exposes the status to the network.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
import threading
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future
from http import HTTPStatus

from pyconsul_support.platform.sockets import start_unix_server
from pyconsul_support.system.listen import listen_arguments

from .addresses import split_address
from .exits import ERROR, FAILED, ToolError
from .status import PLAIN, StatusPage, StatusResponse

StatusHandler = Callable[[str, str], StatusResponse]
"""Returns the response for a path (without its query string) and a ``Host`` header."""

HEAD_BYTES_MAX = 8192
REQUEST_S = 5.0
"""Seconds that a client has to send its request and read the response."""
CONNECTIONS_MAX = 32


def respond(head: bytes, page: StatusHandler) -> bytes:
    """Return the encoded HTTP response to a request.

    ``head`` holds the request line and headers, and ``page`` supplies the response.
    """
    first, *fields = head.decode("latin-1").split("\r\n")
    words = first.split(" ")
    if len(words) != 3 or not words[2].startswith("HTTP/1."):
        status, kind, body = 400, PLAIN, b"malformed request\n"
    elif words[0] not in ("GET", "HEAD"):
        status, kind, body = 405, PLAIN, b"only GET\n"
    else:
        pairs = [field.partition(":")[::2] for field in fields]
        hosts = [text for name, text in pairs if name.strip().lower() == "host"]
        host = hosts[0].strip() if hosts else ""
        status, kind, body = page(words[1].partition("?")[0], host)
    response_head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: {kind}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n"
        "X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n\r\n"
    )
    return response_head.encode() + (b"" if words[0] == "HEAD" else body)


@contextlib.asynccontextmanager
async def serving(
    address: str, page: StatusHandler, *, failure: int = ERROR
) -> AsyncGenerator[int]:
    """Serve a tool's status pages over HTTP while the ``async with`` block runs.

    ``address`` is ``HOST:PORT`` or ``unix:PATH``, or empty to serve nothing. The
    callback ``page`` supplies the response to a request. The context manager yields the
    TCP port, or 0 if there is none. If it cannot listen, it raises ToolError with
    ``failure`` as the exit status.
    """
    if not address:
        yield 0
        return
    open_connections = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal open_connections
        open_connections += 1
        try:
            if open_connections <= CONNECTIONS_MAX:
                async with asyncio.timeout(REQUEST_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                    writer.write(respond(head, page))
                    await writer.drain()
        except OSError, TimeoutError, EOFError, asyncio.LimitOverrunError:
            pass  # The client disconnected, timed out or did not send HTTP.
        finally:
            open_connections -= 1
            writer.close()

    try:
        path, host, port = split_address(address)
        if path:
            _remove_socket(path)
            server = await start_unix_server(serve, path, limit=HEAD_BYTES_MAX)
        else:
            where = listen_arguments(host, port)
            server = await asyncio.start_server(serve, **where, limit=HEAD_BYTES_MAX)
            port = int(server.sockets[0].getsockname()[1])
    except (OSError, ValueError) as error:
        reason = (getattr(error, "strerror", None) or str(error)).lower()
        text = f"cannot serve the status page at {address}: {reason}"
        raise ToolError(failure, text) from error
    try:
        yield port
    finally:
        server.close()
        if path:
            _remove_socket(path)


class StatusServer:
    """Serves a status page from its own thread, at ``HOST:PORT`` or ``unix:PATH``."""

    def __init__(self, address: str, page: StatusPage) -> None:
        self._address = address
        self._page = page
        self._thread: threading.Thread | None = None
        self._end: Callable[[], object] = lambda: None

    def start(self) -> int:
        """Start listening; return the TCP port, or 0 for a Unix socket.

        Raises ToolError (exit status 14) if it cannot listen.
        """
        started: Future[int] = Future()
        run = self._serve(started)
        thread = threading.Thread(
            target=asyncio.run, args=(run,), name="status", daemon=True
        )
        thread.start()
        port = started.result()
        self._thread = thread
        return port

    async def _serve(self, started: Future[int]) -> None:
        loop, end = asyncio.get_running_loop(), asyncio.Event()
        self._end = lambda: loop.call_soon_threadsafe(end.set)

        try:
            async with serving(self._address, self._page, failure=FAILED) as port:
                if path := split_address(self._address)[0]:
                    os.chmod(path, 0o600)
                started.set_result(port)
                await end.wait()
        except ToolError as error:
            started.set_exception(error)

    def stop(self) -> None:
        """Stop listening."""
        thread, self._thread = self._thread, None
        if thread is not None:
            self._end()
            thread.join()


def _remove_socket(path: str) -> None:
    """Remove the file at ``path`` only if it is a Unix socket."""
    with contextlib.suppress(OSError):
        if stat.S_ISSOCK(os.lstat(path).st_mode):
            os.unlink(path)
