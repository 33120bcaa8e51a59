"""``completion``: what makes a shell complete the words of all programs here.

The scripts are click's. They ask the program itself, so that they are never older.
"""

from __future__ import annotations

import os
from pathlib import Path

import click
from click.shell_completion import get_completion_class

from pyconsul.cli.base import Command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul_client.commandline import one_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul_client.commandline import Flags

PROGRAMS = ("pyconsul", "pyconsul-template", "pyconsul-replicate", "envconsul")
SHELLS = ("bash", "zsh", "fish")
_HEADS = {
    "zsh": "(( $+functions[compdef] )) || { autoload -Uz compinit && compinit; }\n"
}


def _script(shell: str) -> str:
    """Return what a shell reads at its start."""
    made = get_completion_class(shell)
    assert made is not None
    parts = [_HEADS.get(shell, "")]
    for program in PROGRAMS:
        variable = f"_{program.replace('-', '_').upper()}_COMPLETE"
        shown = made(click.Command(program), {}, program, variable)
        parts.append(shown.source_template % shown.source_vars())
    return "".join(parts)


def _shell(flags: Flags) -> str:
    """Return the shell that is named, else the user's."""
    given = flags.operands or [Path(os.environ.get("SHELL", "")).name]
    if len(given) > 1 or given[0] not in SHELLS:
        raise CommandError(
            f"Name one of the shells {', '.join(SHELLS)}, not {' '.join(given)!r}"
        )
    return given[0]


def _folder(variable: str, default: str) -> Path:
    return Path(os.environ.get(variable) or Path.home() / default)


def _install(flags: Flags) -> int:
    shell = _shell(flags)
    if shell == "fish":
        path = _folder("XDG_CONFIG_HOME", ".config") / "fish/conf.d/pyconsul.fish"
    else:
        path = _folder("XDG_DATA_HOME", ".local/share") / f"pyconsul/completion.{shell}"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(_script(shell), encoding="utf-8")
    line(f"Wrote {path}")
    if shell != "fish":
        start = _folder("ZDOTDIR" if shell == "zsh" else "HOME", "") / f".{shell}rc"
        _add(start, f'[ -r "{path}" ] && . "{path}"\n')
    line(f"Every {shell} that starts from now on completes {', '.join(PROGRAMS)}.")
    return 0


def _add(start: Path, words: str) -> None:
    """Add a line to the file that a shell reads at its start, unless it is there."""
    with start.open("a+", encoding="utf-8", errors="surrogateescape") as file:
        file.seek(0)
        text = file.read()
        if words in text:
            return
        file.write(words if text.endswith("\n") or not text else f"\n{words}")
    line(f"Added a line to {start}")


def _show(flags: Flags) -> int:
    print(_script(_shell(flags)), end="")
    return 0


_SHELL = one_of(*SHELLS)
INSTALL = Command(
    "Usage: pyconsul completion install [bash|zsh|fish]\n\n"
    "  Makes a shell, by default yours, complete the commands, flags and values of\n"
    f"  {', '.join(PROGRAMS)}:\n"
    "  by a file of its own, which your .bashrc or .zshrc then reads.",
    _install,
    operand=_SHELL,
    client=False,
)
SHOW = Command(
    "Usage: pyconsul completion show [bash|zsh|fish]\n\n"
    "  Prints what 'completion install' writes, for packages and images.",
    _show,
    operand=_SHELL,
    client=False,
)
