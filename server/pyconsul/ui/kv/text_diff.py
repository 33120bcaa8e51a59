"""Values as text: what a form keeps, what differs, how two changes are joined."""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from difflib import SequenceMatcher

_LINES = 5000
"""Lines in which changes are looked for one by one; more count as one change."""
_MATCHES = 500_000
"""Pairs of equal lines, likewise: they are what looking takes time for."""
_MANY = 1000
"""A longer part is first divided at lines that both texts have once."""
_AROUND = 2
"""Lines shown around a change."""
DIFF = 400
"""Lines of a diff that are shown."""

_SECRET = re.compile(r"passw|secret|token|private|credential|api[-_]?key", re.I)
_SECRETS = re.compile(r"(^|/)(secrets?|passwords?|tokens?|private|credentials?)/", re.I)
_JSON = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]{},:]|[^\s\[\]{},:"]+')


def newline(value: str) -> str | None:
    r"""Return how the lines of a text end, or None where a form would change it.

    A form sends ``\r\n`` for every end of a line.
    """
    if "\0" in value or "\r" in value.replace("\r\n", ""):
        return None
    windows = value.count("\r\n")
    if not windows:
        return "\n"
    return "\r\n" if windows == value.count("\n") else None


def text_of(value: bytes) -> str | None:
    """Return a value as text that a form brings back, None for any other."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if newline(text) is None else text


def sent(text: str, base: str) -> str:
    """Return what a form sent with the ends of lines that the text had before."""
    return text.replace("\r\n", newline(base) or "\n")


def is_secret(key: str) -> bool:
    """Tell whether a key's name says that its value is not for all eyes."""
    name = key.rstrip("/").rpartition("/")[2]
    return bool(_SECRET.search(name) or _SECRETS.search(key))


def preview(value: bytes, length: int = 200) -> str | None:
    """Return the beginning of a value as one line; None if it is no text."""
    part = value[: length * 4]
    try:
        text = part.decode()
    except UnicodeDecodeError as error:
        if len(part) == len(value) or error.start < len(part) - 3:
            return None
        text = part[: error.start].decode()
    if "\0" in text:
        return None
    line = " ".join(text.split())
    return line if len(line) <= length else line[:length] + "…"


def around(value: bytes, text: str) -> str | None:
    """Return a preview of a value from shortly before a text that is in it."""
    at = value.lower().find(text.encode("utf-8", "surrogateescape").lower())
    if at < 60:
        return preview(value)
    at -= 30
    while at < len(value) and value[at] & 0xC0 == 0x80:  # within a character
        at += 1
    found = preview(value[at:])
    return found and f"…{found}"


def hex_dump(value: bytes) -> Iterator[str]:
    """Yield lines of 16 bytes: where, the bytes, what of them is text."""
    for at in range(0, len(value), 16):
        part = value[at : at + 16]
        text = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in part)
        yield f"{at:06x}  {part[:8].hex(' '):23}  {part[8:].hex(' '):23}  {text}"


# -- changes

Change = tuple[int, int, list[str]]
"""These lines of the old text, from and to, became those."""


def changes(old: Sequence[str], new: Sequence[str]) -> list[Change]:
    """Return where two texts differ, by lines."""
    start, end, most = 0, 0, min(len(old), len(new))
    while start < most and old[start] == new[start]:
        start += 1
    while end < most - start and old[-1 - end] == new[-1 - end]:
        end += 1
    left, right = old[start : len(old) - end], new[start : len(new) - end]
    marks = _marks(left, right) if max(len(left), len(right)) > _MANY else []
    found: list[Change] = []
    i = j = 0
    for k, m in [*marks, (len(left), len(right))]:
        if i < k or j < m:
            found += _within(left[i:k], right[j:m], start + i)
        i, j = k + 1, m + 1
    return found


def _within(left: Sequence[str], right: Sequence[str], start: int) -> Iterator[Change]:
    """Yield the changes of a part that begins at the line ``start``."""
    counts = Counter(right)
    if max(len(left), len(right)) > _LINES or (
        sum(counts[line] for line in left) > _MATCHES
    ):
        yield start, start + len(left), list(right)
        return
    codes = SequenceMatcher(None, left, right, autojunk=False).get_opcodes()
    for kind, i, j, k, m in codes:
        if kind != "equal":
            yield start + i, start + j, list(right[k:m])


