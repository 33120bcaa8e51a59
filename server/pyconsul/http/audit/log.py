"""The events of the audit log, in the format of Consul Enterprise.

Each HTTP request produces a start event and a completion event. Identical requests
produce almost identical events, so the response cache stores the common JSON fields
with the response. A cache hit adds only the time, the IDs and the client's address.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from functools import partial
from time import gmtime, strftime, time_ns
from typing import Any

from msgspec.json import encode

from pyconsul.config.audit import COMPLETE, START, AuditConfig
from pyconsul.http.app import HttpApp
from pyconsul.http.audit import redaction
from pyconsul.http.audit.files import open_output
from pyconsul.http.audit.sink import Sink
from pyconsul.http.errors import CLIENT_CLOSED
from pyconsul.http.response_cache import NO_AUDIT, AuditFields
from pyconsul.http.routing import (
    HandlerResult,
    Request,
    text_response,
    token_of,
)
from pyconsul.lib.futures import EagerFuture, succeed, then
from pyconsul.types.errors import ConsulError, StartError, format_os_error
from pyconsul.types.gomsgpack import replace_invalid_utf8
from pyconsul.types.gotime import time_text
from pyconsul_support.bounded import memoize
from pyconsul_support.limits import Limit
from pyconsul_support.system.listen import peer_address

LOOKUPS_MAX = Limit(10_000, "audit_token_lookups")
"""Requests whose audit events wait for a token lookup on a server; the events of
additional requests have no accessor ID.
"""


_HEAD = (
    b'{"created_at":"%b","event_type":"audit","payload":{"id":"%b","version":"1",'
    b'"type":"HTTPEvent","timestamp":"%b",%b,"remote_addr":%b,"id":"%b"},'
)
_START = _HEAD + b'"stage":"OperationStart"}}\n'
_COMPLETE = _HEAD + b'"response":{"status":"%d"},"stage":"OperationComplete"}}\n'
_FIELDS = b'"auth":%b,"request":{"operation":%b,"endpoint":%b,"user_agent":%b,"host":%b'
UNAVAILABLE = "Request rejected: the audit log cannot be written (see the agent's log)"


class AuditLog:
    """Creates the audit events of one agent and passes them to its sinks."""

    def __init__(
        self, config: AuditConfig, app: HttpApp, is_recovery: Callable[[str], bool]
    ) -> None:
        """Create the audit log.

        ``is_recovery`` is a function that returns whether a secret is the agent
        recovery token.
        """
        self.app = app
        self.sinks: list[Sink] = []
        self.enforced: list[Sink] = []
        self.unresolved: dict[AuditedRequest, None] = {}
        """The requests whose events wait for a token lookup."""
        self.continues = False
        """Whether ``open`` continues the files of this agent's previous process."""
        self._config = config
        self._is_recovery = is_recovery
        # A random prefix and a counter are unique, and far cheaper than a random UUID.
        self._id_format = str(uuid.uuid4())[:24].encode() + b"%012x"
        self._count = 0
        self._second = 0
        self._time_format = b""

    async def open(self) -> None:
        """Open the sinks; raise ``StartError`` if one cannot be opened."""
        for settings in self._config.sink:
            try:
                output = await asyncio.to_thread(open_output, settings, self.continues)
            except OSError as error:
                problem = format_os_error(error)
                raise StartError(f"{settings.key('path')}: {problem}") from None
            self.sinks.append(Sink(settings, output))
        self.enforced = [sink for sink in self.sinks if sink.settings.is_enforced]

    async def close(self) -> None:
        """Write the remaining events and close the sinks."""
        await asyncio.sleep(0)  # Aborted connections complete their requests first.
        for audited in list(self.unresolved):
            audited.on_token()
        await asyncio.gather(*(sink.close() for sink in self.sinks))
        self.sinks = []

    @staticmethod
    def peer(transport: asyncio.BaseTransport) -> bytes:
        """Return a client's address and port as a JSON string."""
        peer: Any = transport.get_extra_info("peername")
        if isinstance(peer, str | bytes) or not peer:
            return b'"@"'  # This is how Go shows the client of a Unix socket.
        host = peer_address(peer)
        return encode(f"[{host}]:{peer[1]}" if ":" in host else f"{host}:{peer[1]}")

    def start(self, request: Request, peer: bytes) -> AuditedRequest:
        """Record that the client at ``peer`` has sent ``request``."""
        return AuditedRequest(self, request, peer)

    def record_hit(self, fields: AuditFields, peer: bytes, status: int) -> None:
        """Record the start and completion events of a request served from the cache.

        This is the hot path that ``make bench-audit`` measures.
        """
        start, end = fields
        now, first = self.now(), self.new_id()
        lines = _START % (now, first, now, start, peer, first) if start else b""
        if end:
            lines += _COMPLETE % (now, self.new_id(), now, end, peer, first, status)
        if lines:
            for sink in self.sinks:
                sink.add(lines)

    def now(self) -> bytes:
        """Return the current time in RFC 3339 format, with nanoseconds."""
        second, nanoseconds = divmod(time_ns(), 1_000_000_000)
        if second != self._second:
            self._second = second
            whole = strftime("%Y-%m-%dT%H:%M:%S", gmtime(second))
            self._time_format = whole.encode() + b".%09dZ"
        return self._time_format % nanoseconds

    def new_id(self) -> bytes:
        """Return a unique ID in the form of a UUID."""
        self._count += 1
        return self._id_format % self._count

    def stages(self, request: Request) -> tuple[bool, bool]:
        """Return two booleans: whether to log the request's start and its completion.

        The audit log's configured filters can exclude either event.
        """
        has_start = has_end = True
        for rule in self._config.filter:
            if rule.matches(request.method, request.path):
                has_start &= not rule.has_stage(START)
                has_end &= not rule.has_stage(COMPLETE)
        return has_start, has_end

    def describe(self, request: Request, token: str) -> bytes:
        """Return the JSON fields that describe a request in its audit events.

        The fields cover the ACL token's identity, the HTTP method, the URL, the user
        agent and the host. ``token`` is the request's secret ID, which is redacted.
        """
        record = self.app.resolver.token_record(token)
        if record is not None:
            auth = _auth(record.accessor_id, record.description, record.create_time)
        elif self._is_recovery(token):
            auth = _auth("", "Agent recovery token", 0)
        else:
            auth, token = _auth("", "Unresolved token", 0), ""
        return _FIELDS % (
            auth,
            encode(request.method[:32]),
            encode(redaction.endpoint(request, token, self._is_secret)),
            encode(redaction.header(request, b"user-agent", token)),
            encode(redaction.header(request, b"host", token)),
        )

    def _is_secret(self, text: str) -> bool:
        is_stored = self.app.resolver.token_record(text) is not None
        return is_stored or self._is_recovery(text)


