"""Requests that need no parser: only those that the parser would read alike."""

from __future__ import annotations

import pytest

from pyconsul.http.wire.header_cache import MAX_HEAD, HeaderCache

LINES = b"Host: a\r\nContent-Length: 2\r\n\r\n"
HEADERS = {b"host": b"a", b"content-length": b"2"}


def known() -> HeaderCache:
    heads = HeaderCache()
    heads.learn(b"PUT /v1/kv/a HTTP/1.1\r\n" + LINES + b"xy", HEADERS, 2)
    return heads


def test_the_same_lines_after_another_first_one_are_known() -> None:
    found = known().find(b"DELETE /v1/kv/b%20c?recurse HTTP/1.1\r\n" + LINES + b"\r\n")
    assert found == ("DELETE", b"/v1/kv/b%20c?recurse", HEADERS, b"\r\n")


@pytest.mark.parametrize(
    "data",
    [
        b"PUT /a HTTP/1.1\r\n" + LINES + b"x",  # more is to come
        b"PUT /a HTTP/1.1\r\n" + LINES + b"xyGET /",  # another one follows
        b"PUT /a HTTP/1.1\r\nX: 1\r\n" + LINES + b"xy",
        b"PUT /a HTTP/1.0\r\n" + LINES + b"xy",
        b"PUT /a b HTTP/1.1\r\n" + LINES + b"xy",
        b"PUT /a#b HTTP/1.1\r\n" + LINES + b"xy",
        b"PUT /\xe4 HTTP/1.1\r\n" + LINES + b"xy",
        b"PUT http://a/b HTTP/1.1\r\n" + LINES + b"xy",
        b"HEAD /a HTTP/1.1\r\n" + LINES + b"xy",
        b"put /a HTTP/1.1\r\n" + LINES + b"xy",
        b"PUT /a HTTP/1.1\r\n",
        b"",
    ],
)
def test_all_else_is_for_the_parser(data: bytes) -> None:
    assert known().find(data) is None


def test_long_heads_are_not_kept() -> None:
    heads = HeaderCache()
    lines = b"Host: a\r\nX: " + b"x" * MAX_HEAD + b"\r\n\r\n"
    heads.learn(b"GET /a HTTP/1.1\r\n" + lines, {}, 0)
    assert heads.find(b"GET /a HTTP/1.1\r\n" + lines) is None
