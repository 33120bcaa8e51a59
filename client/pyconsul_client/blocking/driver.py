"""``View``: the data of one query, kept up to date by asking for what is newer.

``ViewCore`` (``core.py``) has the rules; here the questions are asked.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ..errors import ApiError, ClientError, ConnectionRefusedByLimitError
from ..http.responses import error_of, freshness_of
from ..queries import Query, decode
from .core import Ask, Verdict, ViewCore

if TYPE_CHECKING:
    import anyio

    from ..http.responses import Response
    from ..transport import Lane, Transport

Park = Callable[["View"], bool]
OnChange = Callable[[Query], None]
OnError = Callable[[Query, ClientError, float], None]


class View:
    """The data of one query, kept up to date while its ``Views`` lives."""

    __slots__ = (
        "_on_change",
        "_on_error",
        "_scope",
        "_stopped",
        "_waiters",
        "core",
        "data",
        "error",
        "query",
        "ready",
    )

    def __init__(
        self,
        query: Query,
        core: ViewCore,
        on_change: OnChange,
        on_error: OnError | None = None,
    ) -> None:
        self.query = query
        self.core = core
        """The rules it goes by; for ``ViewMultiplexer``."""
        self.error: ClientError | None = None
        """Why the last question failed; ``None`` once one succeeded again."""
        # Copies of the core's: a template of a thousand views reads both of each.
        self.ready = core.ready
        """Whether an answer (of existing or missing data) has come."""
        self.data: Any = core.data
        """The decoded answer (see ``Kind``); ``None`` when missing."""
        self._on_change = on_change
        self._on_error = on_error
        self._scope: anyio.CancelScope | None = None
        self._stopped = False
        self._waiters: list[anyio.Event] = []

    @property
    def index(self) -> int:
        """The index of the data; 0 before the first answer and after errors."""
        return self.core.index

    async def wait_ready(self) -> None:
        """Return once :attr:`ready` is true."""
        if self.ready:
            return
        import anyio

        event = anyio.Event()
        self._waiters.append(event)
        try:
            await event.wait()
        finally:
            self._waiters.remove(event)

    @property
    def is_stopped(self) -> bool:
        """Whether the view asks no more."""
        return self._stopped

    def stop(self) -> None:
        """Stop asking; the data stays. ``Views.keep`` is the usual way."""
        self._stopped = True
        if self._scope is not None:
            self._scope.cancel()

    def lane(self, transport: Transport) -> Lane | None:
        """Return a lane to wait on, ``None`` when there is none."""
        return transport.lane()

    async def run(self, transport: Transport, park: Park | None = None) -> None:
        """Ask until stopped or cancelled; ``Views`` calls this.

        ``park`` may take the view over when it has data and no lane.
        """
        import anyio

        if self._scope is not None:
            raise RuntimeError("a view runs once at a time")
        lane: Lane | None = None
        with anyio.CancelScope() as self._scope:
            try:
                # Stopped before the task began: there was no scope to cancel.
                while not self._stopped:
                    if lane is None and self.core.index and self.query.blocking:
                        lane = self.lane(transport)
                        if lane is None and self._is_parked(park):
                            return
                    ask = self.core.ask(
                        anyio.current_time(), may_block=lane is not None
                    )
                    if ask.delay > 0:
                        await anyio.sleep(ask.delay)
                    try:
                        await self._ask(transport, lane, ask)
                    except ConnectionRefusedByLimitError:
                        # Too many connections: without a lane this view polls.
                        self.core.unanswered()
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

    def _is_parked(self, park: Park | None) -> bool:
        """Let others ask from now on, unless something has to be asked at once."""
        return park is not None and not self.core.is_unsettled and park(self)

    def again(self, *, certain: bool) -> Ask:
        """Return a question to ask now, ``certain`` ones of the leader."""
        import anyio

        if certain:
            self.core.doubt()
        return self.core.ask(anyio.current_time(), may_block=False, is_urgent=True)

    def first(self) -> Ask:
        """Return the first question; ``take`` or ``fail`` follows."""
        import anyio

        return self.core.ask(anyio.current_time(), may_block=False)

    def target(self, ask: Ask) -> str:
        """Return the request target of a question."""
        return self.query.target(ask.params())

    async def _ask(self, transport: Transport, lane: Lane | None, ask: Ask) -> None:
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
        """Judge an answer, and tell of a change."""
        try:
            verdict = self.judge(response)
        except ClientError as error:
            self.fail(error)
            return
        self.error = None
        core = self.core
        self.ready, self.data = core.ready, core.data
        if verdict is Verdict.CHANGED:
            for waiter in self._waiters:
                waiter.set()
            self._on_change(self.query)

    def fail(self, error: ClientError) -> None:
        """Note a question without an answer."""
        import anyio

        if isinstance(error, ConnectionRefusedByLimitError):
            self.core.unanswered()
            return
        self.error = error
        delay = self.core.failed(
            anyio.current_time(),
            retryable=error.retryable,
            retry_after=error.retry_after if isinstance(error, ApiError) else None,
        )
        if self._on_error is not None:
            self._on_error(self.query, error, delay)

    def judge(self, response: Response) -> Verdict:
        """Take an answer; raises what it says went wrong."""
        status, body = response.status, response.body
        if status != 200 and not (status == 404 and self.query.missing_is_data):
            raise error_of(response)
        digest = hashlib.blake2b(body, digest_size=16, salt=b"%d" % status).digest()
        return self.core.answered(
            freshness_of(response.headers),
            digest,
            lambda: decode(self.query, status, body),
        )
