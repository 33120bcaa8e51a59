"""Ask each of a child's remaining processes to stop before it is killed."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable

from pyconsul_support.platform.process_tree import Member, find, pipe_readers

from .process_group import FLUSH_S, ProcessGroup

EXTRA_S = 5.0
"""Seconds for a process that gets its first stop signal at the kill timeout."""
POLL_S = 0.05


class FinalStop:
    """Ends a group with the signal ``number``, while ``can_wait`` allows a delay."""

    def __init__(
        self, group: ProcessGroup, number: int, can_wait: Callable[[], bool]
    ) -> None:
        self._group, self._number, self._can_wait = group, number, can_wait

    async def ask_leftovers(self, grace_s: float) -> None:
        """Stop what a child has left after its own exit, and let its log be written."""
        group = self._group
        members = group.members()
        others = set(group.unasked(self._number)) - _log_filters(members)
        # A pipeline's reader must not take truncated input for a complete result.
        readers = others & pipe_readers(members)
        group.ask(readers, self._number)
        group.ask(others - readers, self._number)
        await self._wait(min(grace_s, EXTRA_S), lambda: not group.members())

    async def ask_remaining(self, on_late: Callable[[], object]) -> None:
        """Signal the processes that have had no stop signal, and wait for them.

        ``on_late`` is called if the first stop signal could have reached one of them.
        """
        group, number = self._group, self._number
        late = set(group.unasked(number))
        if not (late and self._can_wait()):
            return
        # A script can run its trap only after its foreground command has exited. A
        # command that it started after the signal earns the script no more time.
        waits_for_all = any(map(group.predates_stop, late))
        if waits_for_all:
            on_late()

        def is_done() -> bool:
            members = group.members()
            return not members if waits_for_all else late.isdisjoint(members)

        # Without its log pipe's reader, a draining application would get SIGPIPE.
        group.ask(late - pipe_readers(group.members()) or late, number)
        await self._wait(EXTRA_S - FLUSH_S, is_done)
        group.ask(late.intersection(group.unasked(number)), number)
        await self._wait(FLUSH_S, is_done)

    async def _wait(self, limit_s: float, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + limit_s
        while self._can_wait() and time.monotonic() < deadline and not is_done():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


def _log_filters(members: list[Member]) -> set[Member]:
    """Return the readers of the exited child's output, with the processes behind them.

    A log filter is older than the processes that still write to it, whereas the reader
    in a pipeline is newer.
    """
    found: set[Member] = set()
    pids: set[int] = set()
    # A pipe that the child has inherited, as from ssh or cron, is not its output.
    written = {own.pipe(0) if (own := find(os.getpid())) else None}
    for each in sorted(members, key=lambda each: each.start_order):
        source = each.pipe(0)
        if each.parent_pid in pids or (source and source not in written):
            found.add(each)
            pids.add(each.pid)
        else:
            written |= {each.pipe(1), each.pipe(2)}
    return found
