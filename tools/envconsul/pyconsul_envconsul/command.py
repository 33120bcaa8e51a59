"""Turn the child's command, from a file or the command line, into a program."""

from __future__ import annotations

import os
import re

from pyconsul_support.platform import shell
from pyconsul_toolkit.supervised_child import Program

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from pyconsul_toolkit.common import Child

_OPERATORS = frozenset(("&&", "||", "|"))


def program_of(given: Child, warn: Callable[[str], None], *, direct: bool) -> Program:
    """Return the program of an ``exec`` block.

    ``direct`` says that the command consists of envconsul's own arguments.
    """
    if not given.enabled or not given.command:
        return Program([])
    if not (direct and isinstance(given.command, list)):
        return Program.of(given.command)
    word, *arguments = words = given.command
    if not arguments:
        # Only a word that names no program is a command line for the shell.
        is_line = len(word.split()) > 1 and not _is_program(word)
        return Program.of(word) if is_line else Program(words)
    if position := _first_reference(words):
        warn(
            f"argument {position} of the command has $NAME, which envconsul does not "
            "expand; to expand it, give the whole command as one quoted string"
        )
    if _OPERATORS.isdisjoint(arguments):
        return Program(words, has_arguments=True)
    # Expanding a word would put a secret into the process list.
    return Program.of(" ".join(w if w in _OPERATORS else shell.quote(w) for w in words))


def _is_program(word: str) -> bool:
    folders = [""] if "/" in word else os.get_exec_path()
    return any(os.path.isfile(os.path.join(folder, word)) for folder in folders)


def _first_reference(words: list[str]) -> int:
    """Return the position of an argument with ``$NAME`` that no shell gets, or 0."""
    has_shell = False
    for position, word in enumerate(words):
        has_shell = word not in _OPERATORS and (has_shell or shell.is_shell(word))
        if "$" in word and not has_shell and re.search(r"\$\{?[A-Za-z_]", word):
            return position
    return 0
