"""Go's regular expressions by RE2, checked against Python's ``re``."""

# ruff: noqa: E501 (tables)
from __future__ import annotations

import contextlib
import re
import sys

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from pyconsul_support.formats import goregex
from pyconsul_support.formats.goregex import RegexError, compile_regex, replaced
from pyconsul_support.formats.pyregex import PythonRegex
from pyconsul_support.formats.regex_cost import PatternCost, estimate

ATOMS = st.sampled_from(
    ["a", "b", ".", "[ab]", "[^a]", r"\d", r"\w", r"\b", r"\B", "^", r"\s", "(?:a|b)"]
)
PATTERNS = st.recursive(
    ATOMS,
    lambda inner: st.one_of(
        st.tuples(inner, inner).map("".join),
        st.tuples(inner, inner).map(lambda two: f"({two[0]}|{two[1]})"),
        st.tuples(inner, st.sampled_from(["*", "+", "?", "{2}", "{1,2}", "{0,}"])).map(
            lambda two: f"(?:{two[0]}){two[1]}"
        ),
    ),
    max_leaves=6,
)


@given(PATTERNS, st.text(alphabet="ab1 \n", max_size=8))
def test_agrees_with_re(pattern: str, text: str) -> None:
    # Python's \B never matches an empty text; RE2's does.
    assume(text or r"\B" not in pattern)
    expected = re.search(pattern, text, re.ASCII) is not None
    assert compile_regex(pattern).search(text) == expected


@pytest.mark.parametrize(
    ("pattern", "text", "found"),
    [
        ("a$", "a\n", False),
        ("(?m)a$", "a\nb", True),
        ("(?m)^b", "a\nb", True),
        ("(?s)a.b", "a\nb", True),
        ("a.b", "a\nb", False),
        ("(?i)WeB", "my-wEb", True),
        ("(?i:w)eb", "Web", True),
        ("(?i:w)EB", "Web", False),
        ("(?i)[^a]", "A", False),
        (r"\Qa.b\E", "axb", False),
        (r"\Qa.b\E+", "a.bbb", True),
        (r"\pL\PL", "é1", True),
        (r"[[:alpha:]-]", "-", True),
        (r"[]a]", "]", True),
        (r"[\d-]+$", "1-2", True),
        (r"\x41\x{42}\t", "AB\t", True),
        ("a{,2}", "a{,2}", True),
        ("(?P<name>x)(y)?", "x", True),
        (r"^\Aab\z$", "ab", True),
        ("", "", True),
        (r"\B", "", True),
    ],
)
def test_re2_syntax(pattern: str, text: str, found: bool) -> None:
    assert compile_regex(pattern).search(text) is found


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("(", "missing closing ): `(`"),
        ("a)", "unexpected ): `a)`"),
        ("*a", "missing argument to repetition operator: `*`"),
        ("a**", "invalid nested repetition operator: `**`"),
        ("[a", "missing closing ]: `[a`"),
        ("[b-a]", "invalid character class range: `b-a`"),
        ("a{1001}", "invalid repeat count: `{1001}`"),
        ("{2}", "missing argument to repetition operator: `{2}`"),
        ("a|{2,}b", "missing argument to repetition operator: `{2,}`"),
        ("{1001}", "invalid repeat count: `{1001}`"),
        ("a(?P<n{a}", "invalid named capture: `(?P<n{a}`"),
        ("(?P<é>a)", "invalid named capture: `(?P<é>`"),
        (r"\é", r"invalid escape sequence: `\é`"),
        (r"\8", r"invalid escape sequence: `\8`"),
        ("a\\", "trailing backslash at end of expression: ``"),
        ("(?=a)", "invalid or unsupported Perl syntax: `(?=`"),
        (r"(a)\1", r"invalid escape sequence: `\1`"),
        (r"\C", r"invalid escape sequence: `\C`"),
        ("(?:(?:a{900}){900}){900}", "invalid repeat count: `{900}`"),
        (r"\pL{900}", "expression too large"),
        ("a" * 5000, "expression too large"),
        ("(" * 500, "missing closing ): `(((("),
        ("a\udcff", r"invalid UTF-8: `a\udcff`"),
    ],
)
def test_error_texts(pattern: str, message: str) -> None:
    with pytest.raises(RegexError) as caught:
        compile_regex(pattern)
    assert message in str(caught.value)


