"""Limits the CPU time that all open UI pages together spend on refreshes.

The CPU time of a render becomes the page's debt. The budget pays off all debts at the
rate ``CPU_SHARE``, in equal parts, and a page is refreshed only when it has no debt. An
expensive page is therefore refreshed rarely, and does not starve a cheap one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Hashable
from contextlib import contextmanager
from time import process_time

CPU_SHARE = 0.08
"""The share of one core for renders. The rest of a tenth is for sending the results."""
_SERVERS_MAX_S = 1.5
"""A longer wait shows an overload or a retry, and must not stop a page for long."""
_TIMER_PRECISION_S = 0.002


class RefreshBudget:
    """The debts of one agent's pages, by their cache keys."""

    def __init__(self, exempt_s: Callable[[], float] = float) -> None:
        """``exempt_s`` returns the total CPU time of work that no refresh repeats."""
        self._exempt_s = exempt_s
        self._debts_s: dict[int, float] = {}
        """Hashes stand in for the keys, which can be long and contain tokens."""
        self._paid_at = 0.0
        self._running = 0
        self._cpu_s = 0.0
        self._share_s = 0.0
        """The CPU time that a render would have if it had been running all along."""

    @contextmanager
    def rendering(self, key: Hashable) -> Generator[None]:
        """Set a page's debt to the CPU time that the process uses in this block.

        The process's clock includes the worker threads, time slices and decoding of
        replies. It also includes other requests, so a busy agent refreshes less often.
        """
        loop = asyncio.get_running_loop()  # The block can outlast a stopped agent.
        began_s = self._split_cpu_time()
        self._running += 1
        try:
            yield
        finally:
            cost_s = self._split_cpu_time() - began_s
            self._running -= 1
            self._pay(loop.time())
            self._debts_s[hash(key)] = max(cost_s, 0.0)

    def add_remote_work(self, key: Hashable, servers_s: float) -> None:
        """Adjust the debt of a page that has just been rendered from remote reads.

        The slower side sets the pace. This agent decodes the replies again when its
        blocking queries return.
        """
        own_s = self._debts_s.get(hash(key), 0.0)
        self._debts_s[hash(key)] = max(2 * own_s, min(servers_s, _SERVERS_MAX_S))

    def wait_s(self, key: Hashable) -> float:
        """Return the seconds until a page's debt is paid, if no others are added."""
        self._pay(asyncio.get_running_loop().time())
        debt_s = self._debts_s.get(hash(key), 0.0)
        seconds = sum(min(each, debt_s) for each in self._debts_s.values()) / CPU_SHARE
        return seconds if seconds > _TIMER_PRECISION_S else 0.0

    async def wait(self, key: Hashable) -> None:
        """Return when a page can be refreshed."""
        while seconds := self.wait_s(key):  # noqa: ASYNC110 (new debts extend the wait)
            await asyncio.sleep(seconds)

    def _split_cpu_time(self) -> float:
        before_s, self._cpu_s = self._cpu_s, process_time() - self._exempt_s()
        if self._running:
            self._share_s += (self._cpu_s - before_s) / self._running
        return self._share_s

    def _pay(self, now: float) -> None:
        before, self._paid_at = self._paid_at, now
        left_s = (self._paid_at - before) * CPU_SHARE
        debts = sorted(self._debts_s.items(), key=lambda item: item[1])
        for at, (key, debt_s) in enumerate(debts):
            paid_s = min(debt_s, left_s / (len(debts) - at))
            left_s -= paid_s
            if paid_s < debt_s:
                self._debts_s[key] = debt_s - paid_s
            else:
                del self._debts_s[key]
