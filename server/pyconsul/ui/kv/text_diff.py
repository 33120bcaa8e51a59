"""Previews, diffs, three-way merges and JSON formatting for the text of KV values."""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from difflib import Match, SequenceMatcher
from itertools import accumulate

_MAX_LINES = 5000
"""Maximum lines in a changed region that is diffed line by line. A longer region counts
as a single change.
"""
_MAX_STEPS = 1_000_000
"""Maximum number of pairs of lines that one diff compares. After that, each remaining
region counts as a single change.
"""
_SPLIT_THRESHOLD = 1000
"""Number of lines above which a changed region is split before it is diffed. It is
split at lines that occur exactly once in each text.
"""
_CONTEXT_LINES = 2
"""Context lines shown around a change."""
MAX_DIFF_LINES = 400
"""Maximum number of diff lines shown."""

_SECRET = re.compile(r"passw|secret|token|private|credential|api[-_]?key", re.I)
_SECRETS = re.compile(r"(^|/)(secrets?|passwords?|tokens?|private|credentials?)/", re.I)
_JSON = re.compile(r'"(?:[^"\\]|\\.)*"|[\[\]{},:]|[^\s\[\]{},:"]+')


def newline(value: str) -> str | None:
    """Return the line ending (LF or CRLF) that the text ``value`` uses.

    Return ``None`` if an HTML form cannot preserve the text, because it has mixed line
    endings, a lone CR or a NUL. Browsers submit every line ending as CRLF.
    """
    if "\0" in value or "\r" in value.replace("\r\n", ""):
        return None
    windows = value.count("\r\n")
    if not windows:
        return "\n"
    return "\r\n" if windows == value.count("\n") else None


def text_of(value: bytes) -> str | None:
    """Decode a KV value as text for editing.

    Return ``None`` if an HTML form cannot preserve the value exactly.
    """
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if newline(text) is None else text


def restore_newlines(text: str, base: str) -> str:
    """Convert the line endings of ``text`` to those of the original value ``base``."""
    return text.replace("\r\n", newline(base) or "\n")


def is_secret(key: str) -> bool:
    """Return whether a key's name suggests that its value is a secret."""
    name = key.rstrip("/").rpartition("/")[2]
    return bool(_SECRET.search(name) or _SECRETS.search(key))


def preview(value: bytes, length: int = 200) -> str | None:
    """Return the start of a value as one line, or ``None`` if it is binary."""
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


def preview_match(value: bytes, text: str) -> str | None:
    """Return a preview of a value that starts shortly before the match of ``text``."""
    at = value.lower().find(text.encode("utf-8", "surrogateescape").lower())
    if at < 60:
        return preview(value)
    at -= 30
    while at < len(value) and value[at] & 0xC0 == 0x80:  # UTF-8 continuation byte
        at += 1
    excerpt = preview(value[at:])
    return excerpt and f"…{excerpt}"


def hex_dump(value: bytes, start: int = 0) -> Iterator[str]:
    """Yield hex dump lines, each with an offset, 16 bytes and their ASCII text."""
    for at in range(start, len(value), 16):
        part = value[at : at + 16]
        text = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in part)
        yield f"{at:06x}  {part[:8].hex(' '):23}  {part[8:].hex(' '):23}  {text}"


# -- changes

Change = tuple[int, int, list[str]]
"""The start and end of a line range in the old text, and its replacement lines."""


def changes(old: Sequence[str], new: Sequence[str]) -> list[Change]:
    """Return the line changes that turn ``old`` into ``new``."""
    start, end, most = 0, 0, min(len(old), len(new))
    while start < most and old[start] == new[start]:
        start += 1
    while end < most - start and old[-1 - end] == new[-1 - end]:
        end += 1
    left, right = old[start : len(old) - end], new[start : len(new) - end]
    marks = (
        _unique_anchors(left, right)
        if max(len(left), len(right)) > _SPLIT_THRESHOLD
        else []
    )
    edits: list[Change] = []
    matcher = _Matcher()
    i = j = 0
    for k, m in [*marks, (len(left), len(right))]:
        if i < k or j < m:
            edits += matcher.changes(left[i:k], right[j:m], start + i)
        i, j = k + 1, m + 1
    return edits


class _Matcher(SequenceMatcher[str]):
    """A matcher with a limit on its work, which is otherwise cubic."""

    def __init__(self) -> None:
        super().__init__(autojunk=False)
        self._steps = _MAX_STEPS
        self._costs = [0]

    def changes(
        self, left: Sequence[str], right: Sequence[str], start: int
    ) -> Iterator[Change]:
        """Yield the changes that turn the lines ``left`` into the lines ``right``.

        ``left`` is the part of the old text that begins at line ``start``.
        """
        longest = max(len(left), len(right))
        if not 1 < longest <= _MAX_LINES or self._steps < 0:
            if left != right:
                yield start, start + len(left), list(right)
            return
        counts = Counter(right)
        self._costs = [0, *accumulate(1 + counts[line] for line in left)]
        self.set_seqs(left, right)
        for kind, i, j, k, m in self.get_opcodes():
            if kind != "equal":
                yield start + i, start + j, list(right[k:m])

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        """Return the longest match, or none if the search would exceed the limit."""
        self._steps -= self._costs[-1 if ahi is None else ahi] - self._costs[alo]
        if self._steps < 0:
            return Match(alo, blo, 0)
        return super().find_longest_match(alo, ahi, blo, bhi)


