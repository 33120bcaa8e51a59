"""Run many requests with a limit on their concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence


async def for_each[T](
    items: Sequence[T], handle: Callable[[T], Awaitable[None]], workers: int
) -> None:
    """Call ``handle`` for each item; the first error cancels the other calls."""
    waiting = iter(items)

    async def work() -> None:
        for item in waiting:
            await handle(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(min(workers, len(items))):
                group.create_task(work())
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None  # One error is enough to retry.
