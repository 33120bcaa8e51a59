"""Tell the log filters of an exited child from the other readers of its pipes.

A filter must finish, but an uploader must not store truncated input. The descriptors of
the child are gone, so its text decides whether it has redirected its log. If the text
also writes data to a process substitution, or there are more pipes than it explains,
any reader could be the uploader.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member, find

from .redirections import log_pipes, writes_data

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_COMMENT = re.compile(r"(?m)^[ \t]*#.*")
_WORD = re.compile(r"[\w./+-]+")


def log_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the readers of the exited child's output, with the processes behind them.

    A log filter is older than the processes that still write to it, whereas the reader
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
    return found if found and len(pipes) <= _log_pipes(found, command) else set()


def possible_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the shells that could be log filters, but have not opened their input."""
    found = {each for each in members if each.is_shell and not reads_own_pipe(each)}
    return found if found and _log_pipes(found, command) else set()


def reads_own_pipe(member: Member) -> bool:
    """Return whether a process's input is a pipe that the child has created."""
    return member.pipe(0) not in (None, _inherited_input())


def _inherited_input() -> tuple[int, int] | None:
    """Return the pipe that the child has inherited, as from ssh or cron."""
    return own.pipe(0) if (own := find(os.getpid())) else None


def _log_pipes(readers: set[Member], command: list[str]) -> int:
    """Return how many pipes the job can have for its log, or 0 if one carries data."""
    # A shell's subshell has the arguments of its script.
    lines = [command, *(each.arguments for each in readers if each.is_shell)]
    texts = set(_texts(lines))
    return 0 if any(map(writes_data, texts)) else sum(map(log_pipes, texts))


def _texts(lines: Iterable[list[str]]) -> Iterator[str]:
    """Yield command lines, and then the scripts that they name at any depth."""
    queue = [(" ".join(line), "") for line in lines]
    seen: set[tuple[str, str]] = set()
    for text, directory in queue:
        yield text
        for word in _WORD.findall(text):
            if len(seen) >= WORDS_MAX or len(queue) >= FILES_MAX:
                break
            if (word, directory) not in seen:
                seen.add((word, directory))
                queue += _script(word, directory)


def _script(word: str, directory: str) -> list[tuple[str, str]]:
    """Return the text and the directory of the script that a word names, if any."""
    # A script often names its neighbour as "$(dirname "$0")/name".
    other = f"{directory}/{word}" if directory else shutil.which(word)
    for path in filter(None, (word, other)):
        with suppress(OSError):
            if os.path.isfile(path) and 0 < os.path.getsize(path) <= FILE_BYTES_MAX:
                with open(path, "rb") as file:
                    text = file.read(FILE_BYTES_MAX).decode(errors="replace")
                if "\0" not in text:
                    parent = os.path.dirname(os.path.abspath(path))
                    return [(_COMMENT.sub("", text), parent)]
    return []