def test_time_is_linear_where_backtracking_is_exponential() -> None:
    regex = compile_regex("^(a+)+(a|aa)*.*.*.*b$")
    # A backtracking engine would not finish before the test times out.
    assert not regex.search("a" * 20_000)


def test_states_are_bounded() -> None:
    regex = compile_regex("(a|b)*a(a|b){10}$")
    text = "".join("ab"[(at * at // 7) & 1] for at in range(30_000))
    assert regex.search(text + "a" + "b" * 10)


LAZY = st.recursive(
    st.sampled_from(["a", "b", ".", "[ab]", r"\b", "^", "$", "(a|ab)", "(a)|b"]),
    lambda inner: st.one_of(
        st.tuples(inner, inner).map("".join),
        st.tuples(inner, inner).map(lambda two: f"({two[0]}|{two[1]})"),
        # Empty matches repeated are another matter in every engine.
        st.tuples(
            st.sampled_from(["a", "ab", "[ab]", "(a)", "(a|b)", "(b|ba)"]),
            st.sampled_from(["*", "+", "?", "{2}", "{1,2}", "{0,}"]),
            st.sampled_from(["", "?"]),
        ).map(lambda three: f"(?:{three[0]}){three[1]}{three[2]}"),
    ),
    max_leaves=5,
)


@given(LAZY, st.text(alphabet="abc", max_size=8))
def test_groups_agree_with_re(pattern: str, text: str) -> None:
    # Python's $ also matches before a last line break, which no text here has.
    expected = re.search(pattern, text, re.ASCII)
    found = compile_regex(pattern).groups(text)
    if expected is None:
        assert found is None
    else:
        assert found == [expected[0], *(group or "" for group in expected.groups())]


@pytest.mark.parametrize(
    ("pattern", "text", "groups"),
    [
        ("^geo-we(.*)-(.*)$", "geo-web-v1", ["geo-web-v1", "b", "v1"]),
        ("(a+?)(a*)", "aaa", ["aaa", "a", "aa"]),
        ("(?U)(a+)(a*?)$", "aaa", ["aaa", "a", "aa"]),
        ("(?P<one>x)|(?<two>y)", "ay", ["y", "", "y"]),
        ("(?:a|(b))*", "ba", ["ba", "b"]),
        ("(a*)*", "aab", ["aa", "aa"]),
        ("(a|b)*", "", ["", ""]),
        ("(|a)+", "aa", ["", ""]),
        ("b(.?)$", "abb", ["bb", "b"]),
        (r"\bx(y)\b", "xyz xy", ["xy", "y"]),
    ],
)
def test_groups(pattern: str, text: str, groups: list[str]) -> None:
    assert compile_regex(pattern).groups(text) == groups


def test_groups_take_linear_time() -> None:
    regex = compile_regex("(a*)*b|(a|aa)*c")
    # A backtracking engine would not finish before the test times out.
    assert regex.groups("a" * 1_000_000) is None
    assert regex.groups("a" * 100_000 + "c") == ["a" * 100_000 + "c", "", "a"]


@pytest.mark.parametrize(
    ("pattern", "text", "replacement", "expected"),
    [
        ("a*", "baaac", "x", "xbxcx"),
        ("a*", "éaaß", "x", "xéxßx"),
        ("", "é", "-", "-é-"),
        ("(?P<n>b)", "abc", "<$n>", "a<b>c"),
        ("(b)", "abc", "$1x$2${1}$$", "ab$c"),
        ("(é)(ß)?", "aéßé", "${2}$1.", "aßé.é."),
        # A byte that is no UTF-8 is one character, as in Go, and stays what it is.
        ("a", "\udcffa", "b", "\udcffb"),
        (".", "\udcff\udcfeé", "<$0>", "<\udcff><\udcfe><é>"),
        ("[^a]$", "é\udcff", "", "é"),
    ],
)
def test_replacements(pattern: str, text: str, replacement: str, expected: str) -> None:
    assert compile_regex(pattern).replace_all(text, replacement) == expected


@given(PATTERNS, st.text(alphabet="abé\udcff\n", max_size=8))
def test_spans_are_of_characters(pattern: str, text: str) -> None:
    """What lies between matches and the matches are the text again."""
    regex = compile_regex(f"({pattern})")
    assert replaced(text, regex.matches(text), [1]) == text


def test_nothing_is_found_within_a_character() -> None:
    assert not compile_regex(r"\B").search("1é1")


def test_answers_that_are_remembered_have_a_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(goregex, "_RESULTS_MAX", 3)
    regex, other = goregex.Regex("^a"), goregex.Regex("b$")
    texts = ["a", "b", "ab", "ba", "a" * 100] * 3
    for text in texts:
        assert regex.search(text) == text.startswith("a")
        assert other.search(text) == text.endswith("b")
        assert len(regex._cache) + len(other._cache) <= 3


def test_cached_patterns_are_bounded_in_bytes() -> None:
    for number in range(200):
        goregex.compile_regex(f"a{number}")
    assert 0 < goregex._patterns.size_bytes <= goregex.CACHE_BYTES_MAX
    assert len(goregex._patterns) < 200


def test_a_low_estimate_does_not_reject_a_pattern(monkeypatch) -> None:
    monkeypatch.setattr(goregex, "estimate", lambda _: PatternCost(0, 1))
    assert goregex.Regex(r"\pL{9}", base_bytes=4096).search("abcdefghi")


@pytest.mark.parametrize(
    ("pattern", "at_least"),
    [
        (r"\pL{30}", 36_000),
        (r"(?:(?:\p{L}a){5}){6}", 36_000),
        (r"[]\pL]{30}", 36_000),
        (r"[[:alpha:]\pL]{30}", 36_000),
        (r"\pL(?i){30}", 36_000),
        (r"\pL\Q\E{30}", 36_000),
        (r"(\pL\Q)\E){30}", 36_000),
        (r"(\pL[)]\)){30,}", 36_000),
        (r"\pL{0}" * 30, 36_000),
        ("a{0,1000}" * 5, 100_000),
    ],
)
def test_no_notation_hides_the_cost_of_a_pattern(pattern, at_least) -> None:
    assert estimate(pattern).compilation >= at_least


def test_without_the_package_only_a_pattern_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "re2", None)
    with pytest.raises(RegexError, match="need the package google-re2"):
        goregex.Regex("a")
    with pytest.raises(RegexError, match="need the package google-re2"):
        PythonRegex("(?=a)", re.NOFLAG)


def test_octal_escapes_have_two_digits_or_more() -> None:
    assert compile_regex(r"^\101\07\1018$").search("A\x07A8")
    assert compile_regex("^{a}{,2}$").search("{a}{,2}")


@pytest.mark.parametrize(
    ("pattern", "text", "found"),
    [
        (r"[[:alpha:]]+", "12ab", "ab"), (r"[^[:space:]]+", " ab ", "ab"),
        (r"\pL+", "1é2", "é"), (r"\PL+", "é12", "12"), (r"\Qa.b\E", "aXb a.b", "a.b"),
        (r"(?m)^b$", "a\nb\nc", "b"), (r"a(?i)B", "xaB ab", "aB"), (r"(a(?i)B)C", "abC", "abC"),
        (r"(?s)a.b", "a\nb", "a\nb"), (r"a{2,3}?", "aaaa", "aa"), (r"\x{61}\z", "a", "a"),
        (r"[\]\-a]+", "x]-a", "]-a"), (r"[]a]+", "a]", "a]"), (r"\bfoo\b", "a foo", "foo"),
        (r"[\d_]+", "ab12_", "12_"), (r"\S+", " ab", "ab"), (r"a|b", "b", "b"),
    ],
)  # fmt: skip
def test_first_matches(pattern: str, text: str, found: str) -> None:
    groups = compile_regex(pattern).groups(text)
    assert groups is not None
    assert groups[0] == found


@pytest.mark.parametrize(
    "pattern",
    ["(", ")", "[", "a**", "a++", r"\8", "(?<=a)b", "(?P=n)", "x{2}{3}", "\\"],
)
def test_wrong_expressions(pattern: str) -> None:
    with pytest.raises(RegexError, match="error parsing regexp"):
        compile_regex(pattern)


@given(st.text(alphabet="ab()[]{}\\^$.*+?|-:=!<>Pdswpz0129,\n", max_size=20))
def test_any_expression(pattern: str) -> None:
    with contextlib.suppress(RegexError):
        compile_regex(pattern).groups("ab-[]")
