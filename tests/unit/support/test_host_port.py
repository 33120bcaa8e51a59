"""Hosts and ports in one text."""

from __future__ import annotations

import pytest

from pyconsul_support.formats.host_port import (
    join_host_port,
    partition_host_port,
    split_host_port,
)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("10.0.0.1:8300", "10.0.0.1", 8300),
        ("[::1]:8300", "::1", 8300),
        (":80", "", 80),
    ],
)
def test_with_a_port(text: str, host: str, port: int) -> None:
    assert split_host_port(text) == split_host_port(text, 53) == (host, port)


@pytest.mark.parametrize("text", ["::1", "[::1]", "1.1.1.1", "a:http", "a:65536"])
def test_without_a_port(text: str) -> None:
    assert split_host_port(text, 53) == (text.strip("[]"), 53)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "missing port in address"),
        ("host", "missing port in address"),
        ("host:", "address : invalid port"),
        ("host:http", "address http: invalid port"),
        ("host:-1", "address -1: invalid port"),
        ("host:65536", "address 65536: invalid port"),
    ],
)
def test_errors(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        split_host_port(text)


def test_brackets() -> None:
    assert join_host_port("::1", 80) == "[::1]:80"
    assert join_host_port("web.example", 80) == "web.example:80"


@pytest.mark.parametrize(
    ("address", "host", "port"),
    [
        ("web", "web", None),
        ("web:", "web", ""),
        ("web:http", "web", "http"),
        ("::1", "::1", None),
        ("[::1]", "::1", None),
        ("[::1]:80", "::1", "80"),
    ],
)
def test_a_port_is_divided_from_its_host(
    address: str, host: str, port: str | None
) -> None:
    assert partition_host_port(address) == (host, port)


@pytest.mark.parametrize("address", ["[::1", "[::1]80"])
def test_a_bracket_that_is_not_closed_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match=r"missing '\]' in address"):
        partition_host_port(address)
