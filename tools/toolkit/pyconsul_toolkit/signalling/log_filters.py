"""Tell the log filters of an exited child from the other readers of its pipes.

A filter must finish, but an uploader must not store truncated input. The descriptors of
the child are gone, so its text decides whether it has redirected its log. If the text
also writes data to a process substitution, or there are more pipes than it explains,
any reader could be the uploader. A redirection can also be unused or finished, so each
reader must be one that it could have started.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member, find

from .redirections import (
    LOG_PROGRAMS,
    custom_filters,
    log_fifos,
    log_pipes,
    programs_of,
    writes_data,
)
from .scripts import ignores

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_COMMENT = re.compile(r"(?m)^[ \t]*#.*")
_INTERPRETERS = ("node", "perl", "php", "python", "ruby")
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
    texts = _job_texts(found, command)
    is_log = len(pipes) <= _log_pipes(texts) and _match_redirections(found, texts)
    return found if is_log else set()


def possible_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the shells that could be log filters, but have not opened their input."""
    found = {each for each in members if each.is_shell and not reads_own_pipe(each)}
    return found if _log_pipes(_job_texts(found, command)) else set()


def reads_own_pipe(member: Member) -> bool:
    """Return whether a process's input is a pipe that the child has created."""
    return member.pipe(0) not in (None, _inherited_input())


def _inherited_input() -> tuple[int, int] | None:
    """Return the pipe that the child has inherited, as from ssh or cron."""
    return own.pipe(0) if (own := find(os.getpid())) else None


def _log_pipes(texts: Collection[str]) -> int:
    """Return how many pipes the job can have for its log, or 0 if one carries data."""
    return 0 if any(map(writes_data, texts)) else sum(map(log_pipes, texts))


def _match_redirections(found: set[Member], texts: dict[str, str]) -> bool:
    """Return whether the job's log redirections could have started all readers."""
    fifos = {os.path.basename(path) for text in texts for path in log_fifos(text)}
    names = {name for text in texts for name in _filter_names(text, texts)}
    behind_fifo: set[tuple[int, int] | None] = set()

    def matches(reader: Member) -> bool:
        if path := os.path.basename(reader.input_path):
            behind_fifo.add(reader.pipe(1))
            return path in fifos or any("$" in each for each in fifos)
        if reader.pipe(0) in behind_fifo:
            behind_fifo.add(reader.pipe(1))
            return True
        if not reader.is_fork:
            return _is_named(reader, names)
        # A subshell that ignores SIGINT can be the end of a background pipeline.
        commands = (m for m in found if m.parent_pid == reader.pid and not m.is_fork)
        is_job = ignores(reader, signal.SIGINT)
        return not is_job or all(_is_named(each, names) for each in commands)

    pids = {each.pid for each in found}
    readers = (each for each in found if each.parent_pid not in pids)
    ordered = sorted(readers, key=lambda each: each.start_order)
    return all(matches(each) or not each.is_alive for each in ordered)


def _filter_names(text: str, texts: dict[str, str]) -> Iterator[str]:
    """Yield the words by which a script can name its log filters."""
    for reader in custom_filters(text):
        for part, _ in _texts([[os.path.expandvars(reader)]], ("", texts[text])):
            yield from _names(part)
        if (
            not reader
            or "$" in reader
            or not all(map(shutil.which, programs_of(reader)))
        ):
            yield from _names(text)  # It defines the variable or the function.
            words = _names(" ".join(programs_of(reader.replace('"', ""))))
            unknown = {w for w in words if w.isidentifier() and not shutil.which(w)}
            unknown -= {*LOG_PROGRAMS, *_names(text.replace(reader, ""))}
            for names in map(_names, texts):  # So can a file that it includes.
                if unknown.intersection(names):
                    yield from names


def _is_named(reader: Member, names: set[str]) -> bool:
    """Return whether a process runs a log program, or a program or script in names."""
    program, *arguments = reader.arguments or [""]
    if reader.is_shell or os.path.basename(program).startswith(_INTERPRETERS):
        program = next((each for each in arguments if each[:1] != "-"), program)
    if os.path.isfile(program):  # Its directory can contain spaces.
        program = os.path.basename(program)
    return program in LOG_PROGRAMS or names.issuperset(_names(program)[:1])


def _names(text: str) -> list[str]:
    return [os.path.basename(word) for word in _WORD.findall(text)]


def _job_texts(readers: set[Member], command: list[str]) -> dict[str, str]:
    """Map the job's command lines and scripts to their directories."""
    # A shell's subshell has the arguments of its script.
    lines = [command, *(each.arguments for each in readers if each.is_shell)]
    return dict(_texts(lines if readers else ()))


def _texts(
    lines: Iterable[list[str]], directories: Collection[str] = ("",)
) -> Iterator[tuple[str, str]]:
    """Yield command lines, and then the scripts that they name at any depth."""
    queue = [(" ".join(line), each) for line in lines for each in directories]
    seen: set[tuple[str, str]] = set()
    for text, directory in queue:
        yield text, directory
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
