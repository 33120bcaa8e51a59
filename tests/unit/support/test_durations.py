"""Durations are read and written as Go does it."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_client import goflags
from pyconsul_support.formats.durations import (
    format_duration,
    parse_duration,
    parse_seconds,
)

NANOSECONDS_MAX = (1 << 63) - 1


@pytest.mark.parametrize(
    ("text", "nanoseconds"),
    [
        ("0", 0),
        ("-0", 0),
        ("1h30m", 5400 * 10**9),
        ("1.5h", 5400 * 10**9),
        ("-300ms", -300 * 10**6),
        ("+1us1µs1μs", 3000),
        (".5s5.ns", 500_000_005),
        ("0.1ns", 0),
        ("9223372036854775807ns", NANOSECONDS_MAX),
    ],
)
def test_values(text: str, nanoseconds: int) -> None:
    assert parse_duration(text) == nanoseconds


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "invalid duration"),
        ("-", "invalid duration"),
        (".s", "invalid duration"),
        ("s", "invalid duration"),
        ("9223372036854775808ns", "invalid duration"),
        ("9" * 5000 + "s", "invalid duration"),
        ("10", "missing unit in duration"),
        ("1.2.3s", "missing unit in duration"),
        ("1d", 'unknown unit "d" in duration'),
        ("1 s", 'unknown unit " s" in duration'),
    ],
)
def test_errors(text: str, error: str) -> None:
    whole = re.escape(f'time: {error} "{text}"')
    with pytest.raises(ValueError, match=f"^{whole}$"):
        parse_duration(text)


@pytest.mark.parametrize(
    ("nanoseconds", "text"),
    [
        (0, "0s"),
        (72 * 3600 * 10**9, "72h0m0s"),
        (1_500_000_000, "1.5s"),
        (-200_000_000, "-200ms"),
        (1_001, "1.001µs"),
        (7, "7ns"),
    ],
)
def test_texts(nanoseconds: int, text: str) -> None:
    assert format_duration(nanoseconds) == text


def test_seconds() -> None:
    assert parse_seconds("1m300ms") == goflags.parse_duration("1m300ms") == 60.3


@given(st.integers(-NANOSECONDS_MAX, NANOSECONDS_MAX))
def test_what_is_written_is_read_back(nanoseconds: int) -> None:
    assert parse_duration(format_duration(nanoseconds)) == nanoseconds
