"""Tell the log filters of an exited child from the other readers of its pipes.

A filter must finish, but an uploader must not store truncated input. The descriptors of
the child are gone, so its text decides whether it has redirected its own output. If the
text also writes data to a process substitution, any reader could be the uploader.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress

from pyconsul_support.platform.process_tree import Member, find

FILES_MAX, WORDS_MAX, FILE_BYTES_MAX = 16, 1000, 128 * 1024
_REDIRECTION = re.compile(
    r"(?:\bexec\s+(?:[\d&]?[<>]\S*\s+){0,8}[12&]?>|2>|&>|\}\s*>)>?\s*>\("
    r"|>\(.{0,300}\)\s*2>&1"
    r"|\bdup2\("
)
_EXEC = re.compile(r"\bexec\s+[12&]?>")
_SUBSTITUTION = re.compile(r">\((?:[^()]|\((?:[^()]|\([^()]*\))*+\))*+\)")
_OWN_OUTPUT = re.compile(r"\bexec\s+[\d&]?[<>]|(?:^|\s)\}\s*[12&]?>|>\(\)\s*2>&1")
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
    # A pipe that the child has inherited, as from ssh or cron, is not its output.
    written = {own.pipe(0) if (own := find(os.getpid())) else None}
    for each in sorted(members, key=lambda each: each.start_order):
        source, outputs = each.pipe(0), {each.pipe(1), each.pipe(2)}
        # A reader whose own output goes to a filter has started after the redirection.
        is_logged = each.pipe(2) in logs and each.pipe(1) in logs
        if each.parent_pid in pids or (source and not (source in written or is_logged)):
            found.add(each)
            pids.add(each.pid)
            logs |= {source} - {None}
        else:
            written |= outputs
    # A shell's subshell has the arguments of its script.
    lines = [command, *(each.arguments for each in found if each.is_shell)]
    texts = list(_texts(lines)) if found else []
    has_only_logs = any(map(_redirects, texts)) and not any(map(_writes_data, texts))
    return found if has_only_logs else set()


def _redirects(text: str) -> bool:
    return bool(_REDIRECTION.search(text) or ("mkfifo" in text and _EXEC.search(text)))


def _writes_data(text: str) -> bool:
    """Return whether a process substitution reads something other than a log."""
    text = _SUBSTITUTION.sub(">()", text.replace("\\\n", " "))
    for statement in re.split(r"[;\n]|&&|\|\|", text):
        if ">(" in statement:
            logged = "[12&]?" if _OWN_OUTPUT.search(statement) else "[2&]"
            if ">(" in re.sub(rf"(?<![\d>]){logged}>>?\s*>\(", "", statement):
                return True
    return False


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
