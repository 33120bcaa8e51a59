"""The server side of a net/rpc stream: read each request and write its response.

The stream is either a yamux stream or a plain connection. As in Go, the calls on one
stream are served one at a time. Calls are served with callbacks, without an asyncio
task per call.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from pyconsul.calls.methods import READ_METHODS
from pyconsul.calls.rate_limit import RETRY_ELSEWHERE_ERROR
from pyconsul.lib.futures import then, when_done
from pyconsul.lib.input_budget import SMALL_REQUEST_BYTES, Account
from pyconsul.lib.request_queue import DELAYED_MAX, RequestQueue
from pyconsul.lib.timeslice import SlicedWork, run_sliced
from pyconsul.net.rpc.codec.bodies import Body
from pyconsul.net.rpc.codec.methods import RpcMethod
from pyconsul.net.rpc.errors import (
    ILL_FORMED,
    NO_SERVICE,
    STOPPING,
    UNKNOWN_METHOD_PREFIX,
    UNREADABLE,
)
from pyconsul.net.rpc.framing import (
    FramingError,
    MessageReader,
    Methods,
    encode_pair,
    encode_value,
)
from pyconsul.net.rpc.reply_cache import MAX_REQUEST, ReplyCache
from pyconsul.net.rpc.reply_encoder import Chunks, ReplyEncoder
from pyconsul.net.rpc.request_size import (
    ANONYMOUS_VALUES_MAX,
    VALUE_BYTES,
    VALUES_MAX,
    find_token,
)
from pyconsul.types.errors import ConsulError, NoLeaderError, TooManyRequestsError
from pyconsul.types.messages import Caller, Reply
from pyconsul.types.msgpack_size import count_values

_log = logging.getLogger(__name__)
_NEVER_DELAYED = "Status."
"""The prefix of the cheap methods that autopilot and health probes use."""
_MAX_HEADER = 1024  # A request's header holds a method name and a number.
_CHUNK_BYTES = 48  # The memory of one received chunk, without its content.


class Channel(Protocol):
    """The interface to the yamux stream or connection that ``RpcDispatcher`` serves."""

    account: Account
    """The connection's account in the input budget."""

    def write(self, stream: int, data: bytes) -> bool:
        """Send data; return ``False`` if the dispatcher must wait for ``resume``."""
        ...

    def flush(self) -> None:
        """Pass the written data to the transport now."""
        ...

    def consumed(self, stream: int, size: int) -> None:
        """Let the peer send more data, because ``size`` bytes were processed."""
        ...

    def finish(self, stream: int) -> None:
        """Close the stream after its pending data is sent."""
        ...


