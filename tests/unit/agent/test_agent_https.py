"""HTTPS of an agent: certificates on both sides, new ones, and wrong callers."""

from __future__ import annotations

import contextlib
import http.client
import shutil
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
from certificates import server_files
from polling import until
from running_agent import free_port

from pyconsul.net.tls import TlsFiles
from pyconsul.testing import Agent, run_agent
from pyconsul_client.errors import ApiError

PATH = "/v1/status/leader"


@contextlib.contextmanager
def asked(port: int, context: ssl.SSLContext) -> Iterator[http.client.HTTPSConnection]:
    """Give a connection that has had an answer."""
    connection = http.client.HTTPSConnection(
        "127.0.0.1", port, timeout=10, context=context
    )
    with contextlib.closing(connection):
        ask(connection)
        yield connection


def ask(connection: http.client.HTTPConnection) -> None:
    connection.request("GET", PATH)
    answer = connection.getresponse()
    assert (answer.status, answer.read()[:1]) == (200, b'"')


def trusting(files: TlsFiles) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=files.ca_file)


def serial(port: int, context: ssl.SSLContext) -> str:
    """Return which certificate a new connection is shown."""
    with asked(port, context) as connection:
        return connection.sock.getpeercert()["serialNumber"]


def settings(files: TlsFiles, port: int, **more: object) -> dict[str, object]:
    return {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "ports": {"https": port},
        **more,
    }


def test_new_certificates_end_no_connection(tmp_path: Path) -> None:
    first, second = server_files(tmp_path, "dc1", "dc2")
    port = free_port()
    context = trusting(first)
    with (
        run_agent(settings=settings(first, port)) as agent,
        asked(port, context) as old,
    ):
        before = serial(port, context)
        shutil.copy(second.cert_file, first.cert_file)
        refuses_the_pair(agent)
        until(lambda: "keeping the current ones" in agent.log)
        assert serial(port, context) == before
        shutil.copy(second.key_file, first.key_file)
        until(lambda: serial(port, context) != before)
        ask(old)


def refuses_the_pair(agent: Agent) -> None:
    with pytest.raises(ApiError, match=r"Failed to load cert/key pair: .*mismatch"):
        agent.request("PUT", "/v1/agent/reload")


def test_who_may_come_in(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")
    port = free_port()
    wanted = settings(files, port, verify_incoming_https=True)
    with run_agent(settings=wanted) as agent:
        gauges = agent.request("GET", "/v1/agent/metrics")["Gauges"]
        assert any(one["Name"].endswith("agent.tls.cert.expiry") for one in gauges)
        context = trusting(files)
        with pytest.raises(OSError, match=r"(?i)certificate.required|reset|closed"):
            serial(port, context)
        until(lambda: "rejected: it presented no certificate" in agent.log)
        with pytest.raises(OSError, match=r"unable to get local issuer|self.signed"):
            serial(port, ssl.create_default_context())
        until(lambda: "rejected by the client: it does not trust the" in agent.log)
        context.load_cert_chain(files.cert_file, files.key_file)
        assert serial(port, context)
        plain = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        with contextlib.closing(plain):
            plain.request("GET", PATH)
            answer = plain.getresponse()
            assert answer.status == 400
            assert answer.read() == b"Client sent an HTTP request to an HTTPS server.\n"
