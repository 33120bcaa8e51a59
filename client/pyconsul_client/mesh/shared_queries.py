"""Blocking queries for mesh data, run in one task and shared by all subscribers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ..errors import ClientError, TransportError
from ..view import Rules, Views

if TYPE_CHECKING:
    from ..client import Client
    from ..queries import Query

RULES = Rules(backoff_cap=5.0, refused_delay=5.0)
"""The settings for mesh blocking queries.

The retry delays are short, because new mesh connections wait for the query results.
"""
FIRST_RESULT_TIMEOUT_S = 15.0
"""Timeout in seconds for the first result of a query."""


class SharedQueries:
    """Shares one blocking query among the subscribers of each distinct query.

    Call ``start`` before use and ``stop`` afterwards.
    """

    def __init__(
        self,
        client: Client,
        on_error: Callable[[str, ClientError, float], None] | None = None,
        on_recovery: Callable[[Query], None] | None = None,
    ) -> None:
        self._client = client
        self._on_error = on_error
        self._on_recovery = on_recovery
        self._views: Views | None = None
        self._subscribers: dict[Query, list[Callable[[], None]]] = {}
        self._waiting: dict[Query, set[asyncio.Future[None]]] = {}
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start the background task, unless it is already running."""
        if self._task is None:
            started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._task = asyncio.create_task(self._run(started))
            await started

    async def stop(self) -> None:
        """Stop the background task and all its queries."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def follow(self, query: Query, changed: Callable[[], None]) -> None:
        """Subscribe to a query; call ``changed`` on its first result and any change."""
        assert self._views is not None, "used before start()"
        self._subscribers.setdefault(query, []).append(changed)
        if self._views.get(query).ready:
            changed()

    def unfollow(self, query: Query, changed: Callable[[], None]) -> None:
        """Unsubscribe ``changed``, and stop the query if it has no more subscribers."""
        callbacks = self._subscribers.get(query, [])
        if changed in callbacks:
            callbacks.remove(changed)
        if (
            not callbacks
            and self._subscribers.pop(query, None) is not None
            and self._views
        ):
            self._views.keep({*self._subscribers, *self._waiting})

    def data(self, query: Query) -> Any:
        """Return a followed query's latest result, or ``None`` if there is none."""
        assert self._views is not None, "used before start()"
        return self._views.get(query).data if query in self._subscribers else None

    async def first(self, query: Query) -> Any:
        """Return a query's latest result, waiting if no result has arrived yet.

        Raises ``ClientError`` on failure.
        """
        assert self._views is not None, "used before start()"
        view = self._views.get(query)
        if not view.ready:
            if view.error is not None and not view.error.retryable:
                raise view.error
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            waiting = self._waiting.setdefault(query, set())
            waiting.add(future)
            try:
                async with asyncio.timeout(FIRST_RESULT_TIMEOUT_S):
                    await future
            except TimeoutError:
                reason = view.error or "timed out waiting for a response"
                raise TransportError(f"{query.path}: {reason}") from None
            finally:
                waiting.discard(future)
        return view.data

    async def _run(self, started: asyncio.Future[None]) -> None:
        async with Views(
            self._client,
            self._changed,
            on_error=self._failed,
            on_recovery=self._on_recovery,
            rules=RULES,
        ) as views:
            self._views = views
            started.set_result(None)
            await asyncio.get_running_loop().create_future()

    def _changed(self, query: Query) -> None:
        for future in self._waiting.pop(query, ()):
            if not future.done():
                future.set_result(None)
        for changed in list(self._subscribers.get(query, ())):
            changed()

    def _failed(self, query: Query, error: ClientError, again_s: float) -> None:
        if not error.retryable:
            for future in self._waiting.pop(query, ()):
                if not future.done():
                    future.set_exception(error)
        if self._on_error is not None:
            self._on_error(query.path, error, again_s)
