"""Synchronous HTTP/1.1 requests on a plain socket, for short-lived commands.

For fast startup, this module does not import asyncio, httpx or msgspec, and imports
``ssl`` only for HTTPS. A request has its own connection, unless it is given a
``ConnectionPool``. Bodies are framed as in RFC 9112: by ``Content-Length``, chunked
encoding or connection close.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Coroutine, Iterator, Mapping
from typing import Any, BinaryIO

from pyconsul_support.keepalive import enable_keepalive

from .errors import OptionsError, ProtocolError, TransportError, reason_of
from .http import not_found
from .options import Options, resolve

MAX_HEAD = 64 * 1024
MAX_BODY = 256 * 1024 * 1024
MAX_REDIRECTS = 5
CHUNK = 64 * 1024
CONNECT_TIMEOUT = 30.0
READ_TIMEOUT = 11 * 60.0
"""Read timeout in seconds; it covers the longest blocking query and its jitter."""
IDLE_S = 2.0
"""Seconds for which a connection is reused. A proxy might close an older one."""
_LIVE_STREAMS = ("/v1/agent/monitor", "/v1/agent/metrics/stream")
"""These do not ask for gzip, because Consul then labels plain text as compressed."""
_REDIRECTS = frozenset((301, 302, 307, 308))


def without_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that blocks instead of suspending itself."""
    try:
        work.send(None)
    except StopIteration as stop:
        return stop.value
    work.close()
    raise RuntimeError(f"{getattr(work, '__qualname__', work)} needs an event loop")


class ConnectionPool:
    """Keeps the connections to one agent between requests. Threads can share it."""

    def __init__(self) -> None:
        self._idle: list[tuple[socket.socket, float]] = []

    def __del__(self) -> None:
        for sock, _ in self._idle:
            sock.close()

    def put(self, sock: socket.socket) -> None:
        """Keep a connection whose response has been read completely."""
        self._idle.append((sock, time.monotonic() + IDLE_S))

    def take(self) -> socket.socket | None:
        """Return a connection that the agent has not closed, if there is one."""
        try:
            sock, expires_at = self._idle.pop()
        except IndexError:
            return None
        from pyconsul_support.platform.sockets import is_readable

        if time.monotonic() < expires_at and not is_readable(sock.fileno()):
            return sock
        sock.close()
        return self.take()


def request(
    method: str,
    target: str,
    body: bytes | BinaryIO = b"",
    headers: Mapping[str, str] | None = None,
    *,
    options: Options | None = None,
    timeout: float = READ_TIMEOUT,
    pool: ConnectionPool | None = None,
) -> tuple[int, dict[str, str], bytes]:
    """Send one request; return the status, headers (lowercase names) and body.

    ``target`` is the percent-encoded path and query, beginning with ``/v1/``. If
    ``body`` is a regular file, it is sent without being loaded into memory. ``options``
    defaults to the settings in the environment. ``timeout`` limits each read, in
    seconds.

    Raises TransportError, with a message worded as in Go, or OptionsError.
    """
    status, response_headers, chunks = stream(
        method, target, body, headers, options=options, timeout=timeout, pool=pool
    )
    parts: list[bytes] = []
    size = 0
    for chunk in chunks:
        size += len(chunk)
        if size > MAX_BODY:
            chunks.close()
            raise ProtocolError(f"the response is larger than {MAX_BODY} bytes")
        parts.append(chunk)
    return status, response_headers, b"".join(parts)


