"""Tell the log filters of an exited child from the other readers of its pipes.

A filter must finish, but an uploader must not store truncated input. The descriptors of
the child are gone, so its text decides whether it has redirected its log. If the text
also writes data to a process substitution, or there are more pipes than it explains,
any reader could be the uploader. So could one that no redirection names literally.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member

from . import pipes
from .redirections import (
    LOG_PROGRAMS,
    custom_filters,
    log_fifos,
    log_pipes,
    writes_data,
)

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_COMMENT = re.compile(r"(?m)^[ \t]*#.*")
_WORD = re.compile(r"[\w./+-]+")
_FUNCTION = re.compile(
    r"\b(\w++) *+(?:\(\))?\s*+\{\s(?=((?:[^{}]|\{(?:[^{}]|\{[^{}]*\})*+\})*+)\})"
)
_ANY_FILTER = LOG_PROGRAMS | {"", "env", "stdbuf"}  # These precede a filter's exec.


def log_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the readers of the exited child's output, if all are log filters."""
    found, count = pipes.output_readers(members)
    if count > _log_pipes(texts := _job_texts(found, command)):
        return set()
    fifos = {os.path.basename(path) for text in texts for path in log_fifos(text)}
    filters = _filter_text(texts)
    for reader in pipes.first_readers(found):
        path = os.path.basename(reader.input_path)
        if path and (path in fifos or all(map(_WORD.fullmatch, fifos))):
            is_log = path in fifos
        else:
            is_log = all(
                _is_named(m, filters) for m in pipes.commands_of(reader, found)
            )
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


def _filter_text(texts: set[str]) -> str:
    """Return the log filters' commands, and the functions and scripts they name."""
    functions = dict(each for text in texts for each in _FUNCTION.findall(text))
    known = LOG_PROGRAMS.difference(functions)
    filters = [each for text in texts for each in custom_filters(text, known)]
    for each in filters:  # A function can call another one.
        filters += [functions.pop(w) for w in _WORD.findall(each) if w in functions]
    parts = (each.partition(">") for each in filters)  # The output file is no program.
    lines = [[head, *tail.lstrip(">").split()[1:]] for head, _, tail in parts]
    return " ".join([*filters, *_texts(lines)])


def _is_named(member: Member, text: str) -> bool:
    """Return whether a process is a log program, or ``text`` has its literal name."""
    return any(
        name in _ANY_FILTER
        or re.search(rf"(?<![\w.$-]){re.escape(name)}(?![\w.-])", text)
        for name in pipes.started_as(member)
    )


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