class Service:
    """The state that all ``RpcDispatcher`` objects of a server share.

    It holds the ``Caller`` that executes calls, the method codecs, the reply cache and
    the message size limit.
    """

    def __init__(self, caller: Caller, methods: Methods, max_message: int) -> None:
        self.caller = caller
        self.methods = methods
        self.max_message = max_message
        self.is_authenticated: Callable[[str], bool] = lambda token: False
        """Returns whether an ACL token is valid, which authenticates its connection."""
        self.requests: RequestQueue | None = None
        """The queue in which calls and replies wait while the server is overloaded."""
        self.cache = ReplyCache()
        self.encoder = ReplyEncoder()
        self.running = 0
        """The number of calls in progress."""
        self.writes: set[asyncio.Future[Reply]] = set()
        """The writes in progress."""
        self.is_stopping = False
        """Whether new calls are rejected, so that their callers use another server."""
        self.rejected = 0
        """The number of requests that could not be decoded."""
        self.cache_hits = 0
        """The number of calls that the reply cache answered without ``caller``."""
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
        "_delayed",
        "_encoding",
        "_ended",
        "_held",
        "_held_bytes",
        "_is_counted",
        "_reader",
        "_request_bytes",
        "_service",
        "_stream",
        "_waiting",
    )

    def __init__(self, service: Service, channel: Channel, stream: int = 0) -> None:
        self._service = service
        self._channel = channel
        self._stream = stream
        self._reader = MessageReader(service.max_message, _MAX_HEADER)
        self._held: deque[bytes] = deque()  # Received during a call.
        self._waiting: asyncio.Future[Reply] | None = None
        self._encoding: asyncio.Future[None] | None = None  # A large reply.
        self._blocked = False  # A reply is waiting for the peer's window.
        self._held_bytes = 0
        self._request_bytes = 0  # The memory of the current request, if it is large.
        self._is_counted = False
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
            self._held_bytes += len(data) + _CHUNK_BYTES
            self._count()
        else:
            self._feed(data)

    def resume(self) -> None:
        """Resume serving requests after flow control has delayed a reply.

        Raises ``FramingError`` if a buffered request is malformed.
        """
        if self._blocked and not self._ended:
            self._blocked = False
            if not self.busy:
                self._serve_buffered()

    def cancel(self) -> None:
        """Stop serving the stream and cancel its running call."""
        self._end()
        if self._encoding is not None:
            self._encoding.cancel()
            self._encoding = None
            self._service.running -= 1
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._service.running -= 1
            self._service.writes.discard(waiting)
            waiting.cancel()

    def _end(self) -> None:
        self._ended = True
        self._reader = MessageReader(0)
        self._held.clear()
        self._channel.account.release(self)

    def _feed(self, data: bytes) -> None:
        self._channel.consumed(self._stream, len(data))
        self._serve_all(self._reader.feed(data))

    def _serve_buffered(self) -> None:
        """Serve buffered RPC requests in order, until one cannot complete at once."""
        self._serve_all(self._reader.next())
        while self._held and not self.busy and not self._ended:
            data = self._held.popleft()
            self._held_bytes -= len(data) + _CHUNK_BYTES
            self._feed(data)

    def _serve_all(self, pair: tuple[dict[str, Any], Body] | None) -> None:
        reader = self._reader
        if self._is_counted and pair is not None:
            self._channel.account.release(self)  # The next request has a new deadline.
        while pair is not None and self._admit(*pair):
            pair = reader.next()
        if self._is_counted or self._request_bytes or reader.buffered:
            self._count()

    def _count(self) -> None:
        """Report the memory of this stream's requests to the input budget."""
        is_busy = self.busy
        if not is_busy:
            self._request_bytes = 0
        size = self._reader.memory_bytes + self._held_bytes + self._request_bytes
        self._is_counted = size > 0 and not self._ended
        if self._is_counted:
            self._channel.account.hold(self, size, is_unfinished=not is_busy)
        else:
            self._channel.account.release(self)

    def _check_size(self, body: Body) -> None:
        """Estimate a request's decoded size; raise ``ConsulError`` if too large."""
        account, values = self._channel.account, 0
        if not account.is_authenticated:
            values = count_values(body, ANONYMOUS_VALUES_MAX)
            if values > ANONYMOUS_VALUES_MAX:
                self._authenticate(find_token(body))
                if not account.is_authenticated:
                    ANONYMOUS_VALUES_MAX.reached()
                    raise ConsulError(
                        f"more than {ANONYMOUS_VALUES_MAX:d} values without a valid "
                        "token or certificate (limit rpc_anonymous_values)"
                    )
        if account.is_authenticated and len(body) > VALUES_MAX:
            values = count_values(body, VALUES_MAX)
            if VALUES_MAX.is_below(values):
                raise ConsulError(
                    f"more than {VALUES_MAX:d} values (limit rpc_request_values)"
                )
        self._request_bytes = 2 * len(body) + VALUE_BYTES * values

    def _authenticate(self, token: str) -> None:
        if token and self._service.is_authenticated(token):
            self._channel.account.authenticate()

    def _admit(self, header: dict[str, Any], body: Body) -> bool:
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
        if len(body) > SMALL_REQUEST_BYTES:
            self._request_bytes = len(body)
        self._service.running += 1
        requests.delay(self._serve_delayed, header, body)
        return False

    def _serve_delayed(self, header: dict[str, Any], body: Body) -> None:
        self._delayed = False
        self._service.running -= 1
        if not self._ended:
            self._continue((header, body))

    def _serve(self, header: dict[str, Any], body: Body) -> bool:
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
        if service.is_stopping:
            return self._write_error(name, seq, NoLeaderError())
        key = body if type(body) is bytes and len(body) <= MAX_REQUEST else b""
        cached = service.cache.find(name, key)
        if cached is not None:
            service.cache_hits += 1
            if isinstance(cached, bytes):
                return self._write(_header(name, seq) + cached)
        try:
            if not key and len(body) > SMALL_REQUEST_BYTES:
                self._check_size(body)
            args = method.decode_args(body)
        except ConsulError as error:
            self._reject(name, seq, f"{UNREADABLE}{error}")
            return False
        except Exception as error:
            _log.exception("rpc: cannot decode the argument of %s", name)
            self._reject(name, seq, f"{UNREADABLE}{type(error).__name__}")
            return False
        if not self._channel.account.is_authenticated:
            self._authenticate(getattr(args, "token", ""))
        try:
            outcome = cached or service.caller.call(name, args)
        except Exception as error:
            return self._write_error(name, seq, error)
        if isinstance(outcome, Reply):
            return self._write_reply(name, seq, method, args, outcome, key)
        self._waiting = outcome
        service.running += 1
        if name not in READ_METHODS:
            service.writes.add(outcome)
        on_done = partial(self._on_call_done, name, seq, method, args)
        if service.requests is not None:
            # One write can complete thousands of blocking queries.
            on_done = partial(service.requests.run, on_done)
        when_done(outcome, on_done)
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
        self._service.writes.discard(outcome)
        if outcome.cancelled():
            done = self._write_error(name, seq, ConsulError("the call was cancelled"))
        elif (error := outcome.exception()) is not None:
            done = self._write_error(name, seq, error)
        else:
            done = self._write_reply(name, seq, method, args, outcome.result())
        if done and (self._is_counted or self._request_bytes or self._reader.buffered):
            self._continue()

    def _continue(self, first: tuple[dict[str, Any], Body] | None = None) -> None:
        try:
            if first is None or self._serve(*first):
                self._serve_buffered()
            elif self._request_bytes:
                self._count()
        except ConsulError as error:
            _log.warning("rpc: stream dropped: %s", error)
            self._channel.finish(self._stream)
            self.cancel()

    def _write_reply(
        self,
        name: str,
        seq: int,
        method: RpcMethod,
        args: Any,
        reply: Reply,
        cache_key: bytes = b"",
    ) -> bool:
        """Send the reply to an RPC; return whether the next RPC can be served now.

        ``name`` and ``seq`` are the request's method name and sequence number. If
        ``cache_key`` is given, the encoded reply might be cached under that key.
        """
        service = self._service
        try:
            body = service.encoder.encode(method, reply, args)
        except Exception as error:
            return self._write_error(name, seq, error)
        header = _header(name, seq)
        if isinstance(body, bytes):
            if cache_key:
                service.cache.offer(name, cache_key, args, reply, body)
            return self._write(header + body)
        sent = then(body, lambda chunks: run_sliced(self._send_large(header, chunks)))
        if sent is None:
            return not self._blocked
        self._encoding = sent
        service.running += 1
        sent.add_done_callback(partial(self._on_sent, name, seq))
        return False

    def _send_large(self, header: bytes, chunks: Chunks) -> SlicedWork[None]:
        """Send a large RPC reply. This generator yields once before it writes.

        Encrypting the same reply for thousands of clients in one step would block the
        event loop.
        """
        yield
        for chunk in (header + chunks[0], *chunks[1:]):
            self._write(chunk)
        self._channel.flush()

    def _on_sent(self, name: str, seq: int, sent: asyncio.Future[None]) -> None:
        """Resume serving requests after a large reply's future ``sent`` completes.

        If the reply could not be encoded, the client is first sent an error response.
        """
        if self._encoding is not sent:
            return
        self._encoding = None
        self._service.running -= 1
        if (error := sent.exception()) is not None:
            self._write_error(name, seq, error)
        if not self._blocked:
            self._continue()

    def _write_error(self, name: str, seq: int, error: BaseException) -> bool:
        if isinstance(error, NoLeaderError) and self._service.is_stopping:
            text = STOPPING
        elif isinstance(error, ConsulError):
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
        self._service.rejected += 1
        header = {"Error": text, "Seq": seq, "ServiceMethod": name}
        self._channel.write(self._stream, encode_pair(header, {}))
        self._channel.finish(self._stream)
        self._end()

    def _write(self, data: bytes) -> bool:
        self._blocked = not self._channel.write(self._stream, data)
        return not self._blocked


def _header(name: str, seq: int) -> bytes:
    """Return the header of a successful reply."""
    return encode_value({"Error": "", "Seq": seq, "ServiceMethod": name})
