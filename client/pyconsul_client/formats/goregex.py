"""Go's regular expressions, run by RE2: time linear in the text.

Patterns come from clients and templates, so an engine that backtracks is out of
the question. google-re2 is loaded with the first pattern: where it is missing,
only what needs a pattern fails, with a ``RegexError`` that says so.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any

PATTERN_CHARS_MAX = 4096
"""Longer patterns are refused; nobody filters by a novel."""
_MEMORY_BYTES_MAX = 8 << 20
"""What a pattern may take, its automaton included; RE2's own default."""

_TEXTS_KEPT_MAX = 16_384
"""Texts whose answer a pattern remembers: the names of a large cluster."""
_KEPT_CHARS_MAX = 64

Spans = Sequence[tuple[int, int]]
"""Begin and end of a match and of each of its groups, ``(-1, -1)`` for one without."""
Replacement = Sequence[str | int]
"""Texts, and numbers of groups."""

_GO_WORDS = {
    "bad repetition operator": "invalid nested repetition operator",
    "invalid named capture group": "invalid named capture",
    "invalid perl operator": "invalid or unsupported Perl syntax",
    "invalid repetition size": "invalid repeat count",
    "missing )": "missing closing )",
    "missing ]": "missing closing ]",
    "no argument for repetition operator": "missing argument to repetition operator",
    "pattern too large - compile failed": "expression too large",
    "trailing \\": "trailing backslash at end of expression",
}
"""RE2's words for what is wrong, and Go's."""
_ONE_BYTE = re.compile(r"\\Q.*?(?:\\E|\Z)|\\(.)", re.DOTALL)
_GROUP = re.compile(r"\$(?:(\$)|(\w+)|\{(\w+)\})", re.ASCII)
_NO_TEXT = re.compile("[\ud800-\udfff]")


class RegexError(ValueError):
    """The pattern cannot be used; the text is Go's."""


class NoEngineError(RegexError):
    """google-re2 is not installed."""

    def __init__(self, why: object) -> None:
        super().__init__(f"regular expressions need the package google-re2 ({why})")


def _error(what: str, where: str) -> RegexError:
    return RegexError(f"error parsing regexp: {what}: `{where}`")


def _engine() -> Any:
    """Return the binding to RE2.

    The package's own functions look like those of ``re``, and take four times as
    long: most of the texts here are names.
    """
    try:
        import re2  # pyright: ignore[reportMissingImports, reportMissingTypeStubs]  # may be missing
    except ImportError as error:
        raise NoEngineError(error) from None
    return re2._re2  # type: ignore[attr-defined]


