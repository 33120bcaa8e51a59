"""What the agent says of the mesh, followed in one task for all who want to know."""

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
"""Connections wait for these answers, so they are asked for soon again."""
PATIENCE_S = 15.0
"""How long the first answer to a question is waited for."""


class SharedQueries:
    """Equal questions share a blocking query; ``start`` before, ``stop`` after use."""

    def __init__(
        self,
        client: Client,
        on_error: Callable[[str, ClientError, float], None] | None = None,
    ) -> None:
        self._client = client
        self._tell = on_error
        self._views: Views | None = None
        self._wanted: dict[Query, list[Callable[[], None]]] = {}
        self._waiting: dict[Query, set[asyncio.Future[None]]] = {}
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Begin, unless it has begun."""
        if self._task is None:
            started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._task = asyncio.create_task(self._run(started))
            await started

    async def stop(self) -> None:
        """End all questions."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def follow(self, query: Query, changed: Callable[[], None]) -> None:
        """Have ``changed`` called at the first answer and at each other one."""
        assert self._views is not None, "used before its start"
        self._wanted.setdefault(query, []).append(changed)
        if self._views.get(query).ready:
            changed()

    def leave(self, query: Query, changed: Callable[[], None]) -> None:
        """Undo a ``follow``."""
        callbacks = self._wanted.get(query, [])
        if changed in callbacks:
            callbacks.remove(changed)
        if not callbacks and self._wanted.pop(query, None) is not None and self._views:
            self._views.keep({*self._wanted, *self._waiting})

    def data(self, query: Query) -> Any:
        """Return the newest answer to a question that is followed, ``None`` before."""
        assert self._views is not None, "used before its start"
        return self._views.get(query).data if query in self._wanted else None

    async def first(self, query: Query) -> Any:
        """Return an answer, the first if need be; raises ``ClientError``."""
        assert self._views is not None, "used before its start"
        view = self._views.get(query)
        if not view.ready:
            if view.error is not None and not view.error.retryable:
                raise view.error
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            waiting = self._waiting.setdefault(query, set())
            waiting.add(future)
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await future
            except TimeoutError:
                reason = view.error or "no answer in time"
                raise TransportError(f"{query.path}: {reason}") from None
            finally:
                waiting.discard(future)
        return view.data

    async def _run(self, started: asyncio.Future[None]) -> None:
        async with Views(
            self._client, self._changed, on_error=self._failed, rules=RULES
        ) as views:
            self._views = views
            started.set_result(None)
            await asyncio.get_running_loop().create_future()

    def _changed(self, query: Query) -> None:
        for future in self._waiting.pop(query, ()):
            if not future.done():
                future.set_result(None)
        for changed in list(self._wanted.get(query, ())):
            changed()

    def _failed(self, query: Query, error: ClientError, again_s: float) -> None:
        if not error.retryable:
            for future in self._waiting.pop(query, ()):
                if not future.done():
                    future.set_exception(error)
        if self._tell is not None:
            self._tell(query.path, error, again_s)