def stream(
    method: str,
    target: str,
    body: bytes | BinaryIO = b"",
    headers: Mapping[str, str] | None = None,
    *,
    options: Options | None = None,
    timeout: float = READ_TIMEOUT,
    pool: ConnectionPool | None = None,
) -> tuple[int, dict[str, str], Chunks]:
    """Send a request like :func:`request`, but stream the body without a size limit.

    Close the returned chunks, or read them to the end, to release the connection.
    """
    options = options or resolve()
    if not (isinstance(body, bytes) or body.seekable()):
        body = body.read()  # A pipe has no size until it ends.
    for _ in range(MAX_REDIRECTS):
        token = options.issued_token()
        status, response_headers, chunks = _exchange(
            method, target, body, headers or {}, options, timeout, pool
        )
        if status == 403 and isinstance(body, bytes) and options.has_newer_token(token):
            chunks.close()
            continue
        if (
            method == "GET"
            and options.confirms_not_found
            and not_found.is_unconfirmed(target, status, response_headers)
        ):
            chunks.close()
            rest = body, headers or {}, options, timeout, pool
            status, probed, chunks = _exchange(
                "GET", not_found.probe_for(target), *rest
            )
            chunks.close()
            not_found.check_probe(status, probed)
            return _exchange("GET", target, *rest)
        location = response_headers.get("location", "")
        if method not in ("GET", "HEAD") or status not in _REDIRECTS or not location:
            return status, response_headers, chunks
        chunks.close()
        as_sent = f"{options.scheme}://{options.host_header}{options.prefix}"
        if location.startswith((f"{options.url}/", f"{as_sent}/")):
            location = location.removeprefix(options.url).removeprefix(as_sent)
        elif not location.startswith("/") or location.startswith("//"):
            # Never send the token to another origin.
            raise ProtocolError(f"redirected to another origin: {location}")
        else:
            location = location.removeprefix(options.prefix)
        target = location
    raise ProtocolError(f"stopped after {MAX_REDIRECTS} redirects")


