"""Signal and wait for the application behind a start script.

A script that runs its application without ``exec`` does not forward signals, and exits
before the application does. Signalling the whole process group would also reach the
application's workers, which only their master must stop. A signal therefore goes to the
first process on each branch that is not a shell, or to a shell that traps the signal.
A stop signal also passes the programs in ``launchers``.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterable
from typing import NamedTuple

from pyconsul_support.platform import process_tree
from pyconsul_support.platform.process_tree import Handling, Member
from pyconsul_support.platform.signals import SIGCONT
from pyconsul_support.platform.watchdog import ChildTree

from . import scripts
from .launchers import launcher_of
from .scripts import ignores

FLUSH_S = 1.0
"""Seconds in which a pipe's reader can finish after the end of its input."""


class _Route(NamedTuple):
    scripts: list[Member]
    """The shells and launchers that would not deliver a signal."""
    programs: list[Member]
    """What they run."""
    skipped: set[Member]
    """The launchers that must not repeat the signal, and what gets it from one."""


class ProcessGroup:
    """A child and the processes that belong to it, according to ``ChildTree``."""

    def __init__(
        self, pid: int, started_at: float, *, has_group: bool, group_id: int = 0
    ) -> None:
        """Without ``has_group``, the child is in this process's group.

        ``group_id`` is the ID of the child's group, if the child does not lead it.
        """
        self._id, self._started_at = group_id or pid, started_at
        self._has_group = has_group
        self._roots = [leader] if (leader := process_tree.find(pid)) else []
        self._known = set(self._roots)
        self._stopping: set[Member] = set()
        """The processes that are expected to exit without another signal."""
        self._readers: set[Member] = set()
        """The processes whose stop signal waits for the end of their input."""
        self._asked: set[Member] = set()
        """The processes that have had a stop signal from the tool or a launcher."""
        self._detached: set[Member] = set()
        """The members outside the child's process group."""
        self._tree = ChildTree(self._id) if has_group else ChildTree()
        self._at_first_stop: set[Member] | None = None
        self._foreground: list[Member] = []
        self._follows_launchers = False

    @property
    def includes_descendants(self) -> bool:
        """Whether ``include_descendants`` has been called."""
        return self._tree.is_whole

    def include_descendants(self) -> None:
        """From now on, count all descendants in other process groups as members."""
        self._tree.is_whole = True
        self.members()

    def detached_steps(self, number: int) -> list[Member]:
        """Return the commands in other groups whose shell forwards them no signal."""
        shells = {
            each.pid
            for each in set(self.members()) - self._detached
            if each.is_shell and not scripts.might_forward(each, number)
        }
        return [each for each in self._detached if each.parent_pid in shells]

    def members(self) -> list[Member]:
        """Return the live processes."""
        attached = self.attached()
        known = self._roots if self._has_group else (*self._roots, *attached)
        tree = self._tree.scan(
            {each.pid for each in known if each.is_alive},
            is_stopping=self._at_first_stop is not None or self._tree.is_whole,
        )
        group = self._id if self._has_group else process_tree.own_group()
        outside = (pid for pid, each in tree.items() if each != group)
        self._detached = set(filter(None, map(process_tree.find, outside)))
        return [m for m in attached if m not in self._detached] + [*self._detached]

    def attached(self) -> list[Member]:
        """Return the members in the process group in which the child was started.

        In a group that another program leads, an orphan might be that program's. It is
        found only if an earlier call has seen it.
        """
        if self._has_group:
            return process_tree.in_group(self._id)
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

    def sole_program(self, number: int) -> list[Member]:
        """Return what the tool's shell runs, if a signal would reach only one program.

        That is so if the command itself catches the signal, and is neither a shell nor
        a launcher. Otherwise the program's subprocesses must all be workers that it has
        forked, and SIGINT goes to the whole group, as it does on a terminal.
        """
        roots = self._roots
        if roots and roots[0].pid == self._id and roots[0].is_shell:
            roots = self._children(roots[0])
        match roots:
            case [program] if not (program.is_shell or launcher_of(program.arguments)):
                if scripts.catches(program, number):
                    return roots
            case _:
                pass
        if number == signal.SIGINT:
            return []
        match self._route(roots, number).programs:
            case [program] if not program.is_shell:
                return roots if all(m.is_fork for m in self._children(program)) else []
            case _:
                return []

    def count_programs(self) -> int:
        """Return how many processes in the child's process group are not shells."""
        return sum(not each.is_shell for each in self.attached())

    def orphans(self) -> list[Member]:
        """Return the members whose parent has exited, as after ``(helper &)``."""
        members = self.members()
        pids = {each.pid for each in members}
        others = (m for m in members if m not in self._roots and m.pid != self._id)
        return [each for each in others if each.parent_pid not in pids]

    def recipients(self, number: int, roots: list[Member]) -> list[Member]:
        """Return the processes that are known to expect a signal for the child.

        The search starts at ``roots``, or else at the child.
        """
        programs = self._route(roots or self._roots, number).programs
        return [each for each in programs if any(each.handling(number) or ())]

    def handling(self, number: int, *, is_wrapped: bool) -> list[Handling]:
        """Return how the recipients handle a signal; ``is_wrapped`` skips one shell."""
        roots = self._roots
        if is_wrapped and roots and roots[0].is_shell:
            roots = self._children(roots[0]) or roots
        return [
            # A shell blocks signals whenever it starts a command, and loses none.
            found._replace(is_blocked=False) if each.is_shell else found
            for each in self._route(roots, number).programs
            if (found := each.handling(number))
        ]

    def _children(self, parent: Member) -> list[Member]:
        return [each for each in self.members() if each.parent_pid == parent.pid]

    def stop(
        self, number: int, roots: list[Member], *, follows_launchers: bool = True
    ) -> bool:
        """Send a stop signal; return ``False`` if the processes cannot be examined.

        The search for its recipients starts at ``roots``, or else at the child.
        """
        self._follows_launchers = follows_launchers
        members = self.members()
        self._readers = process_tree.pipe_readers(members) - set(self._roots)
        route = self._route(roots or self._roots, number, is_stop=True)
        if self._at_first_stop is None:
            self._at_first_stop = set(members)
            # Later, the foreground command could be the trap's own.
            self._foreground = self._foreground_of(route.programs)
        # The scripts come first, so that none continues with its next command.
        for each in (*route.scripts, *route.programs):
            self._stop(each, number, is_skipped=each in route.skipped)
        return bool(self._roots)

    def _foreground_of(self, programs: list[Member]) -> list[Member]:
        """Return the commands that delay the traps of any scripts in ``programs``."""
        found: list[Member] = []
        for shell in (each for each in programs if each.is_shell):
            children = [m for m in self._children(shell) if m not in self._readers]
            if command := scripts.foreground(shell, children):
                found.append(command)
        return found

    def stop_foreground(self, number: int) -> bool:
        """Stop the commands that still delay a trap; return whether there were any."""
        commands = [m for m in self._foreground if m.is_alive and m not in self._asked]
        has_found = bool(commands)
        while commands:
            route = self._route(commands, number, is_stop=True)
            commands = self._foreground_of(route.programs)
            for each in (*route.scripts, *route.programs):
                self._stop(each, number, is_skipped=each in route.skipped)
        return has_found

    async def stop_readers(self, number: int) -> None:
        """Signal each pipe's reader that keeps running after the end of its input."""
        while self._readers:
            ended = self._readers - process_tree.pipe_readers(self.members())
            await asyncio.sleep(FLUSH_S)
            self._readers -= ended
            self.ask((ended & self._stopping) - self._asked, number)

    def note_signalled(self, number: int, *, to_all: bool) -> None:
        """Record that the child, or its whole group, gets a stop signal."""
        members = set(self.members())
        if self._at_first_stop is None:
            self._at_first_stop = members
        members = members - self._detached.difference(self._roots)
        self._stopping |= {m for m in members if not ignores(m, number)}
        self._asked.update(members if to_all else self._roots)

    def stop_orphans(self, number: int) -> bool:
        """Stop what the exited child has left; return whether any is still stopping."""
        members = self.members()
        pids = {each.pid for each in members}
        orphans = [m for m in set(members) - self._stopping if m.parent_pid not in pids]
        route = self._route(orphans, number, is_stop=True)
        for each in (*route.scripts, *route.programs):
            if each not in self._stopping:
                is_skipped = each in route.skipped
                self._stop(each, _usable(each, number), is_skipped=is_skipped)
        return not self._stopping.isdisjoint(members)

    def unasked(self, number: int) -> list[Member]:
        """Return the processes that have had no stop signal, and could get one."""
        members = (each for each in self.members() if each not in self._asked)
        return [each for each in members if not ignores(each, _usable(each, number))]

    def asked_programs(self) -> set[Member]:
        """Return the programs that have had a stop signal, and their forked workers."""
        programs = [each for each in self.members() if not each.is_shell]
        found = [each for each in programs if each in self._asked]
        forks = {m: m.parent_pid for m in set(programs) - self._asked if m.is_fork}
        for parent in found:
            found += [each for each, pid in forks.items() if pid == parent.pid]
        return set(found)

    def predates_stop(self, member: Member) -> bool:
        """Return whether a process was running when the child was told to stop."""
        return self._at_first_stop is None or member in self._at_first_stop

    def ask(self, members: Iterable[Member], number: int) -> None:
        """Send a stop signal to exactly these processes, to the oldest first."""
        for each in sorted(members, key=lambda each: each.start_order):
            self._readers.discard(each)
            self._stop(each, _usable(each, number))

    def detached(self) -> set[Member]:
        """Return the members that a signal to the group does not reach."""
        self.members()
        return self._detached

    def _stop(self, member: Member, number: int, *, is_skipped: bool = False) -> None:
        if member in self._readers and not is_skipped:
            # Without its log pipe's reader, a draining application would get SIGPIPE.
            self._stopping.add(member)
            return
        self._asked.add(member)
        if not ignores(member, number):
            self._stopping.add(member)
        if not is_skipped:
            member.send(number)
        if member.is_stopped:
            member.send(SIGCONT)

    def _route(
        self, roots: list[Member], number: int, *, is_stop: bool = False
    ) -> _Route:
        route, queue = _Route([], [], set()), list(roots)
        follows_launchers = is_stop and self._follows_launchers
        for each in queue:
            children: list[Member] = []
            if follows_launchers and (launcher := launcher_of(each.arguments)):
                children = self._children(each)
                if launcher.is_bypassed:
                    route.skipped.update([each] if children else ())
                elif number in launcher.forwards:
                    route.skipped.update(children)
                elif launcher.detaches:
                    session = each.session_id
                    route.skipped.update(m for m in children if m.session_id != session)
            elif each.is_shell and not scripts.traps(each, number):
                children = self._children(each)
                if is_stop and scripts.might_stop_jobs(each, children, number):
                    children = []  # The trap stops them, or they are orphaned.
            (route.scripts if children else route.programs).append(each)
            queue += children
        return route


def _usable(member: Member, number: int) -> int:
    """Return SIGTERM for an ignored signal, such as SIGINT in a background job."""
    return signal.SIGTERM if ignores(member, number) else number
