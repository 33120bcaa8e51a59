"""Values as text: line ends, joined changes, diffs, JSON."""

from __future__ import annotations

from random import Random

import pytest

from pyconsul.ui.kv.text_diff import (
    changes,
    diff,
    format_json,
    is_secret,
    json_problem,
    merge,
    preview,
    preview_match,
    restore_newlines,
    text_of,
)


@pytest.mark.parametrize(
    "text", ["", "a", "a\nb\n", "\n\na", "a\r\nb\r\n", "é\u2028x\n", "\ufeffa"]
)
def test_a_form_brings_back_the_same_bytes(text: str) -> None:
    value = text.encode()
    assert text_of(value) == text
    assert (
        restore_newlines(text.replace("\r\n", "\n").replace("\n", "\r\n"), text) == text
    )


@pytest.mark.parametrize("value", [b"a\rb", b"a\r\nb\n", b"a\0", b"\xff"])
def test_what_a_form_would_change_is_no_text(value: bytes) -> None:
    assert text_of(value) is None


BASE = "one\ntwo\nthree\nfour\n"


@pytest.mark.parametrize(
    ("mine", "theirs", "both"),
    [
        ("ONE\ntwo\nthree\nfour\n", "one\ntwo\nthree\nFOUR", "ONE\ntwo\nthree\nFOUR"),
        (
            "ONE\ntwo\nthree\nfour\n",
            "ONE\ntwo\nthree\nfour\n",
            "ONE\ntwo\nthree\nfour\n",
        ),
        ("one\nthree\nfour\n", BASE + "five\n", "one\nthree\nfour\nfive\n"),
        (BASE + "5\n", BASE + "five\n", None),
        ("one\nTWO\nthree\nfour\n", "one\ntwo\nTHREE\nfour\n", None),
        ("", "one\ntwo\nthree\nFOUR\n", None),
    ],
)
def test_two_changes_are_joined_unless_they_touch(
    mine: str, theirs: str, both: str | None
) -> None:
    assert merge(BASE, mine, theirs) == both
    assert merge(BASE, theirs, mine) == both


def test_changes_lead_from_one_text_to_the_other() -> None:
    random = Random(7)
    for count in (9, 3000, 40_000):
        old = [f"{random.randrange(count)}\n" for _ in range(count)]
        new = list(old)
        for _ in range(7):
            at = random.randrange(len(new))
            new[at : at + random.randrange(3)] = ["x\n"] * random.randrange(3)
        found = changes(old, new)
        assert sum(end - start + len(lines) for start, end, lines in found) < 40
        for start, end, lines in reversed(found):
            old[start:end] = lines
        assert old == new


def test_a_diff_shows_the_lines_around_and_no_more_than_fits() -> None:
    found = diff("a\nb\nc\nd\ne\n", "a\nb\nc\nd\nE")
    assert [(line.kind, line.old, line.new, line.text) for line in found.lines] == [
        ("…", 0, 0, ""),
        (" ", 3, 3, "c"),
        (" ", 4, 4, "d"),
        ("-", 5, 0, "e"),
        ("+", 0, 5, "E  (no newline at end)"),
    ]
    large = diff("a\n" * 30_000, "b\n" * 20_000)
    assert len(large.lines) + large.more == 50_000
    assert len(large.lines) < 1000


def test_json_is_indented_and_nothing_else() -> None:
    text = '{"b": [1.10, {}, []], "a": "{,\\"}", "b": 1e400}\n'
    assert format_json(text) == (
        '{\n  "b": [\n    1.10,\n    {},\n    []\n  ],\n'
        '  "a": "{,\\"}",\n  "b": 1e400\n}\n'
    )
    assert json_problem('{"a": 1,\n b}').startswith("line 2, column 2")


def test_what_a_list_shows_of_a_value() -> None:
    assert preview(b"a\n  b\n") == "a b"
    assert preview("é".encode() * 1000) == "é" * 200 + "…"
    assert preview(b"a\xff") is None
    assert (
        preview_match("é".encode() * 90 + b" Port 80", "port")
        == "…" + "é" * 14 + " Port 80"
    )
    assert preview_match(b"port 80", "port") == "port 80"
    assert [
        name
        for name in ("db/password", "secrets/x", "tokens.md/a", "api-key", "port")
        if is_secret(name)
    ] == ["db/password", "secrets/x", "api-key"]
