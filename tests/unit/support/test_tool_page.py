"""The status page of the tools: HTTP, addresses, Prometheus' text."""

from __future__ import annotations

import math
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from system_features import can_bind

from pyconsul_support.runtime.addresses import split_address
from pyconsul_support.runtime.exits import ToolError
from pyconsul_support.runtime.prometheus import Metric, exposition
from pyconsul_support.runtime.status import StatusPage, StatusResponse
from pyconsul_support.runtime.status_http import StatusServer, respond
from pyconsul_toolkit.status_command import fetch_status


def find(path: str, host: str) -> StatusResponse:
    return (200, "text/plain", host.encode()) if path == "/a" else (404, "x", b"none")


@pytest.mark.parametrize(
    ("head", "status", "body"),
    [
        ("GET /a?b HTTP/1.1\r\nhOST: here:1 \r\n\r\n", b"200 OK", b"here:1"),
        ("HEAD /a HTTP/1.1\r\nHost: here\r\n\r\n", b"200 OK", b""),
        ("GET /b HTTP/1.0\r\n\r\n", b"404 Not Found", b"none"),
        ("POST /a HTTP/1.1\r\n\r\n", b"405 Method Not Allowed", b"only GET\n"),
        ("nonsense\r\n\r\n", b"400 Bad Request", b"malformed request\n"),
        ("GET /a HTTP/2\r\n\r\n", b"400 Bad Request", b"malformed request\n"),
    ],
)
def test_a_response(head: str, status: bytes, body: bytes) -> None:
    first, _, answer = respond(head.encode(), find).partition(b"\r\n")
    assert first == b"HTTP/1.1 " + status
    assert answer.partition(b"\r\n\r\n")[2] == body


def test_addresses() -> None:
    assert split_address("unix:s") == split_address("unix://s") == ("s", "", 0)
    assert split_address("unix:///run/s") == ("/run/s", "", 0)
    assert split_address(":80") == split_address("80") == ("", "127.0.0.1", 80)
    assert split_address("[::1]:80") == ("", "::1", 80)
    for wrong in ("", "host", "host:http", "host:-1", "host:65536"):
        with pytest.raises(ValueError, match="is not HOST:PORT"):
            split_address(wrong)


@contextmanager
def serving(address: str) -> Iterator[int]:
    server = StatusServer(address, StatusPage(list, dict, str))
    port = server.start()
    try:
        yield port
    finally:
        server.stop()


def test_a_socket_is_the_owners_alone_and_no_file_is_taken_for_one(
    tmp_path: Path,
) -> None:
    path = tmp_path / "s"
    path.write_text("mine")
    with pytest.raises(ToolError, match=f"status page at unix:{path}: .*in use"):
        StatusServer(f"unix:{path}", StatusPage(list, dict, str)).start()
    assert path.read_text() == "mine"
    path.unlink()
    with socket.socket(socket.AF_UNIX) as left_over:
        left_over.bind(str(path))
    with serving(f"unix:{path}"):
        assert path.stat().st_mode & 0o777 == 0o600
    assert not path.exists()


@pytest.mark.skipif(not can_bind("::1"), reason="no IPv6")
def test_addresses_of_both_kinds() -> None:
    with serving("[::1]:0") as port:
        assert fetch_status(f"[::1]:{port}") == {}
    with serving("[::]:0") as port:
        assert fetch_status(f"[::]:{port}") == fetch_status(f"127.0.0.1:{port}") == {}


def test_a_client_that_says_nothing_holds_up_neither_others_nor_the_end() -> None:
    with serving("127.0.0.1:0") as port:
        silent = socket.create_connection(("127.0.0.1", port))
        with socket.create_connection(("127.0.0.1", port), 20) as asks:
            asks.sendall(b"GET /ready HTTP/1.1\r\n\r\n")
            assert asks.recv(100).startswith(b"HTTP/1.1 200 OK")
    with silent:
        assert silent.recv(1) == b""


def test_metrics_as_text() -> None:
    labels = (("a-b", 'c"\\\n'),)
    samples = [
        Metric("plain", "counter", "Text.", 3.0),
        Metric("with.dots", "summary", "More.", math.nan, labels),
        Metric("with.dots", "summary", "More.", 12345678.25, labels, "_sum"),
    ]
    assert exposition(samples, "x_") == (
        "# HELP x_plain Text.\n# TYPE x_plain counter\nx_plain 3\n"
        "# HELP x_with_dots More.\n# TYPE x_with_dots summary\n"
        'x_with_dots{a_b="c\\"\\\\\\n"} NaN\n'
        'x_with_dots_sum{a_b="c\\"\\\\\\n"} 12345678.25\n'
    )
