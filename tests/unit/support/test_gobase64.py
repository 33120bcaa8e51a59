"""Base64 that Go refuses, and where it says that it stops to be some."""

from __future__ import annotations

import pytest

from pyconsul_support.formats.gobase64 import URL, decode


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("", b""),
        ("aGk=", b"hi"),
        ("aG\nk\r\n=\n", b"hi"),
        ("aG9=", b"ho"),  # Bits too many are nothing.
        (b"+/+/", b"\xfb\xff\xbf"),
    ],
)
def test_what_is_base64_is_read(text: str | bytes, value: bytes) -> None:
    assert decode(text) == value


def test_the_alphabet_of_urls_is_another() -> None:
    assert decode("-_-_", URL) == b"\xfb\xff\xbf"
    with pytest.raises(ValueError, match="byte 0"):
        decode("+/+/", URL)


@pytest.mark.parametrize(
    ("text", "at"),
    [
        ("a", 0),
        ("abc", 0),
        ("abcdefg", 4),
        ("=", 0),
        ("a=", 1),
        ("ab=", 3),
        ("ab=c", 2),
        ("ab==c", 4),
        ("abc==", 4),
        ("abc=d", 4),
        ("abcd=", 4),
        ("ab*d", 2),
        ("abcd*", 4),
        ("a b=", 1),
        ("abcdü", 4),
    ],
)
def test_what_is_none_is_refused_where_go_refuses_it(text: str, at: int) -> None:
    """Observed: Consul 1.8.7, ``kv put -base64``."""
    with pytest.raises(ValueError, match=f"^illegal base64 data at input byte {at}$"):
        decode(text)
