"""A small asyncio worker pool that sends many non-blocking ``GET`` requests.

When a thousand watched queries start, creating a task and a timer for each initial
request would cost more than the requests themselves. Instead, the requests are queued,
and a few workers run them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import cast

from .http2_pool import FETCHES_MAX

WORKERS = FETCHES_MAX


FetchRequest = Callable[[], Awaitable[None]]
"""Sends a non-blocking ``GET`` request and handles its outcome; it must not raise."""


class FetchPool:
    """A queue of requests, served by workers that exit when the queue is empty."""

    def __init__(self) -> None:
        self._queue: deque[FetchRequest] = deque()
        self._workers: set[asyncio.Task[None]] = set()
        self._size = WORKERS

    def add(self, request: FetchRequest) -> None:
        """Queue a request; it starts in a later event loop iteration."""
        self._queue.append(request)
        self._start_workers(1)

    def resize(self, size: int) -> None:
        """Change the maximum number of workers. Running workers continue."""
        self._size = size
        self._start_workers(len(self._queue))

    def _start_workers(self, count: int) -> None:
        for _ in range(min(count, self._size - len(self._workers))):
            worker = asyncio.get_running_loop().create_task(self._work())
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)

    async def _work(self) -> None:
        while self._queue:
            await self._queue.popleft()()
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
