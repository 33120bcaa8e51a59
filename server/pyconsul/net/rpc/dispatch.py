"""The server side of a net/rpc stream: read each request and write its response.

The stream is either a yamux stream or a plain connection. As in Go, the calls on one
stream are served one at a time. Calls are served with callbacks, without an asyncio
task per call.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from functools import partial
from typing import Any, Protocol

from pyconsul.calls.rate_limit import RETRY_ELSEWHERE_ERROR
from pyconsul.lib.request_queue import DELAYED_MAX, RequestQueue
from pyconsul.lib.timeslice import run_sliced
from pyconsul.net.rpc.errors import (
    ILL_FORMED,
    NO_SERVICE,
    UNKNOWN_METHOD_PREFIX,
    UNREADABLE,
)
from pyconsul.net.rpc.framing import (
    FramingError,
    Methods,
    PairReader,
    RpcMethod,
    encode_pair,
)
from pyconsul.net.rpc.large_replies import encode_large, is_large
from pyconsul.types.errors import ConsulError, TooManyRequestsError
from pyconsul.types.messages import Caller, Reply

_log = logging.getLogger(__name__)
_NEVER_DELAYED = "Status."
"""The prefix of the cheap methods that autopilot and health probes use."""


class Channel(Protocol):
    """The interface to the yamux stream or connection that ``RpcDispatcher`` serves."""

    buffered: int
    """Bytes of incomplete messages held for this connection."""

    def write(self, stream: int, data: bytes) -> bool:
        """Send data; return ``False`` if the dispatcher must wait for ``resume``."""
        ...

    def consumed(self, stream: int, size: int) -> None:
        """Let the peer send more data, because ``size`` bytes were processed."""
        ...

    def finish(self, stream: int) -> None:
        """Close the stream after its pending data is sent."""
        ...


class Service:
    """The state that all ``RpcDispatcher`` objects of a server share.

    It holds the ``Caller`` that executes calls, the method codecs and the message size
    limit.
    """

    def __init__(self, caller: Caller, methods: Methods, max_message: int) -> None:
        self.caller = caller
        self.methods = methods
        self.max_message = max_message
        self.requests: RequestQueue | None = None
        """The queue in which calls and replies wait while the server is overloaded."""
        self.running = 0
        """The number of calls in progress."""
        self.services = {name.partition(".")[0] for name in methods}

    def unknown(self, name: str) -> str:
        """Return Go's error message for an unknown RPC method."""
        service, dot, _ = name.rpartition(".")
        if not dot:
            return f"{ILL_FORMED}{name}"
        return (
            f"{UNKNOWN_METHOD_PREFIX if service in self.services else NO_SERVICE}{name}"
        )


