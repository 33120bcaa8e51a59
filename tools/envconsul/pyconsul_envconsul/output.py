"""Format variables for ``-format`` and ``-diff``, and write them to private files.

``dotenv`` uses single quotes, or double quotes with backslash escapes if a value
contains a single quote or two backslashes, or ends with a backslash. Compose keeps the
backslash before a backtick, so escaping one causes a warning.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping

from pyconsul_support.runtime.exits import FAILED, ToolError
from pyconsul_support.system.atomic_files import replace_file

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_PLAIN = re.compile(r"(?!=)(?!.*:=)[A-Za-z0-9_./:@%+,=?-]*")
"""Matches the values that need no quotes in any output format.

A leading ``=`` is excluded, because zsh expands it to a program path.
"""
_NOT_FOR_SYSTEMD = re.compile(
    "[\ufdd0-\ufdef"
    + "".join(chr(p << 16 | 0xFFFE) + chr(p << 16 | 0xFFFF) for p in range(17))
    + "]"
)
"""Matches the Unicode noncharacters, which systemd.exec(5) forbids in values."""
_ESCAPED = str.maketrans({letter: f"\\{letter}" for letter in '\\"$`'})
"""Escapes the characters that shells and systemd interpret inside double quotes."""
_DOCKER_LINE_BYTES = 64 * 1024
"""The maximum bytes in a line of a Docker env file; Docker rejects longer lines."""


def render(
    variables: Mapping[bytes, bytes], form: str, warn: Callable[[str], None]
) -> bytes:
    """Return the variables as a file in the output format ``form``, such as dotenv.

    Raises ToolError if the format cannot represent a variable. In every format except
    JSON, an invalid name could inject a command.
    """
    pairs = sorted(
        (os.fsdecode(name), os.fsdecode(value)) for name, value in variables.items()
    )
    if form == "json":
        return (json.dumps(dict(pairs), indent=2) + "\n").encode()
    lines: list[str] = []
    for name, value in pairs:
        if name.endswith("/") and not value:
            continue  # Consul's UI stores such a key for each directory.
        if reason := _unsupported_reason(name, value, form):
            raise ToolError(
                FAILED,
                f"-format {form} cannot represent the variable {name!r}: {reason}, or "
                "add it to -exec-env-denylist",
            )
        line = _LINES[form](name, value)
        lines.append(line)
        if form == "dotenv" and "`" in value and line.endswith('"\n'):
            warn(f"{name}: Docker Compose reads a \\ before each ` of its value")
    return os.fsencode("".join(lines))


def _unsupported_reason(name: str, value: str, form: str) -> str:
    """Return why a variable cannot be written in the format ``form``, and a remedy.

    For example, the ``docker`` format does not support multi-line values. Returns
    ``""`` if the variable can be written.
    """
    if not _NAME.fullmatch(name):
        if name[:1].isdigit():
            return "its name begins with a digit; rename the key"
        return "its name is invalid; use -sanitize"
    if "\0" in value:
        return "its value has a NUL byte; use -format json"
    if form == "export":
        return ""
    if not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            return "its value is not UTF-8; use another format"
    if form == "docker":
        if "\n" in value or value.endswith("\r"):
            return "its value has several lines; use another format"
        if len(os.fsencode(f"{name}={value}")) >= _DOCKER_LINE_BYTES:
            return "its line is over 64 KiB; use another format"
    elif _NOT_FOR_SYSTEMD.search(value):
        return "its value has characters that systemd rejects; use another format"
    return ""


def _export(name: str, value: str) -> str:
    quoted = value.replace("'", "'\\''")
    return f"export {name}='{quoted}'\n"


def _systemd(name: str, value: str) -> str:
    return f'{name}="{value.translate(_ESCAPED)}"\n'


def _dotenv(name: str, value: str) -> str:
    """Format a variable as a line that shells, systemd and Docker Compose can read.

    A value with special characters is normally put in single quotes. Double quotes with
    escapes are used instead if the value contains a single quote, or backslashes that
    some of these programs would interpret inside single quotes.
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
    """Return one line per added (``+``), changed (``~``) or removed (``-``) variable.

    Values are never shown. Names with unprintable characters are escaped.
    """
    lines: list[str] = []
    for name in sorted({*before, *after}):
        if before.get(name) != after.get(name):
            mark = "-" if name not in after else "~" if name in before else "+"
            text = os.fsdecode(name)
            lines.append(f"{mark} {text if text.isprintable() else ascii(text)}\n")
    return "".join(lines)


_STREAMS = ("/dev/stdout", "/dev/stderr")
"""Output paths that are written directly instead of being replaced.

They are symbolic links that must stay, even if they point to regular files.
"""


def write_private(path: str, data: bytes) -> None:
    """Replace a file atomically with mode 0600, or write directly to a pipe or device.

    Raises OSError.
    """
    if path in _STREAMS or (os.path.exists(path) and not os.path.isfile(path)):
        # A rename would replace a device such as /dev/null for the whole system.
        with open(path, "ab") as file:
            file.write(data)
        return
    replace_file(path, data)
