"""Build the command line and the environment of a child process on Windows."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import errno
import os
from collections.abc import Mapping, Sequence
from subprocess import list2cmdline

from . import shell

_CMD = ("cmd", "cmd.exe")
_BATCH = (".bat", ".cmd")
_EXTENSIONS = (".com", ".exe", *_BATCH)


def find_program(name: str) -> str:
    """Return a program's path; raise FileNotFoundError.

    Like Go, and unlike Windows, this does not look in the current directory.
    """
    suffixes = ("",) if name.lower().endswith(_EXTENSIONS) else _EXTENSIONS
    search = [entry.strip('"') for entry in os.get_exec_path() if entry]
    for directory in [""] if os.path.dirname(name) else search:
        for suffix in suffixes:
            if os.path.isfile(path := os.path.join(directory, name + suffix)):
                return os.path.abspath(path)
    text = f"No such program with one of the extensions {' '.join(_EXTENSIONS)}"
    raise FileNotFoundError(errno.ENOENT, text, name)


def command_line(argv: Sequence[str]) -> str:
    """Return the command line for ``argv``; raise FileNotFoundError or ValueError."""
    if len(argv) == 3 and argv[0].lower() in _CMD and argv[1].lower() == "/c":
        argv = shell.system_argv(argv[2])  # cmd does not understand escaped quotes.
    command = shell.command_of(argv)
    if command is None:
        words = [find_program(argv[0]), *argv[1:]]
        if not words[0].lower().endswith(_BATCH):
            return list2cmdline(words)
        command = " ".join(map(_batch_argument, words))
    else:
        command = " ".join((command, *argv[len(shell.PREFIX) + 1 :])).strip()
    if "\n" in command:
        raise ValueError(
            "cmd would run only the first line; join the lines with &&, or put them "
            "into a batch file"
        )
    return f'{list2cmdline(shell.PREFIX)} "{command}"'


def _batch_argument(word: str) -> str:
    """Quote a word for cmd, which runs every batch file and has no safe escapes."""
    if not set(word).isdisjoint('"%\r\n'):
        raise ValueError(
            "a batch file cannot safely get an argument with a quote, a percent sign "
            "or a newline; use a program or a PowerShell script"
        )
    return word if word and set(word).isdisjoint(" \t&|<>()^,;=") else f'"{word}"'


def environment(given: Mapping[str, str] | Mapping[bytes, bytes]) -> dict[str, str]:
    """Return the variables as text. Of names that differ in case, the last one wins."""
    # Without this variable, a program cannot use the network.
    variables = {"SYSTEMROOT": ("SYSTEMROOT", os.environ.get("SYSTEMROOT", ""))}
    for name, value in given.items():
        variables[_text(name).upper()] = _text(name), _text(value)
    return dict(variables.values())


def _text(word: str | bytes) -> str:
    return word if isinstance(word, str) else word.decode("utf-8", "surrogateescape")
