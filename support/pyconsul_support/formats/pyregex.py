r"""Python-syntax regular expressions, translated to RE2 where possible.

Python's engine, which can take exponential time, is used only for features that RE2
lacks (lookaround, backreferences) and for ``\b`` in non-ASCII text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from ..bounded import BoundedDict
from ..limits import Limit
from .goregex import (
    NoEngineError,
    Regex,
    RegexError,
    Replacement,
    Spans,
    compile_regex,
    replaced,
    replacement_bytes,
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
"""RE2 equivalents of Python's character classes, which match all of Unicode."""
_INSIDE = {r"\d": r"\p{Nd}", r"\D": r"\P{Nd}", r"\w": r"\pL\pN_", r"\s": _SPACE}
_MARK = 0x10_0000
"""The placeholder code point for group 0, used while a replacement string is parsed.

Group N uses this code point plus N. These code points are private-use characters of
Unicode plane 16.
"""


class PythonRegex:
    """A compiled regular expression that matches as Python's ``re`` does.

    It uses RE2 where possible, but keeps Python's behaviour for character classes,
    ``$`` and empty matches.
    """

    def __init__(self, pattern: str, flags: re.RegexFlag) -> None:
        """Compile the pattern; raise ``re.error`` or ``RegexError`` if invalid."""
        self._source = pattern, flags
        self._fast: Regex | None = None
        try:
            self._fast = compile_regex(_translated(pattern, flags))
        except NoEngineError:
            raise
        except RegexError:
            # Python would misread a POSIX class such as [:alpha:].
            if _GO_CLASS.search(pattern):
                raise
            self._slow()
        self.size_bytes = self._fast.size_bytes if self._fast else 512 + len(pattern)
        """The most memory that this object keeps."""
        self._has_end = "$" in pattern and not flags & re.MULTILINE
        self._has_edge = not flags & re.ASCII and bool(re.search(r"\\[bB]", pattern))

    def _slow(self) -> re.Pattern[str]:
        try:
            return re.compile(*self._source)
        except OverflowError, RecursionError:
            raise re.error("the pattern is too large or nested too deeply") from None

    @property
    def group_count(self) -> int:
        """The number of capturing groups in the pattern."""
        return self._slow().groups if self._fast is None else self._fast.group_count

    @property
    def names(self) -> dict[str, int]:
        """The group number of each named group."""
        if self._fast is None:
            return dict(self._slow().groupindex)
        return self._fast.names

    def search(self, text: str) -> bool:
        """Return whether the pattern matches anywhere in the text."""
        if self._fast is None or self._has_edge or text.endswith("\n"):
            return any(self.matches(text))
        return self._fast.search(text)

    def matches(self, text: str) -> Iterator[Spans]:
        """Return an iterator over the matches in the text.

        Each item lists the ``(start, end)`` offsets of the whole match and of its
        groups.
        """
        fast = self._fast
        if fast is None or (self._has_edge and not text.isascii()):
            return (match.regs for match in self._slow().finditer(text))
        matches = fast.matches(text, beside=True)
        if self._has_end and text.endswith("\n"):
            # Python's $ also matches before a trailing newline.
            return _merged((*matches, *fast.matches(text[:-1], beside=True)))
        return matches

    def replaced(self, text: str, replacement: str, count: int = 0) -> str:
        r"""Return the text with every match replaced, or only the first ``count`` if it
        is not 0.

        ``\1`` and ``\g<name>`` in ``replacement`` insert groups. Raises ``re.error`` or
        ``IndexError`` for an invalid replacement.
        """
        key = *self._source, replacement
        parts = _replacements.get(key)
        if parts is None:
            parts = _parts(self, replacement)
            _replacements.put(key, parts, replacement_bytes(key[0], replacement))
        return replaced(text, self.matches(text), parts, count)


def _translated(pattern: str, flags: re.RegexFlag) -> str:
    """Translate a pattern from Python syntax to RE2 syntax."""
    is_ascii = bool(flags & re.ASCII)

    def token(match: re.Match[str]) -> str:
        text = match[0]
        if text == r"\Z":
            return r"\z"
        if text == "{,":
            return "{0,"
        if is_ascii:
            return text
        if text[0] != "[":
            return _OUTSIDE.get(text, text)
        if r"\W" in text:
            raise RegexError(
                "RE2 cannot express a Unicode \\W inside a character class"
            )
        return re.sub(r"\\.", lambda part: _INSIDE.get(part[0], part[0]), text)

    letters = "i" * bool(flags & re.IGNORECASE) + "m" * bool(flags & re.MULTILINE)
    return (f"(?{letters})" if letters else "") + _TOKEN.sub(token, pattern)


def _merged(matches: Iterable[Spans]) -> Iterator[Spans]:
    """Yield the regex matches from left to right, dropping those that overlap.

    Of two overlapping matches, the one that starts first is kept. If both start at the
    same offset, the longer one is kept.
    """
    last = -1, -1
    for spans in sorted(matches, key=lambda spans: (spans[0][0], -spans[0][1])):
        if spans[0][0] >= last[1] and spans[0] != last:
            last = spans[0]
            yield spans


CACHE_BYTES_MAX = Limit(256 << 20, "python_regex_cache_bytes")
"""Memory that the cached Python-syntax regular expressions of templates can grow to;
the cache is emptied and fills again.

A template can have hundreds of patterns, and each can grow to 1 MiB.
"""
_patterns = BoundedDict[tuple[str, re.RegexFlag], PythonRegex](CACHE_BYTES_MAX)
_replacements = BoundedDict[tuple[str, re.RegexFlag, str], Replacement]()


def compile_python(
    pattern: str, flags: re.RegexFlag = re.RegexFlag.NOFLAG
) -> PythonRegex:
    """Compile a Python-syntax pattern into a ``PythonRegex``, with caching."""
    regex = _patterns.get((pattern, flags))
    if regex is None:
        regex = PythonRegex(pattern, flags)
        _patterns.put((pattern, flags), regex, regex.size_bytes)
    return regex


def _parts(regex: PythonRegex, replacement: str) -> Replacement:
    """Parse a replacement string into literal strings and group numbers.

    To get exactly Python's syntax, this function lets ``re`` expand the string against
    a dummy match, in which each group is one placeholder character.
    """
    names = {number: name for name, number in regex.names.items()}
    marks = [chr(_MARK + number) for number in range(regex.group_count + 1)]
    groups = [
        f"(?P<{names[number]}>{mark})" if number in names else f"({mark})"
        for number, mark in enumerate(marks)
        if number
    ]
    match = re.fullmatch(marks[0] + "".join(groups), "".join(marks))
    assert match is not None
    text = match.expand(replacement).replace("".join(marks), marks[0])
    return [
        ord(part) - _MARK if part in marks else part
        for part in re.split(f"([{marks[0]}-{marks[-1]}])", text)
        if part
    ]
