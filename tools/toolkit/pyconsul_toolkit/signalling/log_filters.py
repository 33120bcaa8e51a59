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
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member

from . import pipes, redirections
from .redirections import LOG_PROGRAMS, log_fifos, log_pipes, programs_of, writes_data

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_COMMENT = re.compile(r"(?m)^[ \t]*#.*")
_DEFINITION = re.compile(r"\b(\w++)(?::?=| *+\(\)|\s++\{)(?=([^;\n]{0,300}))")
_WORD = re.compile(r"[\w./+-]+")


def log_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the readers of the exited child's output, if all are log filters."""
    found, count = pipes.output_readers(members)
    if count > _log_pipes(texts := _job_texts(found, command)):
        return set()
    fifos = {os.path.basename(path) for text in texts for path in log_fifos(text)}
    names = {name for text in texts for name in _filter_names(text, texts)}
    for reader in pipes.first_readers(found):
        if path := os.path.basename(reader.input_path):
            is_log = path in fifos or any("$" in each for each in fifos)
        else:
            is_log = all(_is_named(m, names) for m in pipes.commands_of(reader, found))
        if not is_log and reader.is_alive:
            return set()
    return found


def possible_filters(members: list[Member], command: list[str]) -> set[Member]:
    """Return the shells that could be log filters, but have not opened their input."""
    found = {m for m in members if m.is_shell and not pipes.reads_own_pipe(m)}
    return found if _log_pipes(_job_texts(found, command)) else set()


def _log_pipes(texts: Collection[str]) -> int:
    """Return how many pipes the job can have for its log, or 0 if one carries data."""
    return 0 if any(map(writes_data, texts)) else sum(map(log_pipes, texts))


def _filter_names(text: str, texts: dict[str, str]) -> Iterator[str]:
    """Yield the words by which a script can name its log filters."""
    for reader in redirections.custom_filters(text):
        values, files = {reader.partition(">")[0], *programs_of(reader)}, set[str]()
        is_literal = reader and "$" not in "".join(values)
        if not (is_literal and all(map(shutil.which, programs_of(reader)))):
            defined = [(t, *each) for t in texts for each in _DEFINITION.findall(t)]
            words = _names(" ".join(programs_of(reader.replace('"', ""))))
            files = {text, *(file for file, name, _ in defined if name in words)}
            for _ in range(2):  # A variable can get its value from another.
                used = {*_names(" ".join(values))}
                values |= {value for _, name, value in defined if name in used}
            if any(f"${each}" in value for each in "@*12" for value in values):
                own = {name for file, name, _ in defined if file == text}
                lines = "\n".join(texts).split("\n")  # A caller names the filter.
                files |= {lines[0], *(s for s in lines if own & programs_of(s))}
        line = [os.path.expandvars(v).replace(":-", " ") for v in (reader, *values)]
        parts = " ".join(part for part, _ in _texts([line], ("", texts[text])))
        inherited = (os.environ.get(name, "") for name in {*_names(parts)})
        yield from _names(" ".join([parts, *inherited, *files]))


def _is_named(reader: Member, names: set[str]) -> bool:
    """Return whether a process runs a log program, or a program or script in names."""
    paths = pipes.started_as(reader)
    return paths[0] in LOG_PROGRAMS or any(names >= {*_names(p)[:1]} for p in paths)


def _names(text: str) -> list[str]:
    return [os.path.basename(word) for word in _WORD.findall(text.replace(":-", " "))]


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
