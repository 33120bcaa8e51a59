"""``View``: keeps the result of one query up to date with blocking queries.

``ViewCore`` (``core.py``) makes the decisions, and this module performs the I/O.
"""

from __future__ import annotations

import copy
import logging
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import anyio

from ..advice import (
    ANONYMOUS_DENIED,
    CLIENT_SETTINGS,
    DENIED,
    KEPT,
    UNREADABLE,
    describe_omission,
    explained,
    is_denied,
    is_single_key,
    omission,
)
from ..errors import (
    ApiError,
    ClientError,
    ConnectionRefusedByLimitError,
    HiddenError,
    TransportError,
)
from ..outage import Outage, RetryTimer, is_outage
from ..queries import Query
from ..transport import HttpTransport
from .core import Ask, Trust, Verdict, ViewCore

if TYPE_CHECKING:
    from ..http.responses import Response
    from ..options import Options
    from ..transport import Lane, Transport

_log = logging.getLogger("pyconsul_client")

OnChange = Callable[[Query], object]
OnError = Callable[[Query, ClientError, float], object]
OnOmission = Callable[[Query, str], object]


def _add_address(error: ClientError, options: Options) -> None:
    """Add the agent's address to the message of a failed connection attempt."""
    text, address = str(error), options.socket_path or options.authority
    if text.startswith("cannot connect: ") and not text.endswith(f" ({address})"):
        error.args = (f"{text} ({address})",)


