r"""Patterns in Python's syntax, run by RE2 wherever it can say the same.

Only what RE2 has not (look-around, back-references), and ``\b`` in a text that is
not ASCII, run on Python's engine, whose time may explode with the text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache

from .goregex import (
    NoEngineError,
    Regex,
    RegexError,
    Replacement,
    Spans,
    compile_regex,
    replaced,
)

_TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\{,(?=\d*\})", re.DOTALL)
_GO_CLASS = re.compile(r"\[:\^?\w+:\]")
_SPACE = r"\s\v\x1c-\x1f\x{85}\pZ"
_OUTSIDE = {
    r"\d": r"\p{Nd}",
    r"\D": r"\P{Nd}",
    r"\w": r"[\pL\pN_]",
    r"\W": r"[^\pL\pN_]",
    r"\s": f"[{_SPACE}]",
    r"\S": f"[^{_SPACE}]",
}
"""Python's classes have all of Unicode, Go's ASCII."""
_INSIDE = {r"\d": r"\p{Nd}", r"\D": r"\P{Nd}", r"\w": r"\pL\pN_", r"\s": _SPACE}
_MARK = 0x10_0000
"""The first character of plane 16, for private use: it stands for a whole match."""


class PythonRegex:
    """A pattern whose classes, ``$`` and empty matches are Python's."""

    def __init__(self, pattern: str, flags: re.RegexFlag) -> None:
        """Raise ``re.error`` or ``RegexError`` when neither engine takes it."""
        self._source = pattern, flags
        self._fast: Regex | None = None
        try:
            self._fast = compile_regex(_translated(pattern, flags))
        except NoEngineError:
            raise
        except RegexError:
            # Python would take a class of Go's for something else.
            if _GO_CLASS.search(pattern):
                raise
            self._slow()
        self._has_end = "$" in pattern and not flags & re.MULTILINE
        self._has_edge = not flags & re.ASCII and bool(re.search(r"\\[bB]", pattern))

    def _slow(self) -> re.Pattern[str]:
        return re.compile(*self._source)

    @property
    def group_count(self) -> int:
        """How many groups there are."""
        return self._slow().groups if self._fast is None else self._fast.group_count

    @property
    def names(self) -> dict[str, int]:
        """The numbers of the groups that have a name."""
        if self._fast is None:
            return dict(self._slow().groupindex)
        return self._fast.names

    def search(self, text: str) -> bool:
        """Tell whether the pattern occurs."""
        if self._fast is None or self._has_edge or text.endswith("\n"):
            return any(self.matches(text))
        return self._fast.search(text)

    def matches(self, text: str) -> Iterator[Spans]:
        """Yield the matches."""
        fast = self._fast
        if fast is None or (self._has_edge and not text.isascii()):
            return (found.regs for found in self._slow().finditer(text))
        found = fast.matches(text, beside=True)
        if self._has_end and text.endswith("\n"):
            # Python's $ is also before a last line break.
            return _merged((*found, *fast.matches(text[:-1], beside=True)))
        return found

    def replaced(self, text: str, replacement: str, count: int = 0) -> str:
        r"""Return the text with its matches, or the first ``count``, replaced.

        ``\1`` and ``\g<name>`` are groups. Raises ``re.error`` or ``IndexError``
        for a replacement that is wrong.
        """
        return replaced(text, self.matches(text), _parts(self, replacement), count)


def _translated(pattern: str, flags: re.RegexFlag) -> str:
    """Return a pattern of Python's as Go would have it."""
    is_ascii = bool(flags & re.ASCII)

    def token(found: re.Match[str]) -> str:
        text = found[0]
        if text == r"\Z":
            return r"\z"
        if text == "{,":
            return "{0,"
        if is_ascii:
            return text
        if text[0] != "[":
            return _OUTSIDE.get(text, text)
        if r"\W" in text:
            raise RegexError("a class without letters has no name")
        return re.sub(r"\\.", lambda part: _INSIDE.get(part[0], part[0]), text)

    letters = "i" * bool(flags & re.IGNORECASE) + "m" * bool(flags & re.MULTILINE)
    return (f"(?{letters})" if letters else "") + _TOKEN.sub(token, pattern)


def _merged(matches: Iterable[Spans]) -> Iterator[Spans]:
    """Yield those that begin first, of two the longer, without what overlaps."""
    last = -1, -1
    for spans in sorted(matches, key=lambda spans: (spans[0][0], -spans[0][1])):
        if spans[0][0] >= last[1] and spans[0] != last:
            last = spans[0]
            yield spans


@lru_cache(256)
def compile_python(
    pattern: str, flags: re.RegexFlag = re.RegexFlag.NOFLAG
) -> PythonRegex:
    """Compile, or return what was compiled before; raises as ``PythonRegex``."""
    return PythonRegex(pattern, flags)


@lru_cache(256)
def _parts(regex: PythonRegex, replacement: str) -> Replacement:
    """Let Python read a replacement whose groups hold a mark each."""
    names = {number: name for name, number in regex.names.items()}
    marks = [chr(_MARK + number) for number in range(regex.group_count + 1)]
    groups = [
        f"(?P<{names[number]}>{mark})" if number in names else f"({mark})"
        for number, mark in enumerate(marks)
        if number
    ]
    found = re.fullmatch(marks[0] + "".join(groups), "".join(marks))
    assert found is not None
    text = found.expand(replacement).replace("".join(marks), marks[0])
    return [
        ord(part) - _MARK if part in marks else part
        for part in re.split(f"([{marks[0]}-{marks[-1]}])", text)
        if part
    ]
