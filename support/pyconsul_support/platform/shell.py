"""Turn a command string into an argument list, for ``sh -c`` or ``cmd /C``."""

from __future__ import annotations

import os
import sys
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

if sys.platform == "win32":
    _SYSTEM = os.environ.get("SYSTEMROOT", "C:\\Windows")
    # With /S, cmd removes the outer quotes and keeps all others.
    PREFIX: tuple[str, ...] = (f"{_SYSTEM}\\System32\\cmd.exe", "/S", "/C")
    SCRIPT_SUFFIX = ".bat"
    _SYNTAX = frozenset("|&<>()%^\n")
    _WORDS = frozenset((
        *("assoc", "call", "cd", "chdir", "cls", "copy", "date", "del", "dir", "echo"),
        *("erase", "exit", "for", "ftype", "if", "md", "mkdir", "mklink", "move"),
        *("path", "pause", "popd", "pushd", "rd", "rem", "ren", "rename", "rmdir"),
        *("set", "start", "time", "title", "type", "ver", "vol"),
    ))  # fmt: skip
else:
    PREFIX: tuple[str, ...] = ("/bin/sh", "-c")
    """The arguments that precede a command for the system's shell."""
    SCRIPT_SUFFIX = ""
    """The file name extension that the shell requires of a script."""
    _SYNTAX = frozenset("|&;<>()$`*?[]#~{}!\n")
    """Characters whose presence requires a shell; quotes alone do not."""
    _WORDS = frozenset((
        *(".", ":", "cd", "command", "eval", "exec", "exit", "export", "read", "set"),
        *("source", "trap", "type", "ulimit", "umask", "unset", "wait"),
        *("if", "for", "case", "while", "until"),
    ))  # fmt: skip
    """Shell builtins and keywords, which require a shell as the first word."""

_TRAPS = "trap exit INT QUIT TERM; trap : HUP USR1 USR2; "
_SHELLS = frozenset(("ash", "bash", "dash", "ksh", "sh", "zsh"))
_NO_SHELLS = frozenset(("", "false", "nologin", "null", "true"))
"""The login shells of service accounts, which run no command."""


def system_argv(command: str) -> list[str]:
    """Return the argument list that runs ``command`` in the system's shell."""
    return [*PREFIX, command]


def user_argv(command: str) -> list[str]:
    """Return the argument list that runs ``command`` in the user's shell.

    Windows ignores ``SHELL``, because Git Bash sets it to a path that only it knows.
    """
    shell = os.environ.get("SHELL", "")
    if sys.platform != "win32" and os.path.basename(shell) not in _NO_SHELLS:
        return [shell, "-c", command]
    return system_argv(command)


def script_argv(path: str) -> list[str]:
    """Return the argument list that runs a script file in the user's shell."""
    return user_argv(f'"{path}"' if sys.platform == "win32" else path)


def command_of(argv: Sequence[str]) -> str | None:
    """Return the command of a ``system_argv`` result, and ``None`` for other lists."""
    size = len(PREFIX)
    return argv[size] if len(argv) > size and tuple(argv[:size]) == PREFIX else None


def command_argv(command: str) -> list[str]:
    """Return a non-empty command's argument list, with a shell only if it needs one."""
    try:
        argv = split(command)
    except ValueError:
        return system_argv(command)
    if sys.platform == "win32":
        # Each program parses its own quotes, so the shell must pass them on as typed.
        rest = command.split('"', 2)[2] if command.startswith('"') else command
        is_plain = '"' not in rest and argv[0].lower() not in _WORDS
    else:
        is_plain = "=" not in argv[0] and argv[0] not in _WORDS
    return argv if is_plain and _SYNTAX.isdisjoint(command) else system_argv(command)


@cache
def drops_other_names() -> bool:
    """Return whether the system's shell removes a variable such as ``a.b``.

    dash does so, whereas bash and cmd pass it on.
    """
    if sys.platform == "win32":
        return False
    else:
        return b"a.b=" not in _output("command -p env", {b"a.b": b"1"})


def find_executable(word: str, env: Mapping[bytes, bytes]) -> str:
    """Return the file that a Unix shell runs for a word, or ``""`` if there is none."""
    path = {b"PATH": env[b"PATH"]} if b"PATH" in env else {}
    found = os.fsdecode(_output('command -v -- "$0"', path, word)).removesuffix("\n")
    return found if "/" in found and os.access(found, os.X_OK) else ""


def _output(command: str, env: Mapping[bytes, bytes], *arguments: str) -> bytes:
    if sys.platform == "win32":
        return b""
    else:
        from subprocess import DEVNULL, run

        argv = [*system_argv(command), *arguments]
        try:
            done = run(argv, env=env, stdin=DEVNULL, capture_output=True, check=False)
        except OSError, ValueError:
            return b""
        return done.stdout


def split(command: str) -> list[str]:
    """Split a command into words; raise ValueError if a quote is not closed.

    On Windows, a backslash and a single quote are ordinary characters.
    """
    import shlex

    if sys.platform == "win32":
        lexer = shlex.shlex(command, posix=True)
        lexer.whitespace_split, lexer.quotes = True, '"'
        lexer.commenters = lexer.escape = ""
        return list(lexer)
    else:
        return shlex.split(command)


def join(argv: Sequence[str]) -> str:
    """Return an argument list as a user would type it."""
    if sys.platform == "win32":
        from subprocess import list2cmdline

        return list2cmdline(argv)
    else:
        import shlex

        return shlex.join(argv)


def join_operands(words: Sequence[str]) -> str:
    """Join a command's operands with spaces, as Consul does, for the shell.

    On Windows, where paths often have spaces, a word with a space gets back the quotes
    that the user typed. A first word that is not a file remains a command line.
    """
    if sys.platform == "win32" and words:
        kept = 0 if os.path.isfile(words[0]) else 1
        quoted = (
            join([word]) if " " in word and '"' not in word else word
            for word in words[kept:]
        )
        return " ".join((*words[:kept], *quoted))
    return " ".join(words)


def quote(word: str) -> str:
    """Return the text that the system's shell reads as exactly this word."""
    if sys.platform == "win32":
        from subprocess import list2cmdline

        text = list2cmdline([word])
        if text.startswith('"') and not {'"', "%"}.intersection(word):
            return text
        # cmd removes each caret, and the program then parses the quotes.
        return "".join(f"^{c}" if c in _SYNTAX or c == '"' else c for c in text)
    else:
        import shlex

        return shlex.quote(word)


def quoted_variable(name: str) -> str:
    """Return the text that the shell expands to a variable's value, as one word."""
    return f'"%{name}%"' if sys.platform == "win32" else f'"${name}"'


def is_shell(program: str) -> bool:
    """Return whether a program's name or path is that of a Unix shell."""
    return os.path.basename(program) in _SHELLS


def with_shell_traps(argv: list[str]) -> list[str]:
    """Add traps to a ``sh -c`` command, so that the shell waits for its program.

    A signal to the process group reaches both the shell and the program. If the shell
    exited first, the program would be killed in the middle of its shutdown or reload.
    """
    match argv:
        case [shell, "-c", text, *rest] if is_shell(shell):
            return [shell, "-c", _TRAPS + text, *rest]
        case _:
            return argv
