"""Each program loads all registrations from the other's client ``data_dir``."""

import signal
import socket

import client_registrations as registrations
import pytest
from differential.servers import is_consul_1_22
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_new_consul]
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


@pytest.mark.parametrize(
    ("first", "second"), [(RunningAgent, NewConsul), (NewConsul, RunningAgent)]
)
def test_every_kind_of_service_and_check_carries_over(
    agents, tmp_path, monkeypatch, first, second
):
    if not is_consul_1_22():
        pytest.skip("CONSUL_NEW is older than 1.22")
    monkeypatch.setenv("DOCKER_HOST", registrations.DOCKER_HOST)
    server = agents("-dev", node="server", kind=NewConsul)
    flags = (
        f"-data-dir={tmp_path / 'data'}",
        f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
        "-enable-script-checks",
        "-hcl=enable_central_service_config = false",
    )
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
