"""Write lines, JSON and tables to stdout in the formats of Consul's CLI."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping, Sequence

from pyconsul_support.system.terminal import printable


def line(text: str | bytes) -> None:
    """Write a line to stdout, preserving bytes that are not valid UTF-8.

    On a terminal, newlines and other control characters except tabs are escaped.
    """
    if isinstance(text, str):
        text = text.encode("utf-8", "surrogateescape")
    if sys.stdout.isatty():
        shown = text.decode("utf-8", "backslashreplace")
        text = printable(shown, "\t").encode()
    sys.stdout.buffer.write(text + b"\n")


def warn(text: str) -> None:
    """Write a warning to stderr."""
    print(f"Warning: {printable(text)}", file=sys.stderr)


def without_secret(message: str, given: str) -> str:
    """Hide the ID ``given`` in an error message if it might be a token's secret."""
    from pyconsul_support.redaction import HIDDEN

    is_uuid = [len(part) for part in given.split("-")] == [8, 4, 4, 4, 12]
    return message.replace(given, HIDDEN) if is_uuid else message


def print_json(value: object, indent: int | str = 4) -> int:
    """Print a value as indented JSON and return exit status 0."""
    for text_line in go_json(value, indent).split("\n"):
        line(text_line)
    return 0


_ESCAPES = {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"}


def go_json(value: object, indent: int | str) -> str:
    """Encode a value as indented JSON, with Go's escaping of HTML characters."""
    import json

    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return text.translate(_ESCAPES)


def align_columns(text: str) -> str:
    """Align tab-separated cells in columns six spaces apart, like Go's ``tabwriter``.

    A column's width is computed separately for each run of consecutive lines that have
    that column. The last cell of a line does not affect any width.
    """
    import re

    pages = [
        [re.split("[\t\v]", row) for row in page.split("\n")]
        for page in text.split("\f")
    ]
    last = pages[-1][-1]
    if len(last) > 1 and not last[-1]:
        last.pop()
    for rows in pages:
        for column in range(max(map(len, rows)) - 1):
            start = 0
            for at in range(len(rows) + 1):
                if at < len(rows) and column < len(rows[at]) - 1:
                    continue
                width = max((len(row[column]) for row in rows[start:at]), default=0)
                for row in rows[start:at]:
                    row[column] = row[column].ljust(width + 6)
                start = at + 1
    return "\n".join("".join(row) for rows in pages for row in rows)


GREEN, YELLOW, RED, _BOLD = "32", "33", "31", "1"
STATES = {
    "alive": GREEN,
    "leader": GREEN,
    "leaving": YELLOW,
    "left": YELLOW,
    "failed": RED,
    "up to date": GREEN,
    "behind": RED,
}
"""Colours for the states of members, Raft peers and replication."""


def use_colour() -> bool:
    """Return whether stdout is a colour terminal and ``NO_COLOR`` is unset."""
    return (
        sys.stdout.isatty()
        and not os.environ.get("NO_COLOR")
        and os.environ.get("TERM") != "dumb"
    )


def colourize(text: str, code: str) -> str:
    """Wrap text in the ANSI escape sequences for the colour ``code``."""
    return f"\x1b[{code}m{text}\x1b[0m" if code and text else text


def table(
    rows: Iterable[Sequence[str]],
    coloured: Mapping[int, Mapping[str, str]] | None = None,
) -> None:
    """Print a table with two spaces between columns and no trailing spaces.

    The first row is the heading. ``coloured`` maps a column number to the colours of
    its cell values. Colours are used only on terminals.
    """
    cells = [list(row) for row in rows]
    if sys.stdout.isatty():
        cells = [[printable(cell) for cell in row] for row in cells]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = [
        "  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in cells
    ]
    if use_colour():
        lines[0] = colourize(lines[0], _BOLD)
        for at, row in enumerate(cells[1:], 1):
            shown: list[str] = []
            for column, (cell, width) in enumerate(zip(row, widths, strict=True)):
                code = (coloured or {}).get(column, {}).get(cell, "")
                shown.append(colourize(cell, code) + " " * (width - len(cell)))
            lines[at] = "  ".join(shown).rstrip()
    for entry in lines:
        sys.stdout.buffer.write(entry.encode("utf-8", "surrogateescape") + b"\n")


def pairs(items: dict[str, str] | None, between: str) -> str:
    """Format a mapping as sorted ``key=value`` pairs, joined by ``between``."""
    return between.join(
        f"{key}={value}" for key, value in sorted((items or {}).items())
    )
