"""Encode rendered output and decide whether it can replace the previous file.

If its data is suddenly lost, a template renders an empty or very short file. The
``on_empty`` and ``min_ratio`` settings keep the previous file in that case.
"""

from __future__ import annotations

from msgspec import Struct

from pyconsul_template.errors import OutputError

UTF_8 = "utf-8"


class OutputRules(Struct, frozen=True):
    """A template's output encoding and its rules against suspiciously short output."""

    encoding: str = UTF_8
    crlf: bool = False
    on_empty: str = "render"
    """The action for whitespace-only output: ``render``, ``keep`` the old file, or
    ``fail``.
    """
    min_ratio: float = 0.0
    """The minimum ratio of the new file's line count to the old file's."""

    def encoded(self, content: bytes) -> bytes:
        """Apply the configured newlines and encoding to UTF-8; raises OutputError."""
        if self.crlf:
            content = content.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        if self.encoding == UTF_8:
            return content
        try:
            return content.decode().encode(self.encoding)
        except UnicodeError as error:
            # The error's own message quotes a character, which can be from a secret.
            at = getattr(error, "start", "?")
            text = f"the text cannot be written as {self.encoding} (at offset {at})"
            raise OutputError(text) from error

    def is_rejection_fatal(self, *, is_blank: bool, once: bool) -> bool:
        """Return whether rejected output stops the tool.

        ``on_empty`` decides for blank output, and ``-once`` for any other.
        """
        return self.on_empty == "fail" if is_blank else once

    def rejection_reason(self, old: bytes | None, new: bytes) -> str:
        """Return why the rendered output ``new`` must not replace the file content
        ``old``.

        The ``on_empty`` setting can reject blank output, and ``min_ratio`` rejects
        output that has lost too many lines. Returns ``""`` if the output is acceptable.
        """
        if self.on_empty != "render" and not new.strip():
            return "the new text is empty"
        if old is None or not self.min_ratio:
            return ""
        before, after = len(old.splitlines()), len(new.splitlines())
        if after < before * self.min_ratio:
            return f"{after} lines instead of {before} are less than min_ratio"
        return ""


def check_encoding(name: str) -> bool:
    """Return whether ``name`` is a known text encoding."""
    try:
        "".encode(name)
    except LookupError, ValueError:
        return False
    return True
