"""Text of others on a terminal: shown, not obeyed, and no row of its own.

Names, tags and values come from whoever may write them. Into files and pipes
everything goes as it is.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing import TextIO


def printable(text: str, keep: str = "") -> str:
    """Return text that can neither steer a terminal nor begin a line of its own.

    What is not printable is written as an escape, but for the characters in ``keep``.
    """
    if text.isprintable():
        return text
    return "".join(
        char
        if char.isprintable() or char in keep
        else char.encode("unicode_escape").decode()
        for char in text
    )


class _Terminal:
    """A stream of texts of several lines, in which nothing else steers."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        return self._stream.write(printable(text, "\n\t"))

    def __getattr__(self, name: str) -> object:
        return getattr(self._stream, name)


def guard() -> None:
    """Let nothing that is printed steer a terminal; ``buffer`` still takes all."""
    for name in ("stdout", "stderr"):
        stream: TextIO | None = getattr(sys, name)
        if stream is not None and stream.isatty():
            setattr(sys, name, _Terminal(stream))


def hint(text: str) -> None:
    """Tell people at a terminal more than Consul does; scripts get Consul's texts."""
    if sys.stderr.isatty():
        sys.stdout.flush()
        print(text, file=sys.stderr)


def write(data: bytes) -> None:
    """Write bytes to stdout: as they are, or to a terminal as text."""
    if sys.stdout.isatty():
        text = data.decode("utf-8", "backslashreplace")
        data = printable(text, "\n\t").encode()
    sys.stdout.buffer.write(data)
