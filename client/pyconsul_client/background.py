"""A task group that one task can open and another task can close.

Test fixtures and the startup and shutdown hooks of web frameworks do that, but an anyio
task group must be left by the task that entered it. On asyncio, the group therefore
runs in a separate task.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel

from .http.asyncio_connection import is_asyncio

if TYPE_CHECKING:
    from anyio.abc import TaskGroup


class Background:
    """Runs tasks from ``start`` to ``stop``. A failed task cancels the caller."""

    def __init__(self) -> None:
        self._group = anyio.create_task_group()
        self._host: asyncio.Task[None] | None = None
        self._owner: asyncio.Task[object] | None = None
        self._has_cancelled_owner = False

    async def start(self) -> TaskGroup:
        """Open the task group and return it."""
        if not is_asyncio():
            return await self._group.__aenter__()
        self._owner = asyncio.current_task()
        self._host = asyncio.create_task(self._run())
        try:
            await asyncio.sleep(0)  # The host enters the group in its first step.
        except asyncio.CancelledError:
            self._host.cancel()
            raise
        return self._group

    async def _run(self) -> None:
        try:
            async with self._group:
                await anyio.sleep_forever()
        except Exception:
            self._has_cancelled_owner = self._owner is not None and self._owner.cancel()
            raise

    async def stop(self, error: BaseException | None) -> bool | None:
        """Cancel the tasks, wait for them and raise their exceptions.

        ``error`` and the result are the exception and the result of ``__aexit__``.
        """
        self._group.cancel_scope.cancel()
        if self._host is not None:
            owner, self._owner = self._owner, None
            if owner is not None and self._has_cancelled_owner:
                owner.uncancel()
            with anyio.CancelScope(shield=True):
                await self._host
            if error is None:
                await anyio.lowlevel.checkpoint_if_cancelled()
        elif error is None or isinstance(error, Exception):
            # The task group would wrap the exception in an ExceptionGroup.
            await self._group.__aexit__(None, None, None)
        else:
            return await self._group.__aexit__(type(error), error, error.__traceback__)
        return None