class Chunks:
    """An iterator over the chunks of a response body; it owns the connection."""

    def __init__(
        self,
        sock: socket.socket,
        label: str,
        head: dict[str, str],
        rest: bytes,
        pool: ConnectionPool | None = None,
    ) -> None:
        self._pool = pool
        self._owns_socket = True
        self._socket = sock
        self._label = label
        self._buffer = rest
        self._pieces = self._frame(head)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._pieces)
        except StopIteration:
            if self._pool is not None and self._owns_socket and not self._buffer:
                self._owns_socket = False
                self._pool.put(self._socket)
            self.close()
            raise
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection and end the iteration."""
        self._pieces = iter(())
        if self._owns_socket:
            self._owns_socket = False
            self._socket.close()

    def decompress(self, head: dict[str, str]) -> None:
        """Decompress the body, if the response headers ``head`` name gzip."""
        from .http.compression import GzipDecoder, take_decoder

        def decoded(decoder: GzipDecoder, pieces: Iterator[bytes]) -> Iterator[bytes]:
            for piece in pieces:
                yield from decoder.feed(piece)
            decoder.finish()

        if decoder := take_decoder(head):
            self._pieces = decoded(decoder, self._pieces)

    def interrupt(self) -> None:
        """Interrupt a blocked read of the response body. Call this from another thread.

        The iteration then either stops or raises an exception.
        """
        try:
            if self._owns_socket:
                self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The connection is already closed.

    def _frame(self, head: dict[str, str]) -> Iterator[bytes]:
        if head.get("transfer-encoding", "").lower() == "chunked":
            return self._chunked()
        length = head.get("content-length")
        if length is None:
            return self._to_end()
        if not (length.isascii() and length.isdecimal() and len(length) < 19):
            raise self._protocol_error(f"bad Content-Length {length!r}")
        return self._counted(int(length))

    def _to_end(self) -> Iterator[bytes]:
        while piece := self._take(CHUNK):
            yield piece

    def _counted(self, left: int) -> Iterator[bytes]:
        while left:
            piece = self._take(min(left, CHUNK))
            if not piece:
                raise self._protocol_error("unexpected EOF")
            left -= len(piece)
            yield piece

    def _chunked(self) -> Iterator[bytes]:
        while True:
            size_text = self._line().partition(b";")[0].strip()
            if not size_text or size_text.strip(b"0123456789abcdefABCDEF"):
                raise self._protocol_error("malformed chunk")
            if len(size_text) > 15:
                raise self._protocol_error("chunk too large")
            size = int(size_text, 16)
            if size == 0:
                while self._line():
                    pass
                return
            yield from self._counted(size)
            if self._line():
                raise self._protocol_error("malformed chunk")

    def _take(self, size: int) -> bytes:
        if not self._buffer:
            self._buffer = self._receive()
        piece, self._buffer = self._buffer[:size], self._buffer[size:]
        return piece

    def _line(self) -> bytes:
        while b"\r\n" not in self._buffer:
            more = self._receive()
            if not more or len(self._buffer) > MAX_HEAD:
                raise self._protocol_error("unexpected EOF")
            self._buffer += more
        line, _, self._buffer = self._buffer.partition(b"\r\n")
        return line

    def _receive(self) -> bytes:
        try:
            return self._socket.recv(CHUNK)
        except OSError as error:
            raise TransportError(f"{self._label}: {reason_of(error)}") from error

    def _protocol_error(self, reason: str) -> ProtocolError:
        return ProtocolError(f"{self._label}: {reason}")


def _exchange(
    method: str,
    target: str,
    body: bytes | BinaryIO,
    headers: Mapping[str, str],
    options: Options,
    timeout: float,
    pool: ConnectionPool | None,
) -> tuple[int, dict[str, str], Chunks]:
    label = f'{method.capitalize()} "{options.url}{_display_target(target)}"'
    lines = [
        f"{method} {options.prefix}{target} HTTP/1.1",
        f"Host: {options.host_header}",
        "User-Agent: pyconsul-client",
    ]
    if pool is None:
        lines.append("Connection: close")
    decompresses = "accept-encoding" not in map(str.lower, headers)
    if decompresses and not (options.is_local or target.startswith(_LIVE_STREAMS)):
        lines.append("Accept-Encoding: gzip")
    start, file = (body, None) if isinstance(body, bytes) else (b"", body)
    if body or method in ("PUT", "POST"):
        size = os.fstat(file.fileno()).st_size if file else len(start)
        lines.append(f"Content-Length: {size}")
    for name, value in (options.headers() | dict(headers)).items():
        lines.append(f"{name}: {value}")
    if any("\r" in line or "\n" in line for line in lines):
        raise OptionsError("a line break in a header or the request target")
    if " " in target:
        raise OptionsError("a space in the request target; write it as %20")
    head = "\r\n".join(lines).encode() + b"\r\n\r\n"
    reused = pool.take() if pool else None
    sock = reused or _connect(options, label, min(timeout, CONNECT_TIMEOUT))
    try:
        sock.settimeout(timeout)
        try:
            sock.sendall(head + start)
            if file:
                sock.sendfile(file)
        except BrokenPipeError, ConnectionResetError:
            # The agent can reject a large body early; its response gives the reason.
            pool = None
        status, response_headers, rest = _read_head(sock, label)
        if "close" in response_headers.get("connection", "").lower():
            pool = None
        if method == "HEAD" or status in (204, 304):
            pool = None
            sock.close()
            response_headers["content-length"] = "0"
            rest = b""
        chunks = Chunks(sock, label, response_headers, rest, pool)
        if decompresses and "content-encoding" in response_headers:
            chunks.decompress(response_headers)
        return status, response_headers, chunks
    except OSError as error:
        sock.close()
        can_repeat = not file and _is_idempotent(method, target)
        if reused and can_repeat and not isinstance(error, TimeoutError):
            # The agent or a reloading proxy has just closed the connection.
            return _exchange(method, target, body, headers, options, timeout, pool)
        raise TransportError(f"{label}: {reason_of(error)}") from error
    except BaseException:
        sock.close()
        raise


def _display_target(target: str) -> str:
    """Format a request's path and query string as Go's error messages show them.

    The parameters are sorted, and each name is followed by ``=``. The ``raw`` parameter
    is omitted, because it only selects the response format.
    """
    path, _, query = target.partition("?")
    words = sorted(
        word if "=" in word else f"{word}="
        for word in query.replace("/", "%2F").split("&")
        if word and word != "raw"
    )
    return f"{path}?{'&'.join(words)}" if words else path


def _is_idempotent(method: str, target: str) -> bool:
    """Return whether a request is a read, or an unconditional write of one key."""
    path, _, query = target.partition("?")
    names = {pair.partition("=")[0] for pair in query.split("&")}
    is_set = method == "PUT" and path.startswith("/v1/kv/")
    return method == "GET" or (is_set and names <= {"", "dc", "ns", "flags", "ttl"})


def _connect(options: Options, label: str, timeout: float) -> socket.socket:
    # Load the TLS files first, so that an invalid file does not leak a socket.
    context = options.ssl_context() if options.tls else None
    if options.socket_path:
        where = f"dial unix {options.socket_path}: connect"
    else:
        where = f"dial tcp {options.authority}: connect"
    try:
        if options.socket_path:
            from pyconsul_support.platform.sockets import unix_socket

            sock = unix_socket()
            try:
                sock.settimeout(timeout)
                sock.connect(options.socket_path)
            except BaseException:
                sock.close()
                raise
        else:
            # A str host would import ``encodings.idna``, which is slow.
            host = options.host.encode() if options.host.isascii() else options.host
            sock = socket.create_connection(
                (host, options.port),  # pyright: ignore[reportArgumentType] bytes do
                timeout,
            )
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            enable_keepalive(sock, options.keepalive)
    except socket.gaierror as error:
        raise TransportError(
            f"{label}: dial tcp: lookup {options.host}: no such host"
        ) from error
    except OSError as error:
        raise TransportError(f"{label}: {where}: {reason_of(error)}") from error
    if context is None:
        return sock
    try:
        return context.wrap_socket(
            sock, server_hostname=options.server_name or options.host
        )
    except OSError as error:
        sock.close()
        raise TransportError(f"{label}: {_tls_reason(error)}") from error


def _read_head(sock: socket.socket, label: str) -> tuple[int, dict[str, str], bytes]:
    buffer = b""
    while True:
        while b"\r\n\r\n" not in buffer:
            if len(buffer) > MAX_HEAD:
                raise ProtocolError(f"{label}: response headers too large")
            more = sock.recv(CHUNK)
            if not more:
                raise ConnectionError("EOF")
            buffer += more
        head, _, buffer = buffer.partition(b"\r\n\r\n")
        first, *fields = head.decode("latin-1").split("\r\n")
        version, _, rest = first.partition(" ")
        code = rest[:3]
        digits = code.isascii() and code.isdecimal() and len(code) == 3
        if not version.startswith("HTTP/1.") or not digits:
            raise ProtocolError(f"{label}: malformed HTTP response")
        if code[0] == "1":
            continue
        headers: dict[str, str] = {}
        for field in fields:
            name, colon, value = field.partition(":")
            if not colon:
                raise ProtocolError(f"{label}: malformed HTTP header")
            headers[name.strip().lower()] = value.strip()
        if version == "HTTP/1.0":
            headers.setdefault("connection", "close")
        return int(code), headers, buffer


_UNTRUSTED = frozenset((18, 19, 20, 21))
"""OpenSSL's verification codes for a certificate without a trusted issuer."""


def _tls_reason(error: OSError) -> str:
    """Return the message that Go would give for a failed TLS handshake."""
    # Use getattr, so that ``ssl`` need not be imported here.
    code: object = getattr(error, "verify_code", None)
    if code is not None:
        why = (
            "certificate signed by unknown authority"
            if code in _UNTRUSTED
            else str(getattr(error, "verify_message", error)).rstrip(".")
        )
        return f"tls: failed to verify certificate: x509: {why}"
    if getattr(error, "reason", None) in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return "http: server gave HTTP response to HTTPS client"
    return f"tls: {reason_of(error)}"
