"""Find out from the kernel which processes read the pipes of an exited child."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator

from pyconsul_support.platform.process_tree import Member, find

_INTERPRETERS = ("node", "perl", "php", "python", "ruby")


def output_readers(members: list[Member]) -> tuple[set[Member], int]:
    """Return the child's readers and the processes behind them, and count its pipes.

    Such a reader is older than the processes that still write to it, whereas the reader
    in a pipeline is newer.
    """
    found: set[Member] = set()
    pids: set[int] = set()
    logs: set[tuple[int, int] | None] = set()
    filtered: set[tuple[int, int] | None] = set()
    pipes: set[tuple[int, int] | None] = set()
    written = {_inherited_input()}
    for each in sorted(members, key=lambda each: each.start_order):
        source, outputs = each.pipe(0), {each.pipe(1), each.pipe(2)}
        # A reader whose own output goes to a filter has started after the redirection.
        is_logged = each.pipe(2) in logs and each.pipe(1) in logs
        if each.parent_pid in pids or (source and not (source in written or is_logged)):
            if each.parent_pid not in pids and source not in filtered:
                pipes.add(source)
            filtered.add(each.pipe(1))
            found.add(each)
            pids.add(each.pid)
            logs |= {source} - {None}
        else:
            written |= outputs
    return found, len(pipes)


def reads_own_pipe(member: Member) -> bool:
    """Return whether a process's input is a pipe that the child has created."""
    return member.pipe(0) not in (None, _inherited_input())


def _inherited_input() -> tuple[int, int] | None:
    """Return the pipe that the child has inherited, as from ssh or cron."""
    return own.pipe(0) if (own := find(os.getpid())) else None


def first_readers(readers: set[Member]) -> Iterator[Member]:
    """Omit the children of readers, and the pipelines behind a named pipe's reader."""
    pids = {each.pid for each in readers}
    behind_fifo: set[tuple[int, int] | None] = set()
    for each in sorted(readers, key=lambda each: each.start_order):
        if each.parent_pid not in pids:
            has_fifo, is_behind = bool(each.input_path), each.pipe(0) in behind_fifo
            if has_fifo or is_behind:
                behind_fifo.add(each.pipe(1))
            if has_fifo or not is_behind:
                yield each


def commands_of(reader: Member, members: set[Member]) -> list[Member]:
    """Return the processes that identify a reader; for a subshell, its programs."""
    if not reader.is_fork:
        return [reader]
    return [m for m in members if m.parent_pid == reader.pid and not m.is_fork]


def started_as(member: Member) -> list[str]:
    """Return a process's program, script or inline code, and any other script."""
    program, *arguments = member.arguments or [""]
    script = next((each for each in arguments if each[:1] != "-"), program)
    if member.is_shell or os.path.basename(program).startswith(_INTERPRETERS):
        program = script
    # The kernel passes an executable script's path to the interpreter in its #! line.
    paths = [program, script] if "/" in script and shutil.which(script) else [program]
    return [
        p if " " in p and not os.path.isfile(p) else os.path.basename(p) for p in paths
    ]
