"""Signal and wait for the application behind a start script.

A script that runs its application without ``exec`` does not forward signals, and exits
before the application does. Signalling the whole process group would also reach the
application's workers, which only their master must stop. A signal therefore goes to the
first process on each branch that is not a shell, or to a shell that traps the signal.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from itertools import chain

from pyconsul_support.platform import process_tree
from pyconsul_support.platform.process_tree import Handling, Member
from pyconsul_support.platform.signals import SIGCONT, name_of, parse_signal

FLUSH_S = 1.0
"""Seconds in which a pipe's reader can finish after the end of its input."""
_EXIT_TRAP = re.compile(r"\btrap\b.*\s(EXIT|0)\b")
_QUOTE_OR_COMMENT = re.compile(r"""(\\.|"[^"\n]*"|'[^'\n]*')|(?<![^\s;])#.*""")


class ProcessGroup:
    """A child and its descendants, except daemons that have left its process group."""

    def __init__(self, pid: int, started_at: float, *, has_group: bool) -> None:
        """Without ``has_group``, the child is in this process's group."""
        self._pid, self._started_at = pid, started_at
        self._has_group = has_group
        self._roots = [leader] if (leader := process_tree.find(pid)) else []
        self._known = set(self._roots)
        self._stopping: set[Member] = set()
        """The processes that are expected to exit without another signal."""
        self._readers: set[Member] = set()
        """The processes whose stop signal waits for the end of their input."""

    def members(self) -> list[Member]:
        """Return the live processes.

        In a group that another program leads, an orphan might be that program's. It is
        found only if an earlier call has seen it.
        """
        if self._has_group:
            return process_tree.in_group(self._pid)
        parents = {each: each.parent_pid for each in process_tree.in_group()}
        found = [each for each in parents if each in self._known]
        if process_tree.leads_group():
            pids = {os.getppid(), *(each.pid for each in parents)} - {1}
            orphans = (m for m in parents if parents[m] not in pids and m not in found)
            found += [
                m
                for m in orphans
                if m.pid != os.getpid() and m.is_newer(self._started_at)
            ]
        for parent in found:
            found += [m for m in parents if parents[m] == parent.pid and m not in found]
        self._known = set(found)
        return found

    def recipients(self, number: int) -> list[Member]:
        """Return the processes that are known to expect a signal for the child."""
        programs = self._route(self._roots, number)[1]
        return [each for each in programs if any(each.handling(number) or ())]

    def handling(self, number: int, *, is_wrapped: bool) -> list[Handling]:
        """Return how the recipients handle a signal; ``is_wrapped`` skips one shell."""
        roots = self._roots
        if is_wrapped and roots and roots[0].is_shell:
            roots = self._children(roots[0]) or roots
        return [
            # A shell blocks signals whenever it starts a command, and loses none.
            found._replace(is_blocked=False) if each.is_shell else found
            for each in self._route(roots, number)[1]
            if (found := each.handling(number))
        ]

    def _children(self, parent: Member) -> list[Member]:
        return [each for each in self.members() if each.parent_pid == parent.pid]

    def stop(self, number: int) -> bool:
        """Send a stop signal; return ``False`` if the processes cannot be examined."""
        self._readers = process_tree.pipe_readers(self.members()) - set(self._roots)
        # The scripts come first, so that none continues with its next command.
        for each in chain(*self._route(self._roots, number, is_stop=True)):
            self._stop(each, number)
        return bool(self._roots)

    async def stop_readers(self, number: int) -> None:
        """Signal each pipe's reader that keeps running after the end of its input."""
        while self._readers:
            ended = self._readers - process_tree.pipe_readers(self.members())
            await asyncio.sleep(FLUSH_S)
            self._readers -= ended
            for each in ended & self._stopping:
                self._stop(each, signal.SIGTERM if _ignores(each, number) else number)

    def note_signalled(self, number: int) -> None:
        """Record that the whole group gets a stop signal."""
        self._stopping |= {m for m in self.members() if not _ignores(m, number)}

    def stop_orphans(self, number: int) -> bool:
        """Stop what the exited child has left; return whether any is still stopping."""
        members = self.members()
        pids = {each.pid for each in members}
        orphans = [m for m in set(members) - self._stopping if m.parent_pid not in pids]
        for each in chain(*self._route(orphans, number, is_stop=True)):
            if each not in self._stopping:
                # A shell starts background jobs with SIGINT ignored.
                self._stop(each, signal.SIGTERM if _ignores(each, number) else number)
        return not self._stopping.isdisjoint(members)

    def _stop(self, member: Member, number: int) -> None:
        if member in self._readers:
            # Without its log pipe's reader, a draining application would get SIGPIPE.
            self._stopping.add(member)
            return
        if not _ignores(member, number):
            self._stopping.add(member)
        member.send(number)
        if member.is_stopped:
            member.send(SIGCONT)

    def _route(
        self, roots: list[Member], number: int, *, is_stop: bool = False
    ) -> tuple[list[Member], list[Member]]:
        """Return the shells that would not forward a signal, and what they run."""
        scripts, programs, queue = list[Member](), list[Member](), list(roots)
        for each in queue:
            is_script = each.is_shell and not _traps(each, number)
            children = self._children(each) if is_script else []
            if is_stop and _catches(each, number) and all(map(_is_job, children)):
                children = []  # A trap on INT or EXIT stops them, or they are orphaned.
            (scripts if children else programs).append(each)
            queue += children
        return scripts, programs


def _is_job(member: Member) -> bool:
    """Return whether a shell has started a program with ``&``, as POSIX marks it."""
    return _ignores(member, parse_signal("SIGQUIT")) and not member.is_shell


def _ignores(member: Member, number: int) -> bool:
    return (handling := member.handling(number)) is not None and handling.is_ignored


def _traps(shell: Member, number: int) -> bool:
    """Return whether a script might handle a signal itself."""
    if (handling := shell.handling(number)) is None:
        return number != signal.SIGINT
    if not handling.is_caught:
        return False
    if _catches(shell, parse_signal("SIGVTALRM")):
        # bash catches every signal for a trap on EXIT, so only the script can tell.
        if _EXIT_TRAP.search(text := _QUOTE_OR_COMMENT.sub(r"\1", shell.script())):
            name = name_of(number).removeprefix("SIG")
            pattern = rf"\b(SIG)?{name}\b|\btrap\b.*\s{number}(\s|$)"
            return re.search(pattern, text, re.IGNORECASE) is not None
        return number != signal.SIGINT
    # Shells catch SIGINT without a trap.
    return number != signal.SIGINT or _catches(shell, signal.SIGTERM)


def _catches(member: Member, number: int) -> bool:
    return (handling := member.handling(number)) is not None and handling.is_caught
