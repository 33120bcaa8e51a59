"""Get names such as ``log-level`` to a command string, although dash removes them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from pyconsul_support.platform import shell

if TYPE_CHECKING:
    from pyconsul_toolkit.supervised_child import Program

    from .environment import Variables

_SHELL_NAME = re.compile(rb"[A-Za-z_]\w*")


def dropped_names(program: Program, names: Iterable[bytes]) -> list[bytes]:
    """Return the names that the program's shell would remove from its environment."""
    if not program.shell:
        return []
    others = [name for name in names if not _SHELL_NAME.fullmatch(name)]
    return sorted(others) if others and shell.drops_other_names() else []


def without_shell(
    program: Program, environment: Variables
) -> tuple[Program, Variables] | None:
    """Return a start that needs no shell, if the command only names an executable."""
    command = shell.command_of(program.argv) or ""
    words = shell.command_argv(command) if command.strip() else []
    if len(words) != 1 or not (path := shell.find_executable(words[0], environment)):
        return None
    direct = program._replace(argv=words, executable=path)
    return direct, environment | _working_directory(environment.get(b"PWD", b""))


def _working_directory(given: bytes) -> Variables:
    """Return ``PWD`` as a shell sets it, which keeps a correct path through a link."""
    try:
        is_correct = os.path.isabs(given) and os.path.samefile(given, ".")
    except OSError:
        is_correct = False
    try:
        return {} if is_correct else {b"PWD": os.getcwdb()}
    except OSError:  # The directory has been deleted.
        return {}
