"""Waiting for a notification with a deadline."""

from __future__ import annotations

import asyncio
from asyncio import Future


async def wait_until(waiters: set[Future[None]], deadline: float) -> bool:
    """Wait for a notification, at most until the event loop time ``deadline``.

    This function adds a future to the set ``waiters``. Another task sends the
    notification by resolving that future. Return ``True`` if notified, or ``False`` on
    timeout.
    """
    waiter: Future[None] = asyncio.get_running_loop().create_future()
    waiters.add(waiter)
    try:
        async with asyncio.timeout_at(deadline):
            await waiter
    except TimeoutError:
        return False
    finally:
        waiters.discard(waiter)
    return True
