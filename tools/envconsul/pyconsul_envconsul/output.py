"""Variables as text, and in files only we may read."""

from __future__ import annotations

import json
import os
import re

from pyconsul_client.system.atomic_files import replace_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PLAIN = re.compile(r"(?!=)(?!.*:=)[A-Za-z0-9_./:@%+,=?-]*")
"""Values that every reader takes without quotes as they are; zsh looks for the
program after a ``=`` at the beginning."""
_NOT_FOR_SYSTEMD = re.compile(
    "[\ufdd0-\ufdef"
    + "".join(chr(p << 16 | 0xFFFE) + chr(p << 16 | 0xFFFF) for p in range(17))
    + "]"
)
"""Noncharacters of Unicode: systemd.exec(5) forbids them."""
_ESCAPED = str.maketrans({letter: f"\\{letter}" for letter in '\\"$`'})
"""What means something between double quotes, to shells and to systemd."""
_DOCKER_LINE_BYTES = 64 * 1024
"""Docker refuses a file with a longer line."""


def render(
    variables: Mapping[bytes, bytes], form: str, warn: Callable[[str], None]
) -> bytes:
    """Return the variables in one of the formats of ``-format``.

    All but JSON are read by line: a name that is none there could be a command
    to whoever reads it. It is left out, and ``warn`` hears of it. So is a value
    for which the reader would refuse the whole file.
    """
    pairs = sorted(
        (os.fsdecode(name), os.fsdecode(value)) for name, value in variables.items()
    )
    if form == "json":
        return (json.dumps(dict(pairs), indent=2) + "\n").encode()
    lines: list[str] = []
    for name, value in pairs:
        if not _NAME.fullmatch(name):
            warn(f"{name!r} is no name in a {form} file; -sanitize makes one")
        elif reason := _unfit(name, value, form):
            warn(f"{name} is left out: {reason}")
        else:
            line = _LINES[form](name, value)
            lines.append(line)
            if form == "dotenv" and "`" in value and line.endswith('"\n'):
                warn(f"{name}: Docker Compose reads a \\ before each ` of its value")
    return os.fsencode("".join(lines))


def _unfit(name: str, value: str, form: str) -> str:
    """Return why a file with this value would be refused, or read wrongly."""
    if form == "export":
        return ""
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            return f"its value is not UTF-8, as a {form} file has to be"
    if form == "docker":
        if "\n" in value or value.endswith("\r"):
            return "docker reads no values of several lines"
        if len(os.fsencode(f"{name}={value}")) >= _DOCKER_LINE_BYTES:
            return "docker reads no lines over 64 KiB"
    elif _NOT_FOR_SYSTEMD.search(value):
        return "its value has characters that systemd refuses"
    return ""


def _export(name: str, value: str) -> str:
    quoted = value.replace("'", "'\\''")
    return f"export {name}='{quoted}'\n"


def _systemd(name: str, value: str) -> str:
    return f'{name}="{value.translate(_ESCAPED)}"\n'


def _dotenv(name: str, value: str) -> str:
    """Write a line for shells, systemd and Docker Compose, which differ.

    ``'`` is literal to all of them, but some take a backslash inside for an escape.
    Such values go in ``"``, where nothing is left that a shell would run.
    """
    if _PLAIN.fullmatch(value):
        return f"{name}={value}\n"
    if "'" not in value and "\\\\" not in value and not value.endswith("\\"):
        return f"{name}='{value}'\n"
    return _systemd(name, value)


_LINES = {
    "docker": "{}={}\n".format,
    "dotenv": _dotenv,
    "export": _export,
    "systemd": _systemd,
}


def difference(before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> str:
    """Return one line a name that is new (``+``), changed (``~``) or gone (``-``).

    No line shows a value. Names with a line break are shown escaped.
    """
    lines: list[str] = []
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            mark = "-" if name not in after else "~" if name in before else "+"
            text = os.fsdecode(name)
            lines.append(f"{mark} {text if text.isprintable() else ascii(text)}\n")
    return "".join(lines)


_STREAMS = ("/dev/stdout", "/dev/stderr")
"""Links, perhaps to files, that stay links."""


def write_private(path: str, data: bytes) -> None:
    """Replace a file at once, mode 0600; a pipe or device is written to.

    Raises OSError.
    """
    if path in _STREAMS or (os.path.exists(path) and not os.path.isfile(path)):
        # A rename would take /dev/null from everybody.
        with open(path, "ab") as file:
            file.write(data)
        return
    replace_file(path, data)
