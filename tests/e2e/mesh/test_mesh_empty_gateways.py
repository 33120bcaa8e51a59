"""Real Envoys become ready as gateways that have no services."""

import socket

import pytest
from mesh_proxies.real_envoy import ENVOY, envoys, wait_for_response
from running_agent import free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")


@pytest.mark.parametrize("is_agentless", [False, True], ids=["agent", "agentless"])
@pytest.mark.parametrize("kind", ["terminating", "mesh", "ingress", "api"])
def test_a_gateway_without_services_becomes_ready(agent, tmp_path, kind, is_agentless):
    port, admin = free_port(), free_port()
    service = {"Kind": f"{kind}-gateway", "Address": "127.0.0.1", "Port": port}
    flags, local = [], service | {"Name": "edge"}
    if is_agentless:
        service |= {"ID": "edge", "Service": "edge"}
        node = {"Node": "pods", "Address": "127.0.0.1", "Service": service}
        assert agent.request("PUT", "/v1/catalog/register", node)[0] == 200
        # Like consul-dataplane, name the node. The local service is for the bootstrap.
        flags = ["--config-yaml", "node: {metadata: {node_name: pods}}"]
        local["Port"] = free_port()
    assert agent.request("PUT", "/v1/agent/service/register", local)[0] == 200
    address = f"127.0.0.1:{agent.ports['http']}"
    with envoys(tmp_path, address, envoy_flags=flags) as start:
        start("-proxy-id=edge", f"-admin-bind=127.0.0.1:{admin}")
        wait_for_response(admin, "/ready", "localhost", "LIVE\n")
        if kind in ("terminating", "mesh"):
            socket.create_connection(("127.0.0.1", port), 10).close()
