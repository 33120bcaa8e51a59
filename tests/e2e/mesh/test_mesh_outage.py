"""Traffic through real Envoys continues while all servers are down."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster
from mesh_proxies.real_envoy import (
    ENVOY,
    PASSING,
    Application,
    envoys,
    fetch,
    wait_for_response,
)
from running_agent import free_port

pytestmark = pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed")
OUTAGE_S = 60.0
ROOT = "11111111-2222-3333-4444-555555555555"
SETTINGS = {
    "connect": {"enabled": True},
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        "tokens": {"initial_management": ROOT, "agent": ROOT},
    },
}


@contextlib.contextmanager
def traffic(port: int) -> Generator[list[tuple[float, str]]]:
    """Send about 20 requests a second; yield the list of their times and results."""
    results: list[tuple[float, str]] = []
    stopped, start = threading.Event(), time.monotonic()

    def send() -> None:
        while not stopped.wait(0.05):
            results.append((round(time.monotonic() - start, 1), fetch(port, "/x")))

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield results
    finally:
        stopped.set()
        thread.join()


@pytest.mark.timeout(400)
def test_no_request_fails_while_all_servers_are_down_and_return(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, servers=3, clients=1, settings=SETTINGS, tcp=True)
    (client,) = cluster.clients
    grpc_port, upstream_port = free_port(), free_port()
    client.flags.append(f"-grpc-port={grpc_port}")

    def put(path: str, body: Any) -> Any:
        return client.put(f"/v1/{path}?token={ROOT}", body)

    def wait_for_members() -> None:
        for node in cluster.nodes:
            path = f"/v1/catalog/nodes?token={ROOT}"
            node.eventually(path, lambda nodes: len(nodes) == len(cluster.nodes))

    def start_sidecar(name: str, upstreams: list[Any]) -> None:
        identity = {"ServiceIdentities": [{"ServiceName": name}]}
        token = put("acl/token", identity)["SecretID"]
        for server in cluster.servers:  # Any server can get the client's ACL lookup.
            server.eventually(f"/v1/acl/token/self?stale&token={token}", bool)
        proxy = {"Port": free_port(), "Address": "127.0.0.1", "Checks": [PASSING]}
        connect = {"SidecarService": {**proxy, "Proxy": {"Upstreams": upstreams}}}
        service = {"Name": name, "Port": application.port, "Connect": connect}
        client.put(f"/v1/agent/service/register?token={token}", service)
        token_file = tmp_path / f"{name}.token"
        token_file.write_text(token)
        start_envoy(
            f"-sidecar-for={name}",
            f"-token-file={token_file}",
            f"-grpc-addr=127.0.0.1:{grpc_port}",
        )

    with (
        contextlib.closing(cluster),
        contextlib.closing(Application("api")) as application,
        envoys(tmp_path, f"{client.address}:8500") as start_envoy,
    ):
        for node in cluster.nodes:
            node.start()
        wait_for_members()
        put("config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        sources = [{"Name": "web", "Action": "allow"}]
        put("config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
        start_sidecar("api", [])
        start_sidecar(
            "web", [{"DestinationName": "api", "LocalBindPort": upstream_port}]
        )
        wait_for_response(upstream_port, "/x", "api", "api /x")

        with traffic(upstream_port) as results:
            for server in cluster.servers:
                server.kill()
            time.sleep(OUTAGE_S)
            during_outage = len(results)
            for server in cluster.servers:
                server.start()
            wait_for_members()
            # A new route shows that the proxy receives updates again.
            route = {
                "Match": {"HTTP": {"PathPrefix": "/old/"}},
                "Destination": {"PrefixRewrite": "/new/"},
            }
            put("config", {"Kind": "service-router", "Name": "api", "Routes": [route]})
            wait_for_response(upstream_port, "/old/x", "api", "api /new/x")

        assert 0 < during_outage < len(results)
        assert [one for one in results if one[1] != "api /x"] == [], client.tail()
        # Restarted servers must not report valid tokens as unknown.
        assert "no certificate" not in client.log.read_text()
