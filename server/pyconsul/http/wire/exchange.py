"""The steps from a parsed request to its response, for HTTP/1.1 and HTTP/2.

An exchange audits the request, runs its handler, and passes the response to the
response cache, to the client and to identical requests. A request that has to wait,
such as a blocking query, holds a future instead of an asyncio task.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from pyconsul.http.errors import CLIENT_CLOSED, error_response
from pyconsul.http.response_cache import NO_AUDIT
from pyconsul.http.routing import Request, Response
from pyconsul.http.wire.blocking_coalescing import CoalescedBlockingRead
from pyconsul.http.wire.coalescing import CoalescedRead
from pyconsul.http.wire.context import ServerContext
from pyconsul.http.wire.request_log import log_request
from pyconsul.http.wire.stream import Stream
from pyconsul.http.wire.uploads import close_upload_after
from pyconsul.lib.futures import when_done

if TYPE_CHECKING:
    from pyconsul.http.audit.log import AuditedRequest

_NO_WAIT_S = 0.001


class Exchange:
    """The state of one unfinished response. A subclass writes it in its protocol.

    An HTTP/2 stream is one exchange. An HTTP/1.1 connection reuses one exchange for all
    its requests, which saves an allocation per request.
    """

    __slots__ = (
        "audited",
        "began",
        "blocked",
        "flight",
        "is_blocking",
        "left_s",
        "peer",
        "pending",
        "server",
        "stream",
        "subscribed_to",
        "transport",
    )

    transport: asyncio.Transport

    def __init__(self, server: ServerContext) -> None:
        self.server = server
        self.peer = b""
        """The client's address in the audit log."""
        self.audited: AuditedRequest | None = None
        self.began = 0.0
        """The ``perf_counter`` time at which the request arrived."""
        self.left_s = 0.0
        """The seconds that the next dispatched request may block; 0 means ``?wait``."""
        self.pending: asyncio.Future[Response] | None = None
        self.blocked: Request | None = None
        """The request of ``pending``, if it is a read that waits for a change."""
        self.is_blocking = False
        """Whether ``pending`` belongs to a blocking query."""
        self.flight: CoalescedRead | CoalescedBlockingRead | None = None
        """The coalesced read through which identical requests share this response."""
        self.subscribed_to: CoalescedRead | CoalescedBlockingRead | None = None
        """The coalesced read whose response this request waits for."""
        self.stream: Stream | None = None

    def run_request(self, key: bytes, left_s: float = 0.0) -> None:
        """Run the request ``key``, which no longer waits for a shared response."""
        raise NotImplementedError

    def write_response(
        self, request: Request, head: bytes, body: bytes, shared: bytes | None
    ) -> None:
        """Write a whole response, whose ``head`` holds HTTP/1.1 lines.

        ``shared`` is the same response as one buffer, if other clients also get it.
        """
        raise NotImplementedError

    def write_shared(self, data: bytes) -> None:
        """Write the HTTP/1.1 bytes of the response to an identical request."""
        raise NotImplementedError

    def start_stream(self, request: Request, head: bytes) -> Stream:
        """Write the head of a streamed response, and return the sink for its body."""
        raise NotImplementedError

    def run_next(self) -> None:
        """Continue with the requests that were queued behind a pending response."""

    def dispatch(self, request: Request, key: bytes | None) -> None:
        """Run a request's handler, and respond as soon as it has a result.

        ``key`` holds the request as HTTP/1.1 bytes, by which the response is cached and
        shared. If it is ``None``, the response is neither cached nor shared.
        """
        server = self.server
        if self.left_s:
            request.remaining_wait_s, self.left_s = self.left_s, 0.0
        if server.audit is None:
            result = server.app.handle(request)
        else:
            # A request that waited for its body or a shared response is already logged.
            self.audited = self.audited or server.audit.start(request, self.peer)
            key = None if self.audited.is_enforced else key
            result = self.audited.handle(request)
        if request.upload is not None:
            close_upload_after(request, result)
        if isinstance(result, Response):
            self.respond(request, result, key)
        elif result.done():
            self.respond(request, _outcome(result), None)
        else:
            self.pending, self.is_blocking = result, "index" in request.query
            self.blocked = request if _waits_for_change(request) else None
            if key is not None:
                self.flight = server.begin_coalescing(key, request)
            if type(self.flight) is CoalescedRead:
                # Reads are faster if a batch of replies is decoded before any is sent.
                run = server.requests.run
                result.add_done_callback(partial(run, self._on_done, request))
            else:
                when_done(result, partial(self._on_done, request))

    @property
    def is_running(self) -> bool:
        """Whether a response that has an end is unfinished."""
        if self.stream is not None:
            return not self.stream.is_endless
        return self.pending is not None or self.subscribed_to is not None

    @property
    def is_waiting(self) -> bool:
        """Whether the request is a blocking query that a restart has not ended."""
        if isinstance(self.subscribed_to, CoalescedBlockingRead):
            return True
        return self.blocked is not None and self.blocked.remaining_wait_s != _NO_WAIT_S

    def end_wait(self) -> None:
        """Run a blocking query again as if its time had run out, if there is one."""
        request, pending, flight = self.blocked, self.pending, self.flight
        if request is None or pending is None or request.remaining_wait_s == _NO_WAIT_S:
            return
        self.pending = self.flight = self.blocked = None
        pending.cancel()
        if flight is not None:
            flight.lost()
        self.left_s = _NO_WAIT_S
        self.dispatch(request, None)
        if self.pending is None:  # pyright: ignore[reportUnnecessaryComparison]
            self.run_next()

    def _on_done(self, request: Request, result: asyncio.Future[Response]) -> None:
        if self.pending is result:
            self.pending = self.blocked = None
            self.respond(request, _outcome(result), None)
            self.run_next()
            return
        if self.server.logs_requests:
            log_request(request, CLIENT_CLOSED, self.transport, self.began)
        if not result.cancelled():
            result.exception()

    def respond(self, request: Request, response: Response, key: bytes | None) -> None:
        """Send a response, share it, and offer it to the cache if there is a key."""
        server = self.server
        if (audited := self.audited) is not None:
            self.audited = None
            audited.complete(response.status)
        if server.logs_requests:
            log_request(request, response.status, self.transport, self.began)
        if response.status == 500:
            server.errors.add(request, response.body)
        flight, self.flight = self.flight, None
        if self.transport.is_closing():
            if flight is not None:
                flight.lost()
            return
        if server.measure is not None:
            server.measure(request, self.began)
        head, body = server.app.render(request, response)
        if response.stream is not None:
            if flight is not None:
                flight.complete(request, response)
            head = server.status_prefix(response.status) + head
            self.stream = self.start_stream(request, head)
            self.stream.is_endless = response.is_endless
            response.stream(self.stream)
            return
        if key is not None and response.cells and response.status in (200, 404):
            # The fields are missing until the audit log has identified the token.
            audit = NO_AUDIT if audited is None else audited.fields
            if audit is not None:
                server.app.response_cache.offer(
                    key,
                    response.status,
                    head + b"\r\n",
                    body,
                    response.cells,
                    response.max_contact_ms,
                    None if server.measure is None else server.measure.tally(request),
                    audit,
                )
        head = server.status_prefix(response.status) + head
        if flight is None:
            self.write_response(request, head, body, None)
        else:
            shared = b"%b\r\n%b" % (head, body)
            self.write_response(request, head, body, shared)
            flight.complete(request, shared)

    def on_response(self, request: Request, answer: bytes | Response) -> None:
        """Send the response that was produced for the identical ``request``."""
        if not isinstance(answer, bytes):
            self.respond(request, answer, None)
            return
        if self.audited is not None:
            audited, self.audited = self.audited, None
            audited.complete(int(answer[9:12]))  # The status follows "HTTP/1.1 ".
        if self.server.measure is not None:
            self.server.measure(request, self.began)
        if self.server.logs_requests:
            log_request(request, int(answer[9:12]), self.transport, self.began)
        self.write_shared(answer)

    def cancel(self) -> None:
        """Stop all work on the response, because the client will not receive it."""
        if self.audited is not None:
            self.audited.complete()
        pending, flight, stream = self.pending, self.flight, self.stream
        self.pending = self.flight = self.stream = self.blocked = None
        if pending is not None:
            pending.cancel()
        if self.subscribed_to is not None:
            if self.server.logs_requests and (request := self.subscribed_to.request):
                log_request(request, CLIENT_CLOSED, self.transport, self.began)
            self.subscribed_to.leave(self)
        if flight is not None:
            flight.lost()
        if stream is not None:
            stream.lost()


def _outcome(result: asyncio.Future[Response]) -> Response:
    """Return a completed handler's response, or the response for its error."""
    if result.cancelled():
        return Response(503)
    error = result.exception()
    return result.result() if error is None else error_response(error)


def _waits_for_change(request: Request) -> bool:
    if request.method != "GET":
        return False
    has_hash = request.path.startswith("/v1/agent/service/") and "hash" in request.query
    return has_hash or "index" in request.query
