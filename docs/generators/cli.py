"""The command-line reference, generated from the help texts of all programs."""

from __future__ import annotations

import importlib
import re
import textwrap
import tomllib
from collections.abc import Iterator
from itertools import groupby

from generators.text import ROOT, DescriptionError, anchor, code_list, page, table
from pyconsul.cli.base import FORMAT_FLAG, NAMESPACE_FLAG
from pyconsul.cli.main import COMMANDS, load_command, synopsis
from pyconsul_client.commandline import (
    CLIENT_FLAGS,
    COMMAND_GROUP,
    SERVER_FLAGS,
    Command,
    Flag,
)

OVERVIEW = """
These pages have the same content as each program's `-h` output.
[Using the CLI](../commands.md) explains flag syntax, output formats, exit statuses and
shell completion.

## Programs and commands

{commands}

## Connection flags

Most `pyconsul` commands accept these flags.

{client}

## Datacenter flags

Commands whose requests go to the servers also accept these flags.

{server}

## Other shared flags

A command's section says whether it accepts these flags.

{other}
"""
_SHARED = {"connection flags": CLIENT_FLAGS, "datacenter flags": SERVER_FLAGS}
_OTHER = [FORMAT_FLAG, NAMESPACE_FLAG]


def pages() -> dict[str, str]:
    """Return the pages by their path in ``docs/``."""
    found: dict[str, str] = {}
    rows: list[tuple[str, str]] = []
    for word, names in groupby(sorted(COMMANDS), lambda name: name.split()[0]):
        found[word] = _command_page(word, list(names))
        rows.append((f"[`pyconsul {word}`]({word}.md)", f"{synopsis(word)}."))
    for name, tool in tools().items():
        found[name] = page(name, *_section(name, tool, "##"))
        summary = " ".join(tool.usage.split("\n\n")[1].split()).split(". ")[0]
        rows.append((f"[`{name}`]({name}.md)", _escape(summary.rstrip(".") + ".")))
    overview = OVERVIEW.format(
        commands=table(("Command", "Description"), rows),
        client=_flag_table("pyconsul", [*CLIENT_FLAGS]),
        server=_flag_table("pyconsul", [*SERVER_FLAGS]),
        other=_flag_table("pyconsul", _OTHER),
    )
    found["README"] = page("Commands and flags", overview)
    return {f"reference/cli/{name}.md": text for name, text in found.items()}


def tools() -> dict[str, Command]:
    """Return the command of each installed program other than ``pyconsul``."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    found: dict[str, Command] = {}
    for name, target in project["scripts"].items():
        if name != "pyconsul":
            members = vars(importlib.import_module(target.partition(":")[0])).values()
            (found[name],) = (one for one in members if isinstance(one, Command))
    return found


def _command_page(word: str, names: list[str]) -> str:
    parts: list[str] = []
    if names != [word]:
        rows = [
            (f"[`{name}`](#{anchor(f'pyconsul {name}')})", f"{synopsis(name)}.")
            for name in names
        ]
        parts += [f"{synopsis(word)}.", table(("Command", "Description"), rows)]
    for name in names:
        command = load_command(name)
        if name != word:
            parts.append(f"## pyconsul {name}")
        parts += _section(name, command, "##" if name == word else "###")
    return page(f"pyconsul {word}", *parts)


def _section(name: str, command: Command, level: str) -> Iterator[str]:
    for paragraph in command.usage.strip().split("\n\n"):
        is_prose = all(
            re.fullmatch(r"  \S+( \S+)*", one) for one in paragraph.split("\n")
        )
        if is_prose and not paragraph.startswith(("  $", "  - ")):
            yield _escape(" ".join(paragraph.split()))
        else:
            yield f"```\n{textwrap.dedent(paragraph)}\n```"
    flags, links = command.flags(), list[str]()
    for title, shared in _SHARED.items():
        if all(flag in flags for flag in shared):
            flags = [flag for flag in flags if flag not in shared]
            links.append(f"the [{title}](README.md#{anchor(title)})")
    for flag in _OTHER:
        if flag in flags:
            flags = [other for other in flags if other != flag]
            links.append(f"[`-{flag.label}`](README.md#other-shared-flags)")
    groups = sorted(
        {flag.group for flag in flags}, key=lambda g: (g != COMMAND_GROUP, g)
    )
    if len(groups) > 2:
        for group in groups:
            yield f"{level} {group.replace('Options', 'options')}"
            yield _flag_table(name, [flag for flag in flags if flag.group == group])
    else:
        yield _flag_table(name, flags)
    if links:
        listed = filter(None, (", ".join(links[:-1]), links[-1]))
        yield f"The command accepts {' and '.join(listed)}."


def _flag_table(command: str, flags: list[Flag]) -> str:
    if undocumented := [f"-{flag.label}" for flag in flags if not flag.help]:
        raise DescriptionError(
            f"{command}: add a help text to {code_list(undocumented)}"
        )
    rows = [
        (
            f"`-{flag.label}=<{flag.placeholder}>`"
            if flag.takes_value
            else f"`-{flag.label}`",
            _escape(flag.about()),
        )
        for flag in flags
    ]
    return table(("Flag", "Description"), rows)


def _escape(text: str) -> str:
    """Convert plain text to Markdown that displays the same characters."""
    return re.sub(r"[\\`*\[\]]|(?<!\w)_", r"\\\g<0>", text).replace("<", "&lt;")
