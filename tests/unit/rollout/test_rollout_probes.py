"""What counts as evidence: the agent's checks, and the fleet-wide probe."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs, urlsplit

import pytest
from fleet_probes import outcome

from pyconsul_client.records import AgentService
from pyconsul_toolkit.registration import Registration
from pyconsul_toolkit.rollout.health import AgentCheck, AgentChecks, Health
from pyconsul_toolkit.rollout.workers import proxy_of
from pyconsul_toolkit.workload_settings import RegisterBlock, RolloutHealthBlock

INCOMPLETE = "holds: Prometheus warns that the result is incomplete"
SERVICES = {"web-1": AgentService(id="web-1", service="web")}


def verdicts(results, own_check="", **check):
    """Return the verdict for each (time, status) of a check, after a change at 0."""
    checks = AgentChecks(RolloutHealthBlock({"service": "web"}), 0, own_check)
    node = AgentCheck(status="passing", interval="1h")
    return [
        checks.verdict(
            now,
            SERVICES,
            {"c": AgentCheck(service_id="web-1", status=status, **check), "disk": node},
        )
        for now, status in results
    ]


@pytest.mark.parametrize(
    ("check", "seconds"),
    [({"interval": "1m30s", "timeout": "2s"}, 92), ({"interval": "5s"}, 15), ({}, 40)],
)
@pytest.mark.parametrize("status", ["passing", "critical"])
def test_a_result_is_unknown_until_the_check_has_run_again(check, seconds, status):
    results = [(seconds - 0.1, status), (seconds, status)]
    assert verdicts(results, **check) == [None, status == "passing"]


def test_a_recovery_and_the_tools_own_check_count_immediately():
    assert verdicts([(1, "critical"), (2, "passing")], interval="1h") == [None, True]
    assert verdicts([(1, "passing")], own_check="c") == [True]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("true", "passed"),
        ("exit 1", "the fleet-wide probe's command exited with status 1"),
        (["sh", "-c", "exit 2"], "holds: the command failed"),
        (["/no/such/program"], "holds: the command cannot start"),
    ],
)
def test_only_status_1_of_the_command_is_a_failure(command, expected):
    command = ["sh", "-c", command] if isinstance(command, str) else command
    assert outcome(command=command).startswith(expected)


def vector(*values):
    result = [{"metric": {}, "value": [1.5, value]} for value in values]
    return {"status": "success", "data": {"resultType": "vector", "result": result}}


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, vector("0", "0.5"), "passed"),
        (200, vector("NaN", "+Inf"), "the fleet-wide query returned inf, above 0.5"),
        (200, vector("0", "NaN"), "holds: the query returned no data, or NaN"),
        (200, vector("x"), "holds: the query returned no instant vector or scalar"),
        (200, "<html>", "holds: the query returned no instant vector or scalar"),
        (200, vector("0") | {"warnings": ["a store is down"]}, INCOMPLETE),
        (200, vector("9") | {"isPartial": True}, INCOMPLETE),
        (200, vector("0") | {"warnings": ["PromQL info: not a counter"]}, "passed"),
        (503, vector("0"), "holds: Prometheus returned status 503"),
    ],
)
def test_responses_to_the_query(status, body, expected):
    targets = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            targets.append(urlsplit(self.path))
            content = json.dumps(body).encode()
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/thanos/"
        assert outcome(prometheus=url, query='a{b="&"} + 1', max=0.5) == expected
    assert targets[0].path == "/thanos/api/v1/query"
    assert parse_qs(targets[0].query) == {"query": ['a{b="&"} + 1']}


def test_the_query_uses_its_ca_and_the_present_token(tmp_path):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            is_allowed = self.headers["Authorization"] == "Bearer new"
            self.send_response_only(200 if is_allowed else 401)
            self.end_headers()
            self.wfile.write(json.dumps(vector("0")).encode())

    for words in ("ca create", "cert create -server"):
        argv = [sys.executable, "-m", "pyconsul.cli.main", "tls", *words.split()]
        subprocess.run(argv, cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    name, token = tmp_path / "dc1-server-consul-0", tmp_path / "token"
    context.load_cert_chain(f"{name}.pem", f"{name}-key.pem")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"https://127.0.0.1:{server.server_port}/?key=hidden"
        keys = {"prometheus": url, "query": "errors", "max": 0.5}
        untrusted = outcome(**keys)
        keys |= {"ca_file": f"{tmp_path}/consul-agent-ca.pem", "token_file": str(token)}
        results = [outcome(**keys)]
        for text in ("a\nb", "old", "new\n"):
            token.write_text(text)
            results.append(outcome(**keys))
        server.shutdown()
    assert ("certificate" in untrusted, "hidden" in untrusted) == (True, False)
    assert results[0].startswith(f"holds: cannot read {token}")
    assert results[1:] == [
        f"holds: {token} must contain one line with a token",
        "holds: Prometheus returned status 401",
        "passed",
    ]


def test_the_registrations_result_from_before_a_reload_does_not_count(tmp_path):
    async def measure():
        check = {"command": ["test", "!", "-e", str(tmp_path / "broken")]}
        block = RegisterBlock({"name": "web", "interval": 3600, "check": check})
        registration = Registration(block, None)
        registration.running(True)
        assert await registration.measure() == ""
        (tmp_path / "broken").touch()
        return await Health(
            RolloutHealthBlock({}), None, registration, time.time, time.time()
        ).measure()

    assert asyncio.run(measure()) is False


@pytest.mark.parametrize(
    ("command", "proxy"),
    [
        ("sudo -n /bin/systemctl reload haproxy.service", "haproxy"),
        ("kill -USR2 $(cat /run/haproxy.pid)", "haproxy"),
        ("nginx -t && service nginx reload || true", "nginx"),
        ("kill -s HUP $CHILD_PID", "nginx"),
        ("systemctl reload haproxy-3.2.service", "haproxy"),
        ("systemctl reload openresty", "nginx"),
        ("/usr/bin/openresty -s reload", "nginx"),
        ("systemctl reload haproxy-exporter", ""),
        ("kill -HUP $(cat /run/haproxy.pid)", ""),
        ("kill -HUP $(cat /run/nginx-exporter.pid)", ""),
        ("ssh edge systemctl reload nginx", ""),
        ("update-haproxy-maps", ""),
    ],
)
def test_only_the_reload_of_a_local_proxy_needs_a_new_worker(command, proxy):
    assert proxy_of(command) == proxy
