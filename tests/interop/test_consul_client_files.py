"""Each program loads all registrations from the other's client ``data_dir``."""

import json
import signal
import socket

import client_registrations as registrations
import pytest
from deployment.releases import is_in_history, programs_of
from differential.servers import is_consul_1_22
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent

pytestmark = pytest.mark.interop
TLS_HANDSHAKE = b"\x16"
# The results change, and each program adds what it derives in its own way.
DERIVED = {"Status", "Output", "ExposedPort", "consul-virtual"}


def set_fields(value):
    if isinstance(value, list):
        return [*map(set_fields, value)]
    if not isinstance(value, dict):
        return value
    fields = {name: set_fields(value[name]) for name in value.keys() - DERIVED}
    return {name: item for name, item in fields.items() if item}


def registered(client):
    paths = ("services", "checks")
    return {path: set_fields(client.get(f"/v1/agent/{path}")) for path in paths}


def client_flags(folder, server):
    return (
        f"-data-dir={folder / 'data'}",
        f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
        "-enable-script-checks",
        "-hcl=enable_central_service_config = false",
    )


@needs_new_consul
@pytest.mark.parametrize(
    ("first", "second"), [(RunningAgent, NewConsul), (NewConsul, RunningAgent)]
)
def test_every_kind_of_service_and_check_carries_over(
    agents, tmp_path, monkeypatch, first, second
):
    if not is_consul_1_22():
        pytest.skip("CONSUL_NEW is older than 1.22")
    monkeypatch.setenv("DOCKER_HOST", registrations.DOCKER_HOST)
    flags = client_flags(tmp_path, agents("-dev", node="server", kind=NewConsul))
    client = agents(*flags, node="client", kind=first)
    for path, body in registrations.requests():
        client.put(f"/v1/agent/{path}", body)
    with socket.socket() as target:
        target.bind(("127.0.0.1", 0))
        # No API shows that this check uses TLS by default.
        pinged = {"H2PING": f"127.0.0.1:{target.getsockname()[1]}", "Interval": "1s"}
        client.put("/v1/agent/check/register", {"Name": "pinged"} | pinged)
        before = registered(client)
        client.stop(signal.SIGKILL)
        target.listen()
        target.settimeout(60)
        client = agents(*flags, node="client", kind=second)
        with target.accept()[0] as connection:
            assert connection.recv(1) == TLS_HANDSHAKE
    assert registered(client) == before
    assert client.get("/v1/agent/checks")["ttl"]["Output"] == "said"


@needs_new_consul
def test_the_status_names_what_consul_drops(agents, tmp_path):
    flags = client_flags(tmp_path, agents("-dev", node="server"))
    client = agents(*flags, node="client")
    script, http = registrations.CHECKS["script"], registrations.CHECKS["http"]
    checks = [
        script | {"CheckID": "tagging", "AllowedTags": ["a"]},
        script | {"CheckID": "weighting", "AllowedWeights": [1, 5]},
        http | {"CheckID": "expecting", "ExpectedStatus": [401]},
        {"CheckID": "systemd", "OSService": "none.service", "Interval": "1h"},
    ]
    proxy = {"DestinationServiceName": "web", "MutualTLSMode": "strict"}
    for service in (
        {"Name": "web", "Checks": checks},
        {"Name": "tls-mode", "Kind": "connect-proxy", "Port": 81, "Proxy": proxy},
    ):
        client.put("/v1/agent/service/register", service)

    def ids():
        return {name for records in registered(client).values() for name in records}

    before = ids()
    status = client.run("migrate", "status", "-rollback", "-format=json")
    findings = json.loads(status.stdout)["Restart"]
    client.stop(signal.SIGKILL)
    client = agents(*flags, node="client", kind=NewConsul)
    dropped = " ".join(text for text in findings if "Consul drops" in text)
    assert before - ids() == {name for name in before if name in dropped}
    assert ids() == {"web", "expecting"}
    assert any("expecting" in text for text in findings)


@pytest.mark.repetition(
    of="test_named_ports_are_stored_and_rewritten_as_consul_stores_them"
)
@pytest.mark.skipif(
    not is_in_history("0.11"), reason="the Git history lacks the previous release"
)
@pytest.mark.timeout(600)
def test_0_11_keeps_the_default_port_of_a_service_with_ports(agents, tmp_path):
    class Previous(RunningAgent):
        PROGRAM = tuple(programs_of("0.11").command(["pyconsul"]))

    flags = client_flags(tmp_path, agents("-dev", node="server"))
    client = agents(*flags, node="client")
    service = {"Name": "web"} | registrations.SERVICES["ports-address"]
    client.put("/v1/agent/service/register", service)
    before = client.get("/v1/agent/services")
    client.stop(signal.SIGKILL)
    client = agents(*flags, node="client", kind=Previous)
    assert client.get("/v1/agent/services") == before
    assert before["web"]["Port"] == 8080
