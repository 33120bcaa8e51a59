"""The blocking-query loop that keeps a value up to date inside the agent.

    async for reply in Watch(caller, "ConnectCA.Roots", args, on_error=log):
        roots = reply.value

The first query returns immediately. Each later query blocks until the index passes that
of the previous reply or the wait expires, so consecutive replies can be equal. After an
error, or when the index goes backwards (a snapshot restore), the next query does not
block. Cancel the iterating task to stop a watch.

While no server is reachable, the watches of one caller and datacenter share early
retries (``pyconsul_client.outage``), so they all resume soon after the outage.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Self
from weakref import WeakValueDictionary

from msgspec.structs import replace

from pyconsul.calls.forwarding import is_unreachable
from pyconsul.lib.operations import Operation
from pyconsul.lib.token_bucket import TokenBucket
from pyconsul.types.errors import ConsulError, NoPathToDatacenterError
from pyconsul.types.messages import Caller, QueryOptions, Reply
from pyconsul_client.backoff import Backoff
from pyconsul_client.outage import Outage, RetryTimer

_log = logging.getLogger("agent")

RETRY_S, RETRY_MAX_S = 1.0, 60.0
"""The minimum and maximum default delay in seconds before a failed call is retried."""
_outages = WeakValueDictionary[tuple[int, str], Outage]()
"""By the caller's ``id`` and the datacenter, for as long as a watch is failing."""


async def await_call(caller: Caller, method: str, args: Any) -> Reply:
    """Call an RPC method and wait for its reply; raises ``ConsulError``."""
    reply = caller.call(method, args)
    try:
        return reply if isinstance(reply, Reply) else await reply
    finally:
        # A failed future refers to this frame through its error's traceback.
        del reply


def default_backoff(random: Random | None = None) -> Backoff:
    """Return the default retry backoff, which takes its jitter from ``random``."""
    return Backoff(RETRY_S, RETRY_MAX_S, random and random.random)


class Watch:
    """An asynchronous iterator over the replies of a repeated blocking query.

    - ``args`` holds the query and its ``max_query_time``. Pass a function if the
      arguments, such as the token, can change between queries.
    - If ``args`` has ``known_permissions``, a change of the token's permissions is also
      noticed between two queries.
    - ``index`` makes the first query block, for a caller that already has a reply.
    - A failed query is reported to ``operation`` and to ``on_error``, and is retried
      with ``backoff``. Without either of them, the iterator raises the error.
    - ``while_`` is checked before each query; the iteration ends when it is false.
    - ``bucket`` limits the rate of the queries, other than retries.
    - Setting ``wake`` ends the current delay early.
    """

    def __init__(
        self,
        caller: Caller,
        method: str,
        args: QueryOptions | Callable[[], QueryOptions],
        *,
        index: int = 0,
        on_error: Callable[[ConsulError], object] | None = None,
        operation: Operation | None = None,
        backoff: Backoff | None = None,
        while_: Callable[[], bool] | None = None,
        bucket: TokenBucket | None = None,
        wake: asyncio.Event | None = None,
    ) -> None:
        self._caller = caller
        self._method = method
        self._args = args
        self.index = index
        """The index that the next query waits on, or 0 if it will not block."""
        self._permissions: str = ""
        self._on_error = on_error
        self._operation = operation
        self._backoff = backoff or default_backoff()
        self._while = while_
        self._bucket = bucket
        self._wake = wake
        self._delay_s = None if bucket is None else bucket.reserve()
        self._has_failed = False
        self._datacenter = ""
        self._retry: RetryTimer | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Reply:
        # A round counts as a success only now, because the loop body can ``fail`` it.
        if not self._has_failed:
            self._backoff.reset()
            if self._retry is not None:
                self._retry.succeeded()
                self._retry = None
            if self._operation is not None and self._delay_s is not None:
                self._operation.succeeded()
        while True:
            await self._sleep()
            if self._while is not None and not self._while():
                raise StopAsyncIteration
            try:
                return await self.query()
            except Exception as error:
                self.fail(error)

    async def query(self) -> Reply:
        """Run one query, without delays or retries; raises ``ConsulError``."""
        args = self._args if isinstance(self._args, QueryOptions) else self._args()
        self._datacenter = args.datacenter
        wait = args.max_query_time if self.index else 0
        args = replace(args, min_query_index=self.index, max_query_time=wait)
        if args.known_permissions and self._permissions:
            args = replace(args, known_permissions=self._permissions)
        try:
            reply = await await_call(self._caller, self._method, args)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # Only the call was cancelled, and the watch must outlive it.
            raise ConsulError("the call was cancelled") from None
        # An index of 0 would never block, so the loop would spin.
        index = max(reply.index, 1)
        self.index = index if index >= self.index else 0
        self._has_failed, self._permissions = False, reply.permissions
        self._delay_s = 0.0 if self._bucket is None else self._bucket.reserve()
        return reply

    def fail(self, error: Exception) -> None:
        """Report an error to ``on_error`` and delay the next query by the backoff.

        The loop body calls this when it fails to process a reply. The error is raised
        if the watch has neither ``on_error`` nor an operation.
        """
        if self._on_error is None and self._operation is None:
            try:
                raise error
            finally:
                del error  # Its traceback refers to this frame.
        if not isinstance(error, ConsulError):
            _log.error("watch failed: method=%s", self._method, exc_info=error)
            error = ConsulError(str(error) or type(error).__name__)
        self.index, self._has_failed, self._delay_s = 0, True, None
        if self._retry is None:
            outage = _outages.setdefault((id(self._caller), self._datacenter), Outage())
            clock = asyncio.get_running_loop().time
            self._retry = RetryTimer(outage, clock, self._backoff.random)
        is_outage = is_unreachable(error) or isinstance(error, NoPathToDatacenterError)
        if not self._retry.failed(is_outage=is_outage):
            return
        if self._operation is not None:
            self._operation.failed(error)
        if self._on_error is not None:
            self._on_error(error)
        self._retry.schedule(self._backoff.next_delay())

    def pause(self, seconds: float) -> None:
        """Delay the next query by ``seconds``.

        All changes during the delay then arrive in a single reply.
        """
        self._delay_s = seconds

    def poll(self, seconds: float) -> None:
        """Wait ``seconds`` before the watch's next query, and make it non-blocking.

        Call this after each reply to poll an RPC method that does not support blocking
        queries.
        """
        self.index, self._delay_s = 0, seconds

    async def _sleep(self) -> None:
        seconds, self._delay_s = self._delay_s, None
        if seconds is not None:
            await self._is_woken(seconds)
        elif self._retry is not None:
            for seconds in self._retry.pauses():
                if await self._is_woken(seconds):
                    break

    async def _is_woken(self, seconds: float) -> bool:
        if self._wake is None or not seconds:
            # Sleeping for 0 s lets other tasks run between immediate replies.
            await asyncio.sleep(seconds)
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._wake.wait()
        return False
