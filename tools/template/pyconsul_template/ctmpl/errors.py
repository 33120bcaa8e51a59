"""Syntax errors of Go templates."""

from __future__ import annotations


class GoSyntaxError(Exception):
    """The text is not a valid template; ``line`` counts from 1."""

    def __init__(self, line: int, text: str) -> None:
        self.line = line
        self.text = text
        super().__init__(text)
