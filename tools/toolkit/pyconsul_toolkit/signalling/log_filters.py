"""Tell the log filters of an exited child from the other readers of its pipes.

A filter must finish, but an uploader must not store truncated input. The descriptors of
the child are gone, so its text decides whether it has redirected its log. If the text
also writes data to a process substitution, or there are more pipes than it explains,
any reader could be the uploader. So could one that differs from a literal redirection.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member

from . import pipes, redirections
from .redirections import LOG_PROGRAMS, log_fifos, log_pipes, writes_data

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_COMMENT = re.compile(r"(?m)^[ \t]*#.*")
_WORD = re.compile(r"[\w./+-]+")
_FUNCTION = re.compile(r"\b(\w++) *+\(\)\s*+[{(]|\bfunction ++(\w++)")
_ANY_FILTER = LOG_PROGRAMS | {"", "env", "stdbuf"}  # These precede a filter's exec.


def log_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the readers of the exited child's output, if all are log filters."""
    found, count = pipes.output_readers(members)
    if count > _log_pipes(texts := _job_texts(found, command)):
        return set()
    functions = {"".join(each) for text in texts for each in _FUNCTION.findall(text)}
    known = LOG_PROGRAMS - functions
    filters = [f for text in texts for f in redirections.custom_filters(text, known)]
    fifos = {os.path.basename(path) for text in texts for path in log_fifos(text)}
    names = _literal_names(filters, functions)
    for reader in pipes.first_readers(found) if all(filters) else ():
        if path := os.path.basename(reader.input_path):
            is_log = path in fifos or not all(map(_WORD.fullmatch, fifos))
        else:
            commands = map(pipes.started_as, pipes.commands_of(reader, found))
            is_log = not names or all(map(names.intersection, commands))
        if not is_log and reader.is_alive:
            return set()
    return found


def possible_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the shells that could be log filters, but have not opened their input."""
    found = {m for m in members if m.is_shell and not pipes.reads_own_pipe(m)}
    return found if _log_pipes(_job_texts(found, command)) else set()


def _log_pipes(texts: set[str]) -> int:
    """Return how many pipes the job can have for its log, or 0 if one carries data."""
    return 0 if any(map(writes_data, texts)) else sum(map(log_pipes, texts))


def _literal_names(filters: list[str], functions: set[str]) -> set[str]:
    """Return the names that the filters can have, or none if one might be computed."""
    parts = (each.partition(">") for each in filters)  # The output file is no program.
    lines = [[head, *tail.lstrip(">").split()[1:]] for head, _, tail in parts]
    words = {*" ".join(_texts(lines)).split()} - {"|", "exec"}
    files = [w for w in words if not (w[0] == "-" and _WORD.fullmatch(w))]
    is_literal = all(shutil.which(each) or os.path.isfile(each) for each in files)
    names = {*_ANY_FILTER, *map(os.path.basename, files)}
    return names if is_literal and functions.isdisjoint(files) else set()


def _job_texts(readers: set[Member], command: list[str]) -> set[str]:
    # A shell's subshell has the arguments of its script.
    lines = [command, *(each.arguments for each in readers if each.is_shell)]
    return set(_texts(lines if readers else ()))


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
