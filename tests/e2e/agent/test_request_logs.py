"""The debug level logs each HTTP and DNS request, without secrets."""

import contextlib
import http.client
import socket
import uuid

import pytest
from dnslib import DNSRecord
from polling import eventually

from pyconsul.testing import run_agent
from pyconsul_client.errors import ApiError

ROOT = "management-secret"


@pytest.mark.parametrize("level", ["debug", "info"])
def test_each_request_is_logged_without_secrets(level):
    with contextlib.ExitStack() as stack:
        agent = stack.enter_context(
            run_agent(f"-log-level={level}", token=ROOT, process=True)
        )
        agent.request("PUT", "/v1/kv/cached", b"1")
        for _ in range(3):  # The response is cached before the monitor starts.
            agent.request("GET", "/v1/kv/cached")
        monitor = http.client.HTTPConnection(agent.address, timeout=30)
        stack.callback(monitor.close)
        monitor.request("GET", f"/v1/agent/monitor?loglevel=debug&token={ROOT}")
        stream = monitor.getresponse()

        secret = str(uuid.uuid4())
        paths = [
            "/v1/kv/cached",
            f"/v1/kv/cached?token={ROOT}",
            f"/v1/kv/{ROOT}",
            f"/v1/kv/{secret}?dc=dc1&note={secret}",
            f"/v1/acl/token/{secret}",
            "/v1/acl/info/legacy-secret",
            "/v1/kv/a%3Ftoken=encoded-secret",
            "/ui/oidc/callback?code=sso-secret",
            "/v1/kv/a%0A[ERROR]%ff",
        ]
        for path in paths * 4:
            with contextlib.suppress(ApiError):
                agent.request("GET", path)
        for tcp in (False, False, False, True):
            for name in ("7f000001.addr.dc1.consul", f"{secret}.query.consul"):
                DNSRecord.question(name).send(*agent.dns_address, tcp=tcp, timeout=30)
        with socket.create_connection(("127.0.0.1", agent.ports["http"])) as gone:
            target = f"/v1/kv/gone?index=99999&token={ROOT}"
            gone.sendall(f"GET {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode())

        text = ""
        while "/v1/kv/gone" not in text:
            text += next(stream).decode()
        lines = [line for line in text.splitlines() if "agent/monitor" not in line]
        assert sum("Request finished" in line for line in lines) == 4 * len(paths) + 1
        assert text.count("method=GET url=/v1/kv/cached from=127.0.0.1:") == 8
        assert "status=499" in lines[-1]
        assert text.count("name=7f000001.addr.dc1.consul type=A rcode=NOERROR") == 4
        assert text.count("client=127.0.0.1 client_network=tcp") == 2
        for hidden in ("-secret", secret[9:], "\n[ERROR]"):
            assert hidden not in text + agent.log
        if level == "debug":
            eventually(lambda: agent.log.count("GET url=/v1/kv/cached ") == 11)
        else:
            assert "[DEBUG]" not in agent.log
