"""The displayed diff of two KV values, which can be large, binary or hostile.

Its size depends only on the number of lines and their width. Call ``compare`` in the
UI's worker thread.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

from pyconsul.ui.kv.text_diff import Diff, Line, diff, hex_dump

_BYTES_MAX, _LINES_MAX = 1 << 20, 100_000
"""Larger values are not compared: one string operation would hold the GIL too long."""
_WORD_MAX = 20
_ROW_BYTES = 16


def compare(old: bytes, new: bytes, lines: int, width: int) -> Diff | None:
    """Return a diff of up to ``lines`` lines, or ``None`` if a value is too large.

    A line shows up to ``width`` characters of its changed part. Binary values are
    compared as hex dumps.
    """
    if max(len(old), len(new)) > _BYTES_MAX:
        return None
    before, after = _text(old), _text(new)
    if before is None or after is None:
        whole = _hex_diff(old, new, lines)
    elif max(len(before.splitlines()), len(after.splitlines())) > _LINES_MAX:
        return None
    else:
        whole = diff(before, after)
    shown = [_excerpt(line, other, width) for line, other in _pairs(whole.lines, lines)]
    omitted = _changed(whole.lines) - _changed(shown)
    return Diff(shown, whole.places, whole.more + omitted)


def _changed(lines: Sequence[Line]) -> int:
    return sum(line.kind in "+-" for line in lines)


def _text(value: bytes) -> str | None:
    try:
        return None if b"\0" in value else value.decode()
    except UnicodeDecodeError:
        return None


def _hex_diff(old: bytes, new: bytes, most: int) -> Diff:
    """Compare the rows that have the same offset."""
    lines: list[Line] = []
    more = places = 0
    last = -2 * _ROW_BYTES
    for at in range(0, max(len(old), len(new)), _ROW_BYTES):
        if old[at : at + _ROW_BYTES] == new[at : at + _ROW_BYTES]:
            continue
        places, last = places + (at > last + _ROW_BYTES), at
        for kind, value in (("-", old), ("+", new)):
            if at < len(value) and len(lines) < most:
                lines.append(Line(kind, 0, 0, next(hex_dump(value, at))))
            else:
                more += at < len(value)
    return Diff(lines, places, more)


def _pairs(lines: Sequence[Line], room: int) -> Iterator[tuple[Line, Line | None]]:
    """Yield up to ``room`` lines, each with the line that it replaces or becomes."""
    runs = [list(run) for _, run in groupby(lines, lambda line: line.kind)]
    for place, run in enumerate(runs):
        others: Sequence[Line] = ()
        count = room
        if run[0].kind == "-" and runs[place + 1 :] and runs[place + 1][0].kind == "+":
            others = runs[place + 1]
            # The removed lines must leave room for the added ones.
            count = max(room - len(others), room // 2)
        elif run[0].kind == "+" and place and runs[place - 1][0].kind == "-":
            others = runs[place - 1]
        for number, line in enumerate(run[:count]):
            yield line, others[number] if len(others) == len(run) else None
            room -= 1
        if room <= 0:
            return


def _common_length(text: str, other: str) -> int:
    """Return the length of the common prefix, by binary search."""
    lengths = range(min(len(text), len(other)))
    return bisect_left(lengths, True, key=lambda n: text[: n + 1] != other[: n + 1])


def _changed_part(text: str, other: str) -> tuple[int, int]:
    """Return the start and end of the words of ``text`` that ``other`` lacks."""
    start = _common_length(text, other)
    end = len(text) - _common_length(text[start:][::-1], other[start:][::-1])
    first, last = max(start - _WORD_MAX, 0), min(end + _WORD_MAX, len(text))
    while start > first and text[start - 1].isalnum():
        start -= 1
    while end < last and text[end].isalnum():
        end += 1
    return start, end


def _excerpt(line: Line, other: Line | None, width: int) -> Line:
    text = line.text
    if other is None:
        return replace(line, text=_visible(_shortened(text, width)))
    if text == other.text and line.kind == "+":
        note = "  (the line ending changed)"
        return replace(line, text=_visible(_shortened(text, width)) + note)
    start, end = _changed_part(text, other.text)
    around = width // 4
    head = "…" * (start > around) + text[max(start - around, 0) : start]
    tail = text[end : end + around] + "…" * (len(text) > end + around)
    head, middle = _visible(head), _visible(_shortened(text[start:end], width))
    mark = len(head), len(head) + len(middle)
    return replace(line, text=head + middle + _visible(tail), mark=mark)


def _shortened(text: str, width: int) -> str:
    if len(text) <= width:
        return text
    half = width // 2
    return f"{text[:half]} [{len(text) - 2 * half:,} more characters] {text[-half:]}"


def _visible(text: str) -> str:
    """Escape the characters that are invisible, or that reorder the text."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char == "\t" else ascii(char)[1:-1]
        for char in text
    )