class RpcDispatcher:
    """Reads RPC requests from one stream, executes them and writes the responses."""

    __slots__ = (
        "_blocked",
        "_channel",
        "_counted",
        "_delayed",
        "_encoding",
        "_ended",
        "_held",
        "_reader",
        "_service",
        "_stream",
        "_waiting",
    )

    def __init__(self, service: Service, channel: Channel, stream: int = 0) -> None:
        self._service = service
        self._channel = channel
        self._stream = stream
        self._reader = PairReader(service.max_message)
        self._held: deque[bytes] = deque()  # Received during a call.
        self._waiting: asyncio.Future[Reply] | None = None
        self._encoding: asyncio.Future[list[bytes]] | None = None  # A large reply.
        self._blocked = False  # A reply is waiting for the peer's window.
        self._counted = 0  # This stream's share of channel.buffered.
        self._delayed = False  # A request is in the request queue.
        self._ended = False

    @property
    def busy(self) -> bool:
        """Whether a call is running or its response is still being sent."""
        return (
            self._waiting is not None
            or self._encoding is not None
            or self._blocked
            or self._delayed
        )

    def receive(self, data: bytes) -> None:
        """Process bytes received on the stream; can raise ``FramingError``."""
        if self._ended:
            self._channel.consumed(self._stream, len(data))
        elif self.busy:
            # Do not return these bytes to the window, so it bounds the backlog.
            self._held.append(data)
        else:
            self._feed(data)

    def resume(self) -> None:
        """Resume serving requests after flow control has delayed a reply.

        Raises ``FramingError`` if a buffered request is malformed.
        """
        if self._blocked and not self._ended:
            self._blocked = False
            self._serve_buffered()

    def cancel(self) -> None:
        """Stop serving the stream and cancel its running call."""
        self._ended = True
        self._count(0)
        self._held.clear()
        if self._encoding is not None:
            self._encoding.cancel()
            self._encoding = None
            self._service.running -= 1
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._service.running -= 1
            waiting.cancel()

    def _feed(self, data: bytes) -> None:
        self._channel.consumed(self._stream, len(data))
        self._serve_all(self._reader.feed(data))

    def _serve_buffered(self) -> None:
        """Serve the buffered RPC requests in order, until one cannot complete
        immediately.
        """
        self._serve_all(self._reader.next())
        while self._held and not self.busy and not self._ended:
            self._feed(self._held.popleft())

    def _serve_all(self, pair: tuple[dict[str, Any], Any] | None) -> None:
        reader = self._reader
        while pair is not None and self._admit(*pair):
            pair = reader.next()
        self._count(0 if self._ended else reader.buffered)

    def _count(self, size: int) -> None:
        self._channel.buffered += size - self._counted
        self._counted = size

    def _admit(self, header: dict[str, Any], body: Any) -> bool:
        """Serve a request, or delay it if the server is overloaded.

        Return whether the next request can be served now.
        """
        requests = self._service.requests
        if requests is None or requests.has_time():
            return self._serve(header, body)
        name = str(header.get("ServiceMethod"))
        if name.startswith(_NEVER_DELAYED):
            return self._serve(header, body)
        if DELAYED_MAX.is_full(len(requests)):
            error = TooManyRequestsError(RETRY_ELSEWHERE_ERROR)
            return self._write_error(name, header.get("Seq", 0), error)
        self._delayed = True
        self._service.running += 1
        requests.delay(self._serve_delayed, header, body)
        return False

    def _serve_delayed(self, header: dict[str, Any], body: Any) -> None:
        self._delayed = False
        self._service.running -= 1
        if not self._ended:
            self._continue((header, body))

    def _serve(self, header: dict[str, Any], body: Any) -> bool:
        """Start one RPC request, and return whether the next can be served now.

        The result is false, for example, if the call is still running or the request
        was rejected.
        """
        service = self._service
        name, seq = header.get("ServiceMethod", ""), header.get("Seq", 0)
        if name.__class__ is not str or seq.__class__ is not int:
            raise FramingError("malformed header")
        method = service.methods.get(name)
        if method is None:
            self._reject(name, seq, service.unknown(name))
            return False
        try:
            args = method.args_from_plain(body)
        except ConsulError as error:
            self._reject(name, seq, f"{UNREADABLE}{error}")
            return False
        except Exception as error:
            _log.exception("rpc: cannot decode the argument of %s", name)
            self._reject(name, seq, f"{UNREADABLE}{type(error).__name__}")
            return False
        try:
            outcome = service.caller.call(name, args)
        except Exception as error:
            return self._write_error(name, seq, error)
        if isinstance(outcome, Reply):
            return self._write_reply(name, seq, method, args, outcome)
        self._waiting = outcome
        service.running += 1
        on_done = partial(self._on_call_done, name, seq, method, args)
        if service.requests is not None:
            # One write can complete thousands of blocking queries.
            on_done = partial(service.requests.run, on_done)
        outcome.add_done_callback(on_done)
        return False

    def _on_call_done(
        self,
        name: str,
        seq: int,
        method: RpcMethod,
        args: Any,
        outcome: asyncio.Future[Reply],
    ) -> None:
        if self._waiting is not outcome:
            if not outcome.cancelled():
                outcome.exception()  # Mark it as retrieved; there is no waiter.
            return
        self._waiting = None
        self._service.running -= 1
        if outcome.cancelled():
            done = self._write_error(name, seq, ConsulError("the call was cancelled"))
        elif (error := outcome.exception()) is not None:
            done = self._write_error(name, seq, error)
        else:
            done = self._write_reply(name, seq, method, args, outcome.result())
        if done:
            self._continue()

    def _continue(self, first: tuple[dict[str, Any], Any] | None = None) -> None:
        try:
            if first is None or self._serve(*first):
                self._serve_buffered()
        except ConsulError as error:
            _log.warning("rpc: stream dropped: %s", error)
            self._channel.finish(self._stream)
            self.cancel()

    def _write_reply(
        self, name: str, seq: int, method: RpcMethod, args: Any, reply: Reply
    ) -> bool:
        header = {"Error": "", "Seq": seq, "ServiceMethod": name}
        if is_large(method, reply.value):
            chunks = run_sliced(encode_large(header, method, reply, args))
            if isinstance(chunks, asyncio.Future):
                self._encoding = chunks
                self._service.running += 1
                chunks.add_done_callback(partial(self._on_encoded, name, seq))
                return False
            return self._write_all(chunks)
        try:
            encoded = encode_pair(header, method.reply_to_plain(reply, args))
        except Exception as error:
            return self._write_error(name, seq, error)
        return self._write(encoded)

    def _on_encoded(
        self, name: str, seq: int, chunks: asyncio.Future[list[bytes]]
    ) -> None:
        """Send a large RPC reply after its incremental encoding has finished.

        ``chunks`` is the future of the encoded bytes. If encoding failed, send the
        error instead.
        """
        if self._encoding is not chunks:
            return
        self._encoding = None
        self._service.running -= 1
        error = chunks.exception()
        if error is not None:
            done = self._write_error(name, seq, error)
        else:
            done = self._write_all(chunks.result())
        if done:
            self._continue()

    def _write_error(self, name: str, seq: int, error: BaseException) -> bool:
        if isinstance(error, ConsulError):
            text = str(error)
        else:
            _log.error("rpc: %s failed", name, exc_info=error)
            text = f"internal error: {type(error).__name__}"
        return self._write(
            encode_pair({"Error": text, "Seq": seq, "ServiceMethod": name}, {})
        )

    def _reject(self, name: str, seq: int, text: str) -> None:
        """Respond to an undecodable RPC request with the error message ``text``.

        ``name`` and ``seq`` are the request's method name and sequence number. The
        stream is then closed, as Go's net/rpc server does.
        """
        header = {"Error": text, "Seq": seq, "ServiceMethod": name}
        self._channel.write(self._stream, encode_pair(header, {}))
        self._channel.finish(self._stream)
        self._ended = True

    def _write_all(self, pieces: list[bytes]) -> bool:
        for piece in pieces:
            self._write(piece)
        return not self._blocked

    def _write(self, data: bytes) -> bool:
        self._blocked = not self._channel.write(self._stream, data)
        return not self._blocked
