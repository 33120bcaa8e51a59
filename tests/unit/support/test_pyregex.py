"""Python's patterns, run by RE2: the results are those of ``re``."""

from __future__ import annotations

import re

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from pyconsul_support.formats.pyregex import compile_python

# No alternative is empty: what may follow an empty match differs in every engine.
PIECES = st.sampled_from(
    [
        *("a", "b", "é", ".", "[ab]", "[^a]", "\n", "(?:a|é)", "(a)", "(b|é)"),
        *(r"\d", r"\D", r"\w", r"\W", r"\s", r"\S", r"[\w-]", r"[^\W_]", r"[\s\S]"),
        *("^", r"\b", r"\B", "(?=a)", "(?<!b)", "(a)?", r"\w+", "a{,2}"),
        *(r"\s*", r"\s+", "é*", "b+?"),
    ]
)


@given(
    st.tuples(
        st.lists(PIECES, min_size=1, max_size=4), st.sampled_from(["", "$", r"\Z"])
    ).map(lambda parts: "".join([*parts[0], parts[1]])),
    st.text(alphabet="ab1é _\n", max_size=8),
    st.sampled_from([re.NOFLAG, re.IGNORECASE, re.MULTILINE, re.ASCII]),
)
def test_matches_are_those_of_re(pattern: str, text: str, flags: re.RegexFlag) -> None:
    # Python's \B never matches an empty text; RE2's does.
    assume(text or r"\B" not in pattern)
    # Of two matches that $ allows at one place, the longer counts here.
    assume("$" not in pattern or flags == re.MULTILINE or not text.endswith("\n"))
    expected = [found.regs for found in re.finditer(pattern, text, flags)]
    assert [tuple(spans) for spans in compile_python(pattern, flags).matches(text)] == (
        expected
    )
    assert compile_python(pattern, flags).search(text) == bool(expected)


@pytest.mark.parametrize(
    ("pattern", "replacement", "text"),
    [
        (r"\s+$", "", "a \n"),
        ("c$", "x", "abc\n"),
        (r"(?P<n>a)(b)?", r"\g<n>-\2\n\.\g<0>", "abxa"),
        (r"(\w)\1", r"<\1>", "aabé"),
        (r"(?<=a)b", r"\\g<0>", "ab"),
        (r"\bé", "e", "é aé"),
        ("x*", "-", "abxd"),
    ],
)
def test_replacements_are_those_of_re(
    pattern: str, replacement: str, text: str
) -> None:
    regex = compile_python(pattern)
    assert regex.replaced(text, replacement) == re.sub(pattern, replacement, text)
    assert regex.replaced(text, replacement, 1) == re.sub(
        pattern, replacement, text, count=1
    )


@pytest.mark.parametrize("replacement", [r"\2", r"\g<no>", r"\q"])
def test_wrong_replacements(replacement: str) -> None:
    with pytest.raises((re.error, IndexError)):
        compile_python("(a)").replaced("", replacement)


@pytest.mark.parametrize("end", ["!", "!\n", "é", "\n\n"])
@pytest.mark.parametrize("pattern", ["(a+)+$", r"(\w+\s?)+$", r"^(\w|a)*\d$"])
def test_time_is_linear(pattern: str, end: str) -> None:
    # A backtracking engine would not finish before the test times out.
    compile_python(pattern).replaced("a" * 20_000 + end, "x")
    compile_python(pattern).search("a" * 20_000 + end)


def test_what_only_go_has_is_read_as_go_does() -> None:
    assert compile_python(r"^[[:alpha:]]\pL\z").search("aé")
