"""Format dry-run output: a diff on a terminal, and otherwise each file's full text."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from pyconsul_support.system.terminal import printable
from pyconsul_template.errors import RunError

_RED, _GREEN, _CYAN, _BOLD, _END = (f"\x1b[{code}m" for code in (31, 32, 36, 1, 0))
NOT_A_FILE = "(no destination)"


def full_text(path: Path | None, content: bytes) -> str:
    """Format a file as consul-template's dry run does: ``> PATH``, then the text."""
    text = content.decode("utf-8", "surrogateescape").removesuffix("\n")
    return f"> {path or NOT_A_FILE}\n{text}"


def diff(path: Path | None, old: bytes | None, new: bytes) -> str:
    """Return a unified diff of the file, with terminal control characters escaped."""
    import difflib

    name = str(path or NOT_A_FILE)
    before, after = ((b or b"").decode("utf-8", "replace") for b in (old, new))
    lines = difflib.unified_diff(
        before.splitlines(),
        after.splitlines(),
        "/dev/null" if old is None else name,
        name,
        lineterm="",
    )
    return "\n".join(_colored(printable(line, keep="\t")) for line in lines)


def _colored(line: str) -> str:
    if line.startswith(("---", "+++")):
        return f"{_BOLD}{line}{_END}"
    for sign, paint in (("-", _RED), ("+", _GREEN), ("@@", _CYAN)):
        if line.startswith(sign):
            return f"{paint}{line}{_END}"
    return line


def print_to_stdout(text: str) -> None:
    """Print dry-run output to stdout, preserving any bytes that are not valid UTF-8."""
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(text.encode("utf-8", "surrogateescape") + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise  # The tool ends silently, as with SIGPIPE.
    except OSError as error:
        # Otherwise, Python would flush the buffer again when it exits.
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())
        raise RunError(f"standard output: {error.strerror}") from error