def _unique_anchors(left: Sequence[str], right: Sequence[str]) -> list[tuple[int, int]]:
    """Return pairs of line numbers at which two texts can be aligned for a diff.

    Each pair refers to a line that occurs exactly once in each text. The pairs are in
    increasing order in both texts. This is the longest increasing subsequence step of
    patience diff, and takes O(n log n) time.
    """
    ours, theirs = Counter(left), Counter(right)
    at = {line: j for j, line in enumerate(right) if theirs[line] == ours[line] == 1}
    both = [(i, at[line]) for i, line in enumerate(left) if line in at]
    ends: list[int] = []  # smallest end value for each subsequence length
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


def merge(base: str, mine: str, theirs: str) -> str | None:
    """Return the three-way merge of ``mine`` and ``theirs``, two edits of ``base``.

    Return ``None`` if their changes affect the same or adjacent lines.
    """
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
    """One line of a displayed diff.

    ``kind`` is ``-`` (removed), ``+`` (added), a space (unchanged) or ``…`` (omitted
    lines). ``mark`` is the start and end of the changed part of ``text``.
    """

    kind: str
    old: int
    new: int
    text: str
    mark: tuple[int, int] = (0, 0)


@dataclass(frozen=True, slots=True)
class Diff:
    """A line diff that is ready to display.

    ``places`` is the number of changed regions. ``more`` is the number of changed lines
    that were omitted because the diff is too long.
    """

    lines: Sequence[Line]
    places: int
    more: int


def diff(old: str, new: str) -> Diff:
    """Return a line diff of two texts, with context lines."""
    before, after = old.splitlines(True), new.splitlines(True)
    edits = changes(before, after)
    shown: list[Line] = []
    at = moved = more = 0
    for place, (start, end, lines) in enumerate(edits):
        if len(shown) >= MAX_DIFF_LINES:
            more += end - start + len(lines)
            continue
        top = max(at, start - _CONTEXT_LINES)
        if top > at:
            shown.append(Line("…", 0, 0, ""))
        shown += _context_lines(before, top, start, moved)
        gone, came = (
            before[start : min(end, start + MAX_DIFF_LINES)],
            lines[:MAX_DIFF_LINES],
        )
        first = start + 1
        shown += [
            Line("-", n, 0, _strip_newline(line)) for n, line in enumerate(gone, first)
        ]
        first += moved
        shown += [
            Line("+", 0, n, _strip_newline(line)) for n, line in enumerate(came, first)
        ]
        more += end - start - len(gone) + len(lines) - len(came)
        moved += len(lines) - (end - start)
        following = edits[place + 1][0] if place + 1 < len(edits) else len(before)
        at = min(end + _CONTEXT_LINES, following)
        shown += _context_lines(before, end, at, moved)
    if edits and at < len(before) and len(shown) < MAX_DIFF_LINES:
        shown.append(Line("…", 0, 0, ""))
    if old and new and old.endswith("\n") != new.endswith("\n"):
        shown = [
            _note_missing_newline(line, len(before), len(after), new) for line in shown
        ]
    return Diff(shown, len(edits), more)


def _note_missing_newline(line: Line, old: int, new: int, text: str) -> Line:
    """Append "(no newline at end)" to a diff line if it is a text's unterminated last
    line.

    Only added and removed lines get the note. ``old`` and ``new`` are the numbers of
    the last lines of the old and new texts, and ``text`` is the new text.
    """
    last = line.new == new if text and not text.endswith("\n") else line.old == old
    if line.kind not in "+-" or not last:
        return line
    return replace(line, text=f"{line.text}  (no newline at end)")


def _context_lines(
    lines: Sequence[str], start: int, end: int, moved: int
) -> list[Line]:
    return [
        Line(" ", n + 1, n + 1 + moved, _strip_newline(lines[n]))
        for n in range(start, end)
    ]


def _strip_newline(line: str) -> str:
    return line.rstrip("\r\n")


# -- JSON


def json_problem(text: str) -> str:
    """Return the JSON syntax error in ``text``, or ``""`` if it is valid."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    except (ValueError, RecursionError) as error:
        return str(error)
    return ""


def is_json(key: str, text: str) -> bool:
    """Return whether a key ends in ``.json`` or its text is a JSON object or array."""
    if key.endswith(".json"):
        return True
    return text.lstrip()[:1] in ("{", "[") and not json_problem(text)


def format_json(text: str) -> str:
    """Indent JSON, preserving key order and the spelling of numbers and strings."""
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