class View[Data = Any]:
    """The result of one query, kept up to date while the owning ``Views`` is open."""

    __slots__ = (
        "_must_pause",
        "_on_change",
        "_on_error",
        "_on_omission",
        "_on_recovery",
        "_options",
        "_outage",
        "_retry",
        "_scope",
        "_stopped",
        "_waiters",
        "core",
        "data",
        "error",
        "omission",
        "query",
        "ready",
    )

    def __init__(
        self,
        query: Query[Data],
        core: ViewCore,
        on_change: OnChange,
        on_error: OnError | None = None,
        on_omission: OnOmission | None = None,
        options: Options | None = None,
        on_recovery: OnChange | None = None,
        outage: Outage | None = None,
    ) -> None:
        self.query = query
        self.core = core
        """The view's state machine."""
        self.error: ClientError | None = None
        """The error of the last request, or ``None`` if that request succeeded."""
        # Copied from the core for speed: a template can read thousands of views.
        self.ready: bool = core.ready
        """Whether the first result has arrived. A "not found" response counts as a
        result.
        """
        self.data: Data = core.data
        """The last result; ``None`` before the first, or if nothing exists."""
        self.omission = ""
        """Why ACLs might have hidden results in the last response, or ``""`` if they
        did not.

        The value is ``advice.FILTERED`` or ``advice.ANONYMOUS``. With
        ``on_denied="keep"``, it can also be ``advice.DENIED`` or ``advice.UNREADABLE``.
        With ``on_denied_without_token="keep"``, it can be ``advice.ANONYMOUS_DENIED``.
        """
        self._on_omission = on_omission
        self._options = options
        self._on_change = on_change
        self._on_error = on_error
        self._on_recovery = on_recovery
        self._outage = outage
        self._retry: RetryTimer | None = None
        self._must_pause = False
        self._scope: anyio.CancelScope | None = None
        self._stopped = False
        self._waiters: list[anyio.Event] = []

    @property
    def index(self) -> int:
        """The data's Raft index; 0 before the first response and after an error."""
        return self.core.index

    @property
    def trust(self) -> Trust:
        """Whether the data is complete, partly hidden by ACLs, or of unknown state."""
        return self.core.trust

    async def wait_ready(self, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """Wait until the first result has arrived and ``ready`` is true.

        Raises an error that a retry is unlikely to fix, such as status 403, unless an
        ``on_error`` callback handles errors. After ``timeout`` seconds, it raises the
        last error or TransportError. In both cases, the view continues to retry.
        """
        with anyio.move_on_after(timeout):
            while not (self.ready or self._stopped or self._is_rejected()):
                event = anyio.Event()
                self._waiters.append(event)
                try:
                    await event.wait()
                finally:
                    self._waiters.remove(event)
        if self.ready:
            return
        if self.error is not None:
            # A shared exception would collect the tracebacks of all waiters.
            raise copy.copy(self.error)
        if self._stopped:
            raise ClientError(f"the view of {self.query.path} stopped without a result")
        raise TransportError(f"{self.query.path}: no result within {timeout} s")

    def _is_rejected(self) -> bool:
        error = self.error
        return self._on_error is None and error is not None and not error.retryable

    def _wake(self) -> None:
        for waiter in self._waiters:
            waiter.set()

    @property
    def is_stopped(self) -> bool:
        """Whether this live query has been stopped and sends no more requests."""
        return self._stopped

    def stop(self) -> None:
        """Stop updating this live query, but keep its last result.

        Applications should normally stop live queries with ``Views.keep`` instead.
        """
        self._stopped = True
        self._wake()
        self._end_errors()
        if self._scope is not None:
            self._scope.cancel()

    def _end_errors(self) -> None:
        if self.error is not None and self._on_recovery is not None:
            self._on_recovery(self.query)

    async def run(self, transport: Transport, park: object = None) -> None:
        """Keep this query's result up to date by sending requests until stopped or
        cancelled.

        The ``Views`` object that owns the query calls this method. The argument
        ``park`` is ignored and exists only for backward compatibility.
        """
        if self._scope is not None:
            raise RuntimeError("the view is already running")
        lane: Lane | None = None
        core, store_index = self.core, 0
        http = transport if isinstance(transport, HttpTransport) else None
        with anyio.CancelScope() as self._scope:
            try:
                # stop() might have run before this task had a scope to cancel.
                while not self._stopped:
                    if self._must_pause:
                        await self._pause()
                    is_due = False
                    if lane is None and core.index and self.query.blocking:
                        lane = transport.lane()
                        if lane is None and http is not None:
                            lane = await http.extra_lane()
                        if lane is None and http and http.max_lanes and core.is_settled:
                            store_index = await http.overflow.wait(
                                self.query, core.rules, store_index
                            )
                            is_due = True
                    ask = core.ask(
                        anyio.current_time(),
                        may_block=lane is not None,
                        is_due=is_due,
                        max_wait=math.inf if http is None else http.max_wait,
                    )
                    if ask.delay > 0:
                        await anyio.sleep(ask.delay)
                    try:
                        await self._send(transport, lane, ask)
                    except ConnectionRefusedByLimitError:
                        # The agent is at its connection limit, so the view must poll.
                        core.unanswered()
                        store_index = 0
                        if lane is not None:
                            await lane.aclose()
                            lane = None
                    if lane is not None and lane.surplus:
                        await lane.aclose()
                        lane = None
            finally:
                if lane is not None:
                    await lane.aclose()
                self._scope = None

    async def _pause(self) -> None:
        self._must_pause = False
        for seconds in self._retry.pauses() if self._retry else ():
            await anyio.sleep(seconds)
        self.core.end_backoff()

    def first(self) -> Ask:
        """Return the parameters of this live query's initial, non-blocking request.

        The caller sends the request, and then calls ``View.take`` with the response or
        ``View.fail`` with the error.
        """
        return self.core.ask(anyio.current_time(), may_block=False)

    def target(self, ask: Ask) -> str:
        """Return the URL path and query string for this live query's next HTTP request.

        ``ask`` supplies the blocking query and consistency parameters of that request.
        """
        return ask.target(self.query)

    async def _send(self, transport: Transport, lane: Lane | None, ask: Ask) -> None:
        target = self.target(ask)
        try:
            if ask.index and lane is not None:
                response = await lane.get(target, ask.timeout)
            else:
                response = await transport.fetch(target, ask.timeout)
        except ConnectionRefusedByLimitError:
            raise
        except ClientError as error:
            self.fail(error)
        else:
            self.take(response)

    def take(self, response: Response) -> None:
        """Process a response and, if the data changed, call the change callback."""
        try:
            verdict = self.judge(response)
        except ClientError as error:
            self.fail(error)
            return
        if verdict is Verdict.DISTRUSTED:
            return
        if self._retry is not None:
            self._retry.succeeded()
            self._retry = None
        self._end_errors()
        if self.error is not None and self._on_error is None:
            _log.info("the view of %s is up to date again", self.query.path)
        self.error = None
        self.ready, self.data = True, self.core.data
        self._note_omission(response)
        if verdict is Verdict.CHANGED:
            self._wake()
            self._on_change(self.query)

    def _note_omission(self, response: Response) -> None:
        has_token = self._options is None or bool(self._options.token)
        has_token = has_token or bool(self.core.has_default_token)
        is_key = is_single_key(self.query.path, self.query.params)
        kind = omission(
            response.headers, response.body, has_token=has_token, is_key=is_key
        )
        if self.core.is_denied and self.core.is_anonymous:
            kind = ANONYMOUS_DENIED
        elif self.core.is_denied:
            kind = DENIED if kind else UNREADABLE
        elif self.core.keeps_hidden_keys:
            kind = KEPT
        if kind != self.omission:
            self.omission = kind
            if kind and self._on_omission is not None:
                self._on_omission(self.query, kind)
            elif kind and self._on_error is None:
                path = self.query.path
                _log.warning("%s: %s", path, describe_omission(kind, path))

    def fail(self, error: ClientError) -> None:
        """Record a failed request, start the backoff and call the error callback."""
        if isinstance(error, ConnectionRefusedByLimitError):
            self.core.unanswered()
            return
        if self._retry is None:
            self._retry = RetryTimer(self._outage, anyio.current_time, random.random)
        self._must_pause = True
        if not self._retry.failed(is_outage=is_outage(error)):
            self.core.failed(anyio.current_time(), counts=False)
            return
        if self._options is not None:
            _add_address(error, self._options)
        previous, self.error = self.error, error
        self._wake()
        delay = self.core.failed(
            anyio.current_time(),
            retryable=error.retryable,
            retry_after=error.retry_after if isinstance(error, ApiError) else None,
        )
        self._retry.schedule(delay)
        keeps = self.core.rules.on_denied == "keep" and isinstance(error, HiddenError)
        if self.ready and not self.core.ready and is_denied(error) and not keeps:
            # This token may not read the data that the view inherited.
            self.ready, self.data = False, self.core.data
            self._on_change(self.query)
        if self._on_error is not None:
            self._on_error(self.query, error, delay)
        elif str(error) != str(previous):
            reason = explained(error, self.query.path, CLIENT_SETTINGS)
            _log.warning("cannot update the view of %s: %s", self.query.path, reason)

    def judge(self, response: Response) -> Verdict:
        """Pass a response to this live query's state machine and return its
        ``Verdict``.

        The verdict says whether the data changed, stayed the same, or the response was
        discarded. Raises ClientError if the response reports an error.
        """
        if self.data and not self.core.ready and self.core.inherited is None:
            self.core.inherited = self.data
            self.core.remember(self.data)
        has_token = self._options is None or bool(self._options.token)
        return self.core.received(self.query, response, has_token=has_token)
