"""YAML is read and written as Go's yaml.v2 does it."""

# ruff: noqa: E501 (tables)
from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_support.formats.yaml_dump import Ordered, to_yaml
from pyconsul_support.formats.yaml_load import YamlError, parse_yaml


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("", {}), ("a: 1", {"a": 1}), ("- 1\n- b", [1, "b"]), ("x", "x"), ("3.5", 3.5),
        ("a:\n  b: c\n  d:\n  - 1\n  - 2\ne: ~", {"a": {"b": "c", "d": [1, 2]}, "e": None}),
        ("a:\n- b: 1\n  c: 2\n- b: 3", {"a": [{"b": 1, "c": 2}, {"b": 3}]}),
        ("- - 1\n  - 2\n- []", [[1, 2], []]),
        ("a: 'it''s'\nb: \"x\\ty\\u00e9\"\n'c d': \"#no\" # yes", {"a": "it's", "b": "x\tyé", "c d": "#no"}),
        ("a: [1, x y, {b: true, c: [null]}]\nb: {}", {"a": [1, "x y", {"b": True, "c": [None]}], "b": {}}),
        ("a: [1,\n  2]\nb: 2", {"a": [1, 2], "b": 2}),
        ("a: |\n  l1\n   l2\n\n  l3\nb: 1", {"a": "l1\n l2\n\nl3\n", "b": 1}),
        ("a: >-\n  x\n  y\n\n  z", {"a": "x y\nz"}), ("a: |+\n  x\n\n", {"a": "x\n\n"}),
        ("a: one\n  two\nb: c", {"a": "one two", "b": "c"}),
        ("---\n# c\na: http://x:1/y#z # c\n...\n", {"a": "http://x:1/y#z"}),
        ("a: &x {k: 1}\nb: *x\nc:\n  <<: *x\n  j: 2", {"a": {"k": 1}, "b": {"k": 1}, "c": {"k": 1, "j": 2}}),
        ("a: yes\nb: off\nc: 0x10\nd: 1_000\ne: -.inf\nf: 1e3\ng: 012", {"a": True, "b": False, "c": 16, "d": 1000, "e": float("-inf"), "f": 1000.0, "g": 10}),
        ("a: \"1\"\nb: 1.2.3\nc: -x\nd: -5", {"a": "1", "b": "1.2.3", "c": "-x", "d": -5}),
        ("- !!str 1\n- !!float 2\n- !<tag:x> 3\n- !!binary YQ==", ["1", 2.0, "3", "a"]),
        ("a:\n\nb:\n  - c:\n      d: e", {"a": None, "b": [{"c": {"d": "e"}}]}),
    ],
)  # fmt: skip
def test_yaml(text: str, value: object) -> None:
    assert parse_yaml(text) == value


@pytest.mark.parametrize(
    "text",
    ["a: b: c", "a: [1", "a: 1\n b: 2", "a: *x", "\ta: 1", "a: 1\na: 2",
     "'a", "a: 1\nb", "[" * 100, "@a", '"\\q"', "a: {b",
     "a: !!int x", "a: !!binary a", "<<: 1", "[a]: 1", "a: \x01", "\ud800"],
)  # fmt: skip
def test_wrong_yaml(text: str) -> None:
    with pytest.raises(YamlError, match="yaml: line"):
        parse_yaml(text)


def test_an_error_names_the_line() -> None:
    with pytest.raises(YamlError) as caught:
        parse_yaml("a: 1\nb: 2\nc: @")
    assert str(caught.value) == (
        "yaml: line 3: found character that cannot start any token"
    )


def test_aliases_count_for_what_they_stand_for() -> None:
    """A few lines would be a billion values, or a thousand levels."""
    wide = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n" + "".join(
        f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 10)
    )
    with pytest.raises(YamlError, match="line 6: over 1000000 values"):
        parse_yaml(wide)
    deep = "a0: &a0 x\n" + "".join(f"a{n}: &a{n} [*a{n - 1}]\n" for n in range(1, 100))
    with pytest.raises(YamlError, match="nested deeper than 60"):
        parse_yaml(deep)


def test_a_tag_makes_no_object() -> None:
    assert parse_yaml("!!python/object/apply:os.getcwd []") == []


@given(
    st.text(st.sampled_from("ab: -#'\"\n[]{}&*!|>%@`,?=~0.1\té\u2028\x85"), max_size=40)
)
def test_any_text_is_read_back_from_what_is_written(text: str) -> None:
    assert parse_yaml(to_yaml([text, "end"])) == [text, "end"]
    with contextlib.suppress(YamlError):
        parse_yaml(text)


def test_an_ordered_map_keeps_its_order() -> None:
    assert to_yaml(Ordered(b=1, a=2)) == "b: 1\na: 2"
    assert to_yaml({"b": 1, "a": 2}) == "a: 2\nb: 1"


def test_text_that_ends_like_a_document_stays_whole() -> None:
    assert to_yaml("a\n...\n") == "|\n  a\n  ..."


@pytest.mark.parametrize("text", ["0x_", "-0b_", "0o__"])
def test_a_base_prefix_without_digits_is_a_string(text: str) -> None:
    assert parse_yaml(text) == text


def test_binary_data_with_a_non_ascii_letter_is_a_yaml_error() -> None:
    with pytest.raises(YamlError, match="invalid base64"):
        parse_yaml("!!binary é")


def test_binary_data_ends_at_its_padding() -> None:
    assert parse_yaml("!!binary YQ==Yg==") == "a"
    assert parse_yaml("!!binary YWJj=YQ==") == "abca"
    assert parse_yaml("!!binary YW=Jj") == "abc"
    assert parse_yaml("!!binary |\n  YWJj\n  YQ=\n  =\n  x\n") == "abca"
