"""Sleeps that end on time even if the machine is suspended, which stops timers."""

from __future__ import annotations

from collections.abc import Callable

import anyio


class Alarms:
    """Wakes tasks at times on a clock that can jump ahead of the event loop's clock.

    One sleeper checks the clock for all. If each of 1,000 locks did that itself, their
    timers would delay the session renewals on a busy machine.
    """

    def __init__(self, clock: Callable[[], float], interval: float) -> None:
        self._clock = clock
        self._interval = interval
        self._sleepers: dict[anyio.CancelScope, float] = {}
        self._checker = anyio.Semaphore(1, fast_acquire=True)
        self._check_at = 0.0

    async def sleep_until(self, at: float) -> None:
        """Sleep until ``at``; a jump of the clock is noticed within the interval."""
        with anyio.move_on_after(at - self._clock()) as scope:
            self._sleepers[scope] = at
            try:
                async with self._checker:
                    await self._check_forever()
            finally:
                del self._sleepers[scope]

    async def _check_forever(self) -> None:
        while True:
            delay = self._check_at - anyio.current_time()
            await anyio.sleep(min(max(delay, 0.0), self._interval))
            self._check_at = anyio.current_time() + self._interval
            now = self._clock()
            for scope, at in self._sleepers.items():
                if at <= now:
                    scope.cancel()
