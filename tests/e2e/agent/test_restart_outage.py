"""Restarts in place without a leader, and between this release and version 0.10."""

import json
import socket
import subprocess
import time

import polling
import pytest
from cluster import Cluster
from deployment.releases import RELEASES, ROOT, is_in_history
from restart_site import WAIT_S, Site, Users, finish

pytestmark = pytest.mark.timeout(600)
LEAF = "/v1/agent/connect/ca/leaf/web"
MESH = {"connect": {"enabled": True}}
PACKAGES = "server", "client", "support", "tools/toolkit", "tools/watch"


def restart(node):
    """Return the error of a restart, or ``""``."""
    status, body, _ = node.request("PUT", "/v1/agent/restart", timeout=90)
    if status != 200:
        return body
    node.eventually("/v1/agent/restart", lambda it: it["Status"] == "complete")
    return ""


def test_without_a_leader_a_restart_is_refused_only_if_it_loses_data(tmp_path):
    cluster = Cluster(tmp_path, 2, 1, settings=MESH, tcp=True)
    kept, lost, client = cluster.nodes
    (tmp_path / "config").mkdir()
    client.flags = [f"-config-dir={tmp_path / 'config'}"]

    def lose_the_leader():
        lost.kill()
        kept.eventually("/v1/status/leader", lambda leader: not leader)

    try:
        cluster.start()
        leaf = client.eventually(LEAF, bool)
        health = client.get("/v1/health/service/consul?cached")
        lose_the_leader()
        assert restart(client) == ""
        assert client.get(LEAF) == leaf
        assert len(client.get("/v1/health/service/consul?cached")) == len(health)

        lost.start()
        services = client.eventually("/v1/catalog/services?cached", bool)
        client.get("/v1/health/service/consul?cached")
        lose_the_leader()
        assert "(cached queries)" in restart(client)
        assert client.get("/v1/catalog/services?cached") == services

        kept.kill()
        client.eventually(
            "/v1/agent/self", lambda own: own["Stats"]["consul"]["known_servers"] == "0"
        )
        assert "service health" in restart(client)
        # The operator has moved the servers to an address that the agent lacks.
        joins = {"retry_join": [cluster.network.add(50)[0]]}
        (tmp_path / "config/join.json").write_text(json.dumps(joins))
        assert restart(client) == ""
    finally:
        cluster.close()
        print(client.tail(6000))


def test_a_restart_finds_rebuilt_servers_through_an_unchanged_retry_join(tmp_path):
    cluster = Cluster(tmp_path, 1, 1, tcp=True)
    rebuilt = Cluster(tmp_path, 1, 0, network=cluster.network, tcp=True, first=2)
    server, client = cluster.nodes
    lost, replacement = (cluster.network.add(number)[0] for number in (9, 2))
    client.flags = [f"-retry-join={lost}", f"-retry-join={replacement}"]
    silent = socket.create_server((lost, 8300))
    try:
        cluster.start()
        client.eventually("/v1/catalog/services?cached", bool)
        server.kill()
        client.eventually(
            "/v1/agent/self", lambda own: own["Stats"]["consul"]["known_servers"] == "0"
        )
        rebuilt.start()
        assert restart(client) == ""
        client.eventually("/v1/status/leader", bool)
    finally:
        silent.close()
        rebuilt.close()
        cluster.close()
        print(client.tail(6000))


@pytest.mark.skipif(not is_in_history("0.10"), reason="the Git history lacks 0.10")
def test_an_upgrade_from_0_10_keeps_the_ports_and_can_be_undone(tmp_path):
    words = ["git", "-C", ROOT, "archive", "--prefix=old/", RELEASES["0.10"], *PACKAGES]
    archive = subprocess.run(words, capture_output=True, check=True).stdout
    subprocess.run(["tar", "x"], input=archive, cwd=tmp_path, check=True)
    site = Site(tmp_path)
    site.cluster.settings |= MESH
    server, client, program = site.server, site.client, tmp_path / "pyconsul"

    def install_0_10():
        site.install("0.10.0")
        paths = [str(tmp_path / "old" / name) for name in PACKAGES]
        line = "import pyconsul\n"
        text = program.read_text().replace(line, f"sys.path[:0] = {paths}\n{line}", 1)
        program.write_text(text)

    def add(name, sidecar):
        links = {"ServiceIdentities": [{"ServiceName": name}]}
        token = server.put("/v1/acl/token", links)["SecretID"]
        connect = {"sidecar_service": sidecar}
        service = {"name": name, "port": 80, "token": token, "connect": connect}
        site.configure(name, {"service": service})
        client.put("/v1/agent/reload")
        return token

    def ports():
        services = client.get("/v1/agent/services")
        return [services[f"{name}-sidecar-proxy"]["Port"] for name in ("cart", "shop")]

    install_0_10()
    try:
        site.start()
        site.extend_the_ttl()
        # No check shows these ports, and the agent's token cannot read them.
        add("shop", {"check": {"ttl": "1h"}})
        token = add("cart", {"check": {"alias_service": "web"}})
        server.eventually("/v1/health/service/cart-sidecar-proxy?passing", bool)
        policy = {"Name": "node", "Rules": 'node "c1" { policy = "write" }'}
        links = {"Policies": [{"ID": server.put("/v1/acl/policy", policy)["ID"]}]}
        narrow = server.put("/v1/acl/token", links)["SecretID"]
        client.put("/v1/agent/token/agent", {"Token": narrow})
        assert ports() == [21001, 21000]
        before = site.cluster_view()
        with Users(site) as users:
            site.install("0.11.0")
            command = site.command("restart")
            path = f"/v1/agent/service/cart?token={token}"
            while command.poll() is None:
                status, body, _ = client.request("GET", path, timeout=WAIT_S)
                assert status == 200, body
                time.sleep(0.05)
            assert finish(command) == (0, "Agent restarted: 0.10.0 -> 0.11.0\n")
            assert (ports(), site.cluster_view()) == ([21001, 21000], before)
            client.eventually(LEAF, bool)

            install_0_10()
            assert site.restart() == (0, "Agent restarted: 0.11.0 -> 0.10.0\n")
            assert ports() == [21000, 21001]  # The upgrade notes have this limit.
            assert site.cluster_view()[2:] == before[2:]
            served = users.served.copy()
            polling.until(lambda: len(users.served - served) >= len(users.names) - 1)
        assert users.failures == []
        assert (len(site.handled("keys")), len(site.handled("events"))) == (1, 1)
    finally:
        site.cluster.close()
        print(client.tail(6000))