class Regex:
    """A compiled pattern."""

    def __init__(self, pattern: str) -> None:
        if len(pattern) > PATTERN_CHARS_MAX:
            raise _error("expression too large", pattern[:40] + "...")
        engine = _engine()
        options = engine.RE2.Options()
        options.log_errors = False
        options.max_mem = _MEMORY_BYTES_MAX
        try:
            compiled = engine.RE2(pattern.encode(), options)
        except UnicodeEncodeError:
            raise _error("invalid UTF-8", ascii(pattern)[1:-1]) from None
        if not compiled.ok():
            text: str = compiled.error().decode("utf-8", "replace")
            what, _, where = text.partition(": ")
            raise _error(_GO_WORDS.get(what, what), where)
        if any(found[1] == "C" for found in _ONE_BYTE.finditer(pattern)):
            raise _error("invalid escape sequence", r"\C")
        self.names: dict[str, int] = {}
        """The numbers of the groups that have a name."""
        for name, number in compiled.NamedCapturingGroups():
            if not name.isascii():
                raise _error("invalid named capture", f"(?P<{name.decode()}>")
            self.names[name.decode()] = number
        self.group_count: int = compiled.NumberOfCapturingGroups()
        self._match = compiled.Match
        # RE2 finds \B within a character, too, which is none for Go.
        self._has_inside = r"\B" in pattern
        self._found: dict[str, bool] = {}
        self._anywhere = engine.RE2.Anchor.UNANCHORED

    def search(self, text: str) -> bool:
        """Tell whether the pattern occurs.

        The same names are asked for at each evaluation of a filter or template.
        """
        found = self._found.get(text)
        if found is None:
            data = _encoded(text)
            if self._has_inside and len(data) > len(text):
                found = any(self.matches(text))
            else:
                found = self._match(self._anywhere, data, 0, len(data))[0][0] >= 0
            if len(text) <= _KEPT_CHARS_MAX:
                if len(self._found) >= _TEXTS_KEPT_MAX:
                    self._found.clear()
                self._found[text] = found
        return found

    def groups(self, text: str) -> list[str] | None:
        """Return the first match and its groups, ``""`` for those without one."""
        for spans in self.matches(text):
            return [text[begin:end] for begin, end in spans]
        return None

    def matches(self, text: str, *, beside: bool = False) -> Iterator[Spans]:
        """Yield the matches; an empty one ``beside`` the one before is none for Go."""
        data = _encoded(text)
        size, at, last = len(data), 0, -1
        is_ascii = size == len(text)
        chars = 0
        while at <= size:
            spans = self._match(self._anywhere, data, at, size)
            begin, end = spans[0]
            if begin < 0:
                return
            if begin < end:
                at = end
            else:
                at = end + 1
                while _is_inside(data, at):
                    at += 1
                if _is_inside(data, begin) or (end == last and not beside):
                    continue
            if is_ascii:
                yield spans
            else:
                before = max(last, 0)
                chars += len(data[before:begin].decode())
                yield [_in_chars(data, begin, chars, span) for span in spans]
                chars += len(data[begin:end].decode())
            last = end
            if end == size and not beside:
                return

    def replace_all(self, text: str, replacement: str) -> str:
        """Replace each match in a text; ``$1`` and ``${name}`` are groups."""
        return replaced(text, self.matches(text), _replacement(self, replacement))


def replaced(
    text: str, matches: Iterator[Spans], replacement: Replacement, count: int = 0
) -> str:
    """Return the text with its matches, or the first ``count``, replaced."""
    found: list[str] = []
    at = 0
    for spans in islice(matches, count or None):
        begin, end = spans[0]
        found.append(text[at:begin])
        for part in replacement:
            if isinstance(part, str):
                found.append(part)
            else:
                begin, stop = spans[part]
                found.append(text[begin:stop])
        at = end
    found.append(text[at:])
    return "".join(found)


@lru_cache(64)
def compile_regex(pattern: str) -> Regex:
    """Compile Go's syntax, or return what was compiled before; raises RegexError."""
    return Regex(pattern)


@lru_cache(256)
def _replacement(regex: Regex, text: str) -> Replacement:
    """Return the parts of a replacement; a group that is not there is empty."""
    found: list[str | int] = []
    at = 0
    for match in _GROUP.finditer(text):
        found.append(text[at : match.start()] + (match[1] or ""))
        name = match[2] or match[3] or ""
        number = int(name) if name.isdigit() else regex.names.get(name, -1)
        if 0 <= number <= regex.group_count:
            found.append(number)
        at = match.end()
    return [part for part in (*found, text[at:]) if part != ""]


def _encoded(text: str) -> bytes:
    """Return UTF-8. As in Go, a byte that is none counts as one character."""
    try:
        return text.encode()
    except UnicodeEncodeError:
        return _NO_TEXT.sub("\ufffd", text).encode()


def _is_inside(data: bytes, at: int) -> bool:
    """Tell whether a place is within a character: RE2 finds ``\\B`` there, too."""
    return at < len(data) and data[at] & 0xC0 == 0x80


def _in_chars(
    data: bytes, begin: int, chars: int, span: tuple[int, int]
) -> tuple[int, int]:
    """Turn a span of bytes into one of characters, ``chars`` of them to ``begin``."""
    if span[0] < 0:
        return span
    start = chars + len(data[begin : span[0]].decode())
    return start, start + len(data[span[0] : span[1]].decode())