@memoize()
def _auth(accessor_id: str, description: str, create_time: int) -> bytes:
    return encode(
        {
            "accessor_id": accessor_id,
            "description": replace_invalid_utf8(description[: redaction.VALUE_MAX]),
            "create_time": time_text(create_time),
        }
    )


class AuditedRequest:
    """Writes the start and completion audit events of one HTTP request.

    If the request's ACL token must be looked up on a server, the events are written
    after the lookup, with their original timestamps. The request's handler normally
    does not wait for them. If a sink's delivery guarantee is ``enforced``, the handler
    runs only after the start event has been written.
    """

    __slots__ = (
        "_id",
        "_is_admitted",
        "_log",
        "_peer",
        "_request",
        "_resolved",
        "_result",
        "_stages",
        "_started_at",
        "_token",
        "fields",
        "is_enforced",
    )

    def __init__(self, log: AuditLog, request: Request, peer: bytes) -> None:
        self._log = log
        self._request = request
        self._peer = peer
        self._stages = has_start, has_end = log.stages(request)
        self._result: tuple[bytes, int] | None = None
        self._resolved: asyncio.Future[None] | None = None
        self.fields: AuditFields | None = None
        """The shared text of the events, or ``None`` until the token is resolved."""
        self.is_enforced = has_start and bool(log.enforced)
        """Whether the request waits for its start event to be written. Its response
        must then be neither cached nor shared.
        """
        self._is_admitted = False
        if not (has_start or has_end):
            self.fields = NO_AUDIT
            return
        self._started_at, self._id = log.now(), log.new_id()
        route = request.route
        self._token = (route.find_token(request) if route else "") or token_of(request)
        lookup = self._look_up_token()
        if lookup is None:
            self.on_token()
        else:
            log.unresolved[self] = None
            lookup.add_done_callback(self._on_lookup)

    def _look_up_token(self) -> asyncio.Future[Any] | None:
        if LOOKUPS_MAX.is_full(len(self._log.unresolved)):
            return None
        try:
            return self._log.app.resolver.prepare(self._token)
        except ConsulError:
            return None  # The token is known to be invalid.

    def _on_lookup(self, done: asyncio.Future[Any]) -> None:
        if not done.cancelled():
            done.exception()  # The handler reports an invalid token.
        self.on_token()

    def on_token(self) -> None:
        """Queue the request's pending audit events after its token lookup."""
        if self.fields is not None:
            return
        log, (has_start, has_end) = self._log, self._stages
        log.unresolved.pop(self, None)
        text = log.describe(self._request, self._token)
        self.fields = (text if has_start else b"", text if has_end else b"")
        if self.is_enforced:
            self._is_admitted = all(sink.is_available for sink in log.enforced)
        if has_start:
            at = self._started_at
            self._add(_START % (at, self._id, at, text, self._peer, self._id))
        if self._result is not None:
            self._add_completion(*self._result)
        if self._resolved is not None:
            succeed(self._resolved, None)

    def complete(self, status: int = CLIENT_CLOSED) -> None:
        """Record the request's result. Later calls have no effect."""
        if self._result is None:
            self._result = result = self._log.now(), status
            self._add_completion(*result)

    def _add_completion(self, at: bytes, status: int) -> None:
        if self.fields is not None and (text := self.fields[1]):
            own = self._log.new_id()
            self._add(_COMPLETE % (at, own, at, text, self._peer, self._id, status))

    def _add(self, line: bytes) -> None:
        for sink in self._log.sinks:
            sink.add(line, self._is_admitted and sink.settings.is_enforced)

    def handle(self, request: Request) -> HandlerResult:
        """Run the request's HTTP handler and return its result.

        If an audit sink's delivery guarantee is ``enforced``, first wait until the
        start event is written. If that write fails, return status 503 without running
        the handler.
        """
        if not self.is_enforced:
            return self._log.app.handle(request)

        def run(is_written: bool) -> HandlerResult:
            if not is_written:
                return text_response(503, UNAVAILABLE)
            return self._log.app.handle(request)

        return then(self.wait_for_start_event(), run)

    def wait_for_start_event(self) -> bool | asyncio.Future[bool]:
        """Return whether the start event has reached every ``enforced`` sink."""
        if self.fields is None:
            self._resolved = EagerFuture(loop=asyncio.get_running_loop())
        return then(self._resolved, self._written)

    def _written(self, _: None) -> bool | asyncio.Future[bool]:
        """Return whether the request's start event reached all mandatory audit sinks.

        A sink is mandatory if its delivery guarantee is ``enforced``. The result is a
        future, unless the failure is already known.
        """
        if not self._is_admitted or any(sink.is_failing for sink in self._log.enforced):
            return False
        first, *others = (sink.written() for sink in self._log.enforced)
        for other in others:
            first = then(first, partial(_both, other))
        return first


def _both(second: asyncio.Future[bool], first: bool) -> bool | asyncio.Future[bool]:
    return first and second
