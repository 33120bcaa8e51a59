"""Try several ways to reach a target, as Happy Eyeballs (RFC 8305) does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

HEAD_START_S = 0.3


async def first_success[T](
    attempts: Sequence[Callable[[], Awaitable[T]]],
    discard: Callable[[T], None] = lambda _: None,
) -> T:
    """Return the result of the first attempt that succeeds, or raise the first's error.

    An attempt starts when an earlier one has failed or is slow. ``discard`` receives
    the results that are not returned.
    """
    if len(attempts) == 1:
        return await attempts[0]()
    tasks: list[asyncio.Future[T]] = []
    running: set[asyncio.Future[T]] = set()

    def clean_up(task: asyncio.Future[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            discard(task.result())

    try:
        while (has_more := len(tasks) < len(attempts)) or running:
            if has_more:
                tasks.append(asyncio.ensure_future(attempts[len(tasks)]()))
                running.add(tasks[-1])
            done, running = await asyncio.wait(
                running,
                timeout=HEAD_START_S if has_more else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                if task.exception() is None:
                    tasks.remove(task)
                    return task.result()
        return tasks[0].result()
    finally:
        for task in tasks:
            task.cancel()
            task.add_done_callback(clean_up)
