"""Syntax errors of Go templates."""

from __future__ import annotations


class GoSyntaxError(Exception):
    """A Go template has a syntax error. ``line`` is its line number, starting at 1."""

    def __init__(self, line: int, text: str) -> None:
        self.line = line
        self.text = text
        super().__init__(text)
