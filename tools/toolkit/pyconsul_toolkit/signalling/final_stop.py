"""Ask each of a child's remaining processes to stop before it is killed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from pyconsul_support.platform.process_tree import Member, pipe_readers
from pyconsul_support.platform.signals import SIGCONT, SIGKILL

from .log_filters import log_filters, possible_filters
from .pipes import reads_own_pipe
from .process_group import FLUSH_S, ProcessGroup

EXTRA_S = 5.0
"""Seconds for a process that gets its first stop signal at the kill timeout."""
POLL_S = 0.05
START_POLL_S = 0.001


class FinalStop:
    """Ends a group with the signal ``number``, while ``can_wait`` allows a delay."""

    def __init__(
        self, group: ProcessGroup, number: int, can_wait: Callable[[], bool]
    ) -> None:
        self._group, self._number, self._can_wait = group, number, can_wait

    async def start_filters(self, command: list[str]) -> None:
        """Continue the suspended shells that might still become log filters.

        A job that fails at once can exit before its filter has been scheduled.
        """

        def has_started(shell: Member) -> bool:
            return reads_own_pipe(shell) or not shell.is_runnable

        for shell in (shells := possible_filters(self._group.members(), command)):
            shell.send(SIGCONT)
        await self._wait(FLUSH_S, lambda: all(map(has_started, shells)), START_POLL_S)

    def ask_leftovers(self, command: list[str], *, kills_readers: bool) -> None:
        """Signal what a child has left after its own exit, except its log filters.

        ``kills_readers`` is for a job, whose uploader could continue after a trap.
        """
        group = self._group
        members = group.members()
        filters = log_filters(members, command)
        if kills_readers:
            group.ask(filter(reads_own_pipe, set(members) - filters), SIGKILL)
        others = set(group.unasked(self._number)) - filters
        # A pipeline's reader must not take truncated input for a complete result.
        readers = {each for each in others if each.pipe(0)}
        group.ask(readers, self._number)
        group.ask(others - readers, self._number)

    async def wait_for_leftovers(self, grace_s: float) -> None:
        """Give the log filters time to finish, and the other processes to exit."""
        await self._wait(min(grace_s, EXTRA_S), lambda: not self._group.members())

    async def ask_remaining(self, on_late: Callable[[], object]) -> None:
        """Signal the processes that have had no stop signal, and wait for them.

        A program that has had its signal, or its worker, does not prolong the wait.
        ``on_late`` is called if the first stop signal could have reached one of them.
        """
        group, number = self._group, self._number
        overdue = group.asked_programs()
        late = set(group.unasked(number)) - overdue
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
        writers = late - pipe_readers(group.members())
        group.ask(writers or late, number)
        deadline = time.monotonic() + EXTRA_S - FLUSH_S
        await self._wait(EXTRA_S - FLUSH_S, lambda: _have_exited(writers or late))
        if writers:  # An overdue program can be a launcher that is about to exit.
            limit_s = min(FLUSH_S, deadline - time.monotonic())
            await self._wait(limit_s, lambda: _have_exited(overdue))
        if _have_exited(overdue):
            await self._wait(deadline - time.monotonic(), is_done)
        else:
            waits_for_all = False
        group.ask(late.intersection(group.unasked(number)), number)
        await self._wait(FLUSH_S, is_done)

    async def _wait(
        self, limit_s: float, is_done: Callable[[], bool], poll_s: float = POLL_S
    ) -> None:
        deadline = time.monotonic() + limit_s
        while self._can_wait() and time.monotonic() < deadline and not is_done():  # noqa: ASYNC110
            await asyncio.sleep(poll_s)


def _have_exited(members: set[Member]) -> bool:
    return not any(each.is_alive for each in members)
