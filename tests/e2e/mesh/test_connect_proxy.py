"""Two services that speak HTTP through the built-in proxy, and who may."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import subprocess
import sys
import urllib.request
from functools import partial
from pathlib import Path

import polling
import pytest
from running_agent import RunningAgent, free_port

ENVOY = Path(sys.executable).with_name("envoy")


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    running = RunningAgent(tmp_path_factory.mktemp("agent"), "-dev")
    yield running
    running.stop()


@contextlib.contextmanager
def proxy(agent, folder, *flags):
    """Run a proxy; gives its log."""
    log = folder / f"{'-'.join(flags[:2]).strip('-')}.log"
    address = f"-http-addr=127.0.0.1:{agent.ports['http']}"
    words = [*agent.PROGRAM, "connect", "proxy", address, *flags]
    with open(log, "wb") as file:
        process = subprocess.Popen(words, stdout=file, stderr=subprocess.STDOUT)
    try:
        yield log
    finally:
        process.terminate()
        assert process.wait(20) == 0, log.read_text()


def ask(port):
    """Return what the service behind an upstream's port answers, None for nothing."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        url = f"http://127.0.0.1:{port}/v1/kv/hello?raw"
        return urllib.request.urlopen(url, timeout=5).read()


until = partial(polling.until, seconds=30)


def test_an_intention_ends_what_is_open_and_refuses_what_is_new(agent, tmp_path):
    # The agent's own HTTP is the service; any would do.
    agent.put("/v1/kv/hello", b"through the mesh")
    public, up, metrics = free_port(), free_port(), free_port()
    sidecar = {
        "Port": public,
        "Checks": [{"Name": "up", "TTL": "1h", "Status": "passing"}],
    }
    api = {"Name": "api", "Port": agent.ports["http"]}
    agent.put(
        "/v1/agent/service/register", {**api, "Connect": {"SidecarService": sidecar}}
    )
    serving = proxy(
        agent,
        tmp_path,
        "-proxy-id=api-sidecar-proxy",
        "-log-json",
        f"-metrics-addr=127.0.0.1:{metrics}",
    )
    with serving as log, proxy(agent, tmp_path, "-service=web", f"-upstream=api:{up}"):
        assert until(lambda: ask(up)) == b"through the mesh"
        assert ask(public) is None  # not without TLS

        with socket.create_connection(("127.0.0.1", up), timeout=20) as kept:
            kept.sendall(b"GET /v1/kv/hello?raw HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b"through" in until(lambda: kept.recv(4096))
            intention = "/v1/connect/intentions/exact?source=web&destination=api"
            agent.put(intention, {"Action": "deny"})
            with contextlib.suppress(ConnectionResetError):
                assert kept.recv(4096) == b""
        assert ask(up) is None

        address = f"http://127.0.0.1:{metrics}/metrics"
        text = urllib.request.urlopen(address, timeout=5).read().decode()
        for name in ("cut", "denied"):
            labels = '{source="web",destination="api"} 1'
            assert f"pyconsul_proxy_{name}_total{labels}\n" in text
        lines = [line for line in log.read_text().splitlines() if line[:1] == "{"]
        denials = [one for one in map(json.loads, lines) if one.get("reason")]
        assert [(one["source"], one["service"]) for one in denials] == [
            ("web", "api")
        ] * 2
        assert "default/web => default/api" in denials[0]["reason"]

        agent.put(intention, {"Action": "allow"})
        assert until(lambda: ask(up)) == b"through the mesh"


def test_a_failing_watch_is_in_the_metrics_until_it_recovers(agent, tmp_path):
    address = f"127.0.0.1:{free_port()}"

    def metrics():
        with urllib.request.urlopen(f"http://{address}/metrics") as response:
            return response.read().decode()

    with proxy(agent, tmp_path, "-proxy-id=late", f"-metrics-addr={address}") as log:
        until(lambda: "Watch errored: path=/v1/agent/service/late" in log.read_text())
        until(lambda: "pyconsul_proxy_operations_failing 1\n" in metrics())
        service = {"Kind": "connect-proxy", "Name": "late", "Port": free_port()}
        service["Proxy"] = {"DestinationServiceName": "other"}
        url = f"http://127.0.0.1:{agent.ports['http']}/v1/agent/service/register"
        body = json.dumps(service).encode()
        urllib.request.urlopen(urllib.request.Request(url, body, method="PUT")).close()
        until(lambda: 'failures{operation="watch"} 0\n' in metrics(), seconds=90)


def test_a_proxy_told_by_flags_registers_itself(agent, tmp_path):
    port = free_port()
    flags = (
        "-service=db",
        f"-service-addr=127.0.0.1:{agent.ports['http']}",
        f"-listen=:{port}",
        "-register",
        "-register-id=one",
    )
    with proxy(agent, tmp_path, *flags):
        agent.eventually("/v1/health/connect/db?passing", bool)
        found = agent.get("/v1/agent/service/db-proxy-one")
        assert (found["Address"], found["Port"]) == ("127.0.0.1", port)
    assert "db-proxy-one" not in agent.get("/v1/agent/services")


@pytest.mark.skipif(not ENVOY.exists(), reason="there is no Envoy")
def test_a_sidecar_is_found_healthy_where_it_listens(tmp_path):
    agent = RunningAgent(tmp_path, "-dev", "-bind=127.0.0.2")
    try:
        for name, address in (("there", ""), ("placed", "127.0.0.3")):
            sidecar = {"SidecarService": {"Port": free_port()}}
            service = {"Name": name, "Address": address, "Port": 9, "Connect": sidecar}
            agent.put("/v1/agent/service/register", service)
        with (
            proxy(agent, tmp_path, "-sidecar-for=there"),
            proxy(agent, tmp_path, "-sidecar-for=placed"),
        ):
            for name in ("there", "placed"):
                agent.eventually(f"/v1/health/connect/{name}?passing", bool, 25)
    finally:
        agent.stop()


def test_envoy_and_the_built_in_proxy_work_both_ways(agent, tmp_path):
    agent.put("/v1/kv/hello", b"of both kinds")
    ways = {}
    for name, other in (("left", "right"), ("right", "left")):
        ways[name] = free_port()
        upstream = {"DestinationName": other, "LocalBindPort": ways[name]}
        sidecar = {
            "Port": free_port(),
            "Address": "127.0.0.1",
            "Checks": [{"Name": "up", "TTL": "1h", "Status": "passing"}],
            "Proxy": {"Upstreams": [upstream]},
        }
        service = {"Name": name, "Port": agent.ports["http"]}
        service["Connect"] = {"SidecarService": sidecar}
        agent.put("/v1/agent/service/register", service)
    words = [*agent.PROGRAM, "connect", "envoy", "-sidecar-for=right"]
    words += [f"-http-addr=127.0.0.1:{agent.ports['http']}", f"-envoy-binary={ENVOY}"]
    words += [f"-admin-bind=127.0.0.1:{free_port()}", "--", "--concurrency", "1"]
    with open(tmp_path / "envoy.log", "wb") as log:
        envoy = subprocess.Popen(words, stdout=log, stderr=log)
    try:
        with proxy(agent, tmp_path, "-sidecar-for=left"):
            for port in ways.values():
                assert until(lambda port=port: ask(port)) == b"of both kinds"
    finally:
        envoy.kill()
        envoy.wait()
