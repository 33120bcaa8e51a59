"""Writes that pages of other sites have a browser send."""

from __future__ import annotations

import pytest
from http_fakes import FakeCaller, ask, make_http_app

from pyconsul.http.routing import Response

HOST = b"127.0.0.1:8500"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({b"origin": b"http://127.0.0.1:8500"}, 200),
        ({b"origin": b"https://consul.lan", b"sec-fetch-site": b"same-origin"}, 200),
        ({b"origin": b"http://evil.example"}, 403),
        ({b"origin": b"null"}, 403),
        ({b"origin": b"http://localhost:3000", b"sec-fetch-site": b"same-site"}, 403),
        ({b"origin": b"http://127.0.0.1:8500", b"sec-fetch-site": b"cross-site"}, 403),
    ],
)
def test_who_may_write(headers: dict[bytes, bytes], status: int) -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    answer = ask(app, "PUT /v1/kv/a", b"1", {b"host": HOST} | headers)
    assert answer.status == status
    assert bool(caller.calls) == (status == 200)
    assert ask(app, "GET /v1/kv/a", b"", {b"host": HOST} | headers).status != 403


@pytest.mark.parametrize(
    ("origin", "remote", "status"),
    [
        ("http://rebound.example:8500", "127.0.0.1", 403),
        ("http://rebound.example", "::1", 403),
        # Names of the own network, and those that a certificate vouches for.
        ("http://consul.corp.example:8500", "10.0.0.9", 200),
        ("https://consul.corp.example", "127.0.0.1", 200),
        ("http://web.service.consul:8500", "127.0.0.1", 200),
        ("http://consul:8500", "127.0.0.1", 200),
        ("http://[::1]:8500", "::1", 200),
        ("http://127.0.0.1:8500", "127.0.0.1", 200),
    ],
)
def test_a_name_that_is_made_to_mean_this_machine(
    origin: str, remote: str, status: int
) -> None:
    app = make_http_app(FakeCaller())
    headers = {b"origin": origin.encode(), b"host": origin.partition("://")[2].encode()}
    request = app.open("PUT", b"/v1/kv/a", headers, remote)
    answer = app.handle(request)
    assert isinstance(answer, Response)
    assert answer.status == status


def test_an_origin_that_answers_name_may_write() -> None:
    allowed = {"access-control-allow-origin": "http://tools.lan"}
    app = make_http_app(FakeCaller(), response_headers=allowed)
    for origin, status in ((b"http://tools.lan", 200), (b"http://other.lan", 403)):
        headers = {b"host": HOST, b"origin": origin}
        assert ask(app, "PUT /v1/kv/a", b"1", headers).status == status


@pytest.mark.parametrize(
    ("host", "more", "remote", "status"),
    [
        (b"rebound.example:8500", {}, "127.0.0.1", 403),
        (b"rebound.example:8500", {}, "10.0.0.9", 404),
        (b"localhost:8500", {}, "127.0.0.1", 404),
        # A proxy on this machine with TLS towards the browser.
        (b"consul.example", {b"sec-fetch-site": b"same-origin"}, "127.0.0.1", 404),
        (b"tools.example", {}, "127.0.0.1", 404),  # named in the settings
    ],
)
def test_reads_by_a_name_that_is_made_to_mean_this_machine(
    host: bytes, more: dict[bytes, bytes], remote: str, status: int
) -> None:
    allowed = {"Access-Control-Allow-Origin": "http://tools.example"}
    app = make_http_app(FakeCaller(), response_headers=allowed)
    program = {b"host": host, b"user-agent": b"Go-http-client/1.1"}
    browser = program | more | {b"accept-language": b"en"}
    for headers, expected in ((program, 404), (browser, status)):
        answer = app.handle(app.open("GET", b"/v1/kv/a", headers, remote))
        assert isinstance(answer, Response)
        assert answer.status == expected


def test_a_program_of_node_reads_by_any_name() -> None:
    headers = {
        b"host": b"consul.example.com:8500",
        b"accept-language": b"*",
        b"sec-fetch-mode": b"cors",
    }
    request = make_http_app().open("GET", b"/v1/kv/a", headers, "127.0.0.1")
    answer = make_http_app().handle(request)
    assert isinstance(answer, Response)
    assert answer.status == 404