def _marks(left: Sequence[str], right: Sequence[str]) -> list[tuple[int, int]]:
    """Return places of lines that both have once, as many as come in one order.

    It is the longest rising row of their places (patience diff), in n log n steps.
    """
    ours, theirs = Counter(left), Counter(right)
    at = {line: j for j, line in enumerate(right) if theirs[line] == ours[line] == 1}
    both = [(i, at[line]) for i, line in enumerate(left) if line in at]
    ends: list[int] = []  # by length of a row: its lowest end, and which that is
    last: list[int] = []
    before: list[int] = []
    for place, (_, j) in enumerate(both):
        length = bisect_left(ends, j)
        before.append(last[length - 1] if length else -1)
        ends[length : length + 1] = [j]
        last[length : length + 1] = [place]
    row: list[tuple[int, int]] = []
    place = last[-1] if last else -1
    while place >= 0:
        row.append(both[place])
        place = before[place]
    return row[::-1]


def join(base: str, mine: str, theirs: str) -> str | None:
    """Merge two changes of a text by lines; None where they touch each other."""
    lines = base.splitlines(True)
    edits = [
        edit
        for text in (mine, theirs)
        for edit in changes(lines, text.splitlines(True))
    ]
    edits.sort(key=lambda edit: edit[:2])
    merged: list[str] = []
    at, last = 0, None
    for edit in edits:
        if edit == last:
            continue
        start, end, new = edit
        if last is not None and start <= last[1]:
            return None
        merged += lines[at:start] + new
        at, last = end, edit
    return "".join(merged + lines[at:])


@dataclass(frozen=True, slots=True)
class Line:
    """A line of a diff: ``-`` went, ``+`` came, a blank stayed, ``…`` are left out."""

    kind: str
    old: int
    new: int
    text: str


@dataclass(frozen=True, slots=True)
class Diff:
    """What differs; ``more`` lines of it are not shown."""

    lines: Sequence[Line]
    places: int
    more: int


def diff(old: str, new: str) -> Diff:
    """Return what differs between two texts, with the lines around."""
    before, after = old.splitlines(True), new.splitlines(True)
    found = changes(before, after)
    shown: list[Line] = []
    at = moved = more = 0
    for place, (start, end, lines) in enumerate(found):
        if len(shown) >= DIFF:
            more += end - start + len(lines)
            continue
        top = max(at, start - _AROUND)
        if top > at:
            shown.append(Line("…", 0, 0, ""))
        shown += _same(before, top, start, moved)
        gone, came = before[start : min(end, start + DIFF)], lines[:DIFF]
        first = start + 1
        shown += [Line("-", n, 0, _bare(one)) for n, one in enumerate(gone, first)]
        first += moved
        shown += [Line("+", 0, n, _bare(one)) for n, one in enumerate(came, first)]
        more += end - start - len(gone) + len(lines) - len(came)
        moved += len(lines) - (end - start)
        following = found[place + 1][0] if place + 1 < len(found) else len(before)
        at = min(end + _AROUND, following)
        shown += _same(before, end, at, moved)
    if found and at < len(before) and len(shown) < DIFF:
        shown.append(Line("…", 0, 0, ""))
    if old.endswith("\n") != new.endswith("\n"):
        shown = [_ended(line, len(before), len(after), new) for line in shown]
    return Diff(shown, len(found), more)


def _ended(line: Line, old: int, new: int, text: str) -> Line:
    """Say so where only the end of the last line differs."""
    last = line.new == new if text and not text.endswith("\n") else line.old == old
    if line.kind not in "+-" or not last:
        return line
    return replace(line, text=f"{line.text}  (no line end)")


def _same(lines: Sequence[str], start: int, end: int, moved: int) -> list[Line]:
    return [Line(" ", n + 1, n + 1 + moved, _bare(lines[n])) for n in range(start, end)]


def _bare(line: str) -> str:
    return line.rstrip("\r\n")


# -- JSON


def json_problem(text: str) -> str:
    """Return where a text is no JSON, ``""`` if it is."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    except (ValueError, RecursionError) as error:
        return str(error)
    return ""


def is_json(key: str, text: str) -> bool:
    """Tell whether a value is meant to be JSON."""
    if key.endswith(".json"):
        return True
    return text.lstrip()[:1] in ("{", "[") and not json_problem(text)


def formatted(text: str) -> str:
    """Return JSON indented; numbers, names and their order stay as they are."""
    out: list[str] = []
    depth, last = 0, ""
    for token in _JSON.findall(text):
        if token in ("}", "]"):
            depth -= 1
            if last not in ("{", "["):
                out.append("\n" + "  " * depth)
        elif last in ("{", "[", ","):
            out.append("\n" + "  " * depth)
        out.append(": " if token == ":" else token)
        if token in ("{", "["):
            depth += 1
        last = token
    return "".join(out) + ("\n" if text.endswith("\n") else "")
