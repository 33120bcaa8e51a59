"""The name under which a log shows a command, whose arguments can be secret."""

from __future__ import annotations

from collections.abc import Sequence

from ..platform import shell
from ..secrecy import program_name


def describe_command(argv: Sequence[str]) -> str:
    """Name a command for a log: its program, and ``...`` in place of any arguments."""
    words = argv
    if (script := shell.command_of(argv)) is not None:
        words = [script]
    elif len(argv) > 2 and shell.is_shell(argv[0]) and argv[1] == "-c":
        words = argv[2:]
    program = program_name(words[0]) if words else ""
    return program if [*words] in ([], [program]) else f"{program} ...".lstrip()
