"""A small asyncio worker pool that sends many non-blocking ``GET`` requests.

When a thousand watched queries start, creating a task and a timer for each initial
request would cost more than the requests themselves. Instead, the requests are queued,
and the workers call each request's callbacks directly.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from ..errors import ClientError
from .http2_pool import FETCHES_MAX
from .responses import Response

WORKERS = FETCHES_MAX


class FetchRequest(Protocol):
    """A non-blocking ``GET`` request with callbacks for its outcome."""

    @property
    def target(self) -> str:
        """The URL path and query string to request."""
        ...

    @property
    def within(self) -> float:
        """The request timeout in seconds."""
        ...

    @property
    def is_wanted(self) -> bool:
        """Whether the response is still needed; if not, the request is skipped."""
        ...

    def answered(self, response: Response) -> None:
        """Handle the response. This must not raise."""
        ...

    def failed(self, error: ClientError) -> None:
        """Handle a failed request. This must not raise."""
        ...


Fetch = Callable[[str, float], Awaitable[Response]]
"""Sends a ``GET``, given the target and a timeout."""


class FetchPool:
    """A queue of requests, served by workers that exit when the queue is empty."""

    def __init__(self, fetch: Fetch) -> None:
        self._fetch = fetch
        self._queue: deque[FetchRequest] = deque()
        self._workers: set[asyncio.Task[None]] = set()

    def add(self, request: FetchRequest) -> None:
        """Queue a request; its callback runs in a later event loop iteration."""
        self._queue.append(request)
        if len(self._workers) < WORKERS:
            worker = asyncio.get_running_loop().create_task(self._work())
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)

    async def _work(self) -> None:
        while self._queue:
            request = self._queue.popleft()
            if not request.is_wanted:
                continue
            try:
                response = await self._fetch(request.target, request.within)
            except ClientError as error:
                request.failed(error)
            else:
                request.answered(response)
        # A done callback would run too late for a request that is added right now.
        self._workers.discard(cast("asyncio.Task[None]", asyncio.current_task()))

    async def aclose(self) -> None:
        """Cancel the workers and discard the queued requests."""
        self._queue.clear()
        workers = list(self._workers)
        for worker in workers:
            worker.cancel()
        if workers:  # On trio there are no workers, and asyncio must not be called.
            await asyncio.gather(*workers, return_exceptions=True)
