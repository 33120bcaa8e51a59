"""A transferred certificate must not hide files with which an agent cannot start."""

import json

import pytest
from certificates import server_files
from cluster import Cluster
from restart_site import TOKEN
from site_certificates import SiteCa

CACHED = "/v1/catalog/services?cached"
UNKNOWN = "0b1c2d3e-4f50-4a6b-8c7d-9e0f1a2b3c4d"


def test_a_restart_fails_if_the_files_cannot_get_a_certificate(tmp_path):
    [files] = server_files(tmp_path, "dc1")
    tokens = {"initial_management": TOKEN, "agent": TOKEN}
    shared = {
        "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        "ca_file": files.ca_file,
        "verify_outgoing": True,
        "verify_server_hostname": True,
    }
    cluster = Cluster(tmp_path, 1, 1, settings=shared, tcp=True)
    server, client = cluster.nodes

    def configure(node, **settings):
        (node.folder / "own.json").write_text(json.dumps(settings))

    def restart(**settings):
        configure(client, auto_encrypt={"tls": True}, **settings)
        status, body, _ = client.request("PUT", "/v1/agent/restart", timeout=60)
        return status, str(body)

    for node in cluster.nodes:
        node.management_token = TOKEN
        node.flags = [*node.flags, f"-config-file={node.folder / 'own.json'}"]
    configure(
        server,
        cert_file=files.cert_file,
        key_file=files.key_file,
        auto_encrypt={"allow_tls": True},
    )
    configure(client, auto_encrypt={"tls": True})
    (other_ca := tmp_path / "other.pem").write_text(SiteCa().pem)
    try:
        cluster.start()
        for reason, settings in {
            "unknown authority": {"ca_file": str(other_ca)},
            "agent token does not exist": {"acl": {"tokens": {"agent": UNKNOWN}}},
        }.items():
            status, text = restart(**settings)
            assert (status, reason in text) == (500, True), text
            assert client.get("/v1/status/leader")

        # The agent uses the unsaved token, although the configured one is unknown.
        client.put("/v1/agent/reload")
        client.put("/v1/agent/token/agent", {"Token": TOKEN})
        status, text = restart(acl={"tokens": {"agent": UNKNOWN}})
        assert status == 200, text
        client.eventually("/v1/agent/restart", lambda it: it["Status"] == "complete")
        assert "could not verify" not in client.output()
    finally:
        cluster.close()


@pytest.mark.parametrize("state", ["signing", "rate-limited", "leaderless"])
def test_a_restart_needs_a_leader_among_servers_with_another_ca(tmp_path, state):
    has_leader = state != "leaderless"
    [files] = server_files(tmp_path, "dc1")
    shared = {"ca_file": files.ca_file, "verify_server_hostname": True}
    cluster = Cluster(tmp_path, 1, 1, settings=shared, tcp=True)
    rebuilt = Cluster(
        tmp_path,
        1 if has_leader else 2,
        settings=shared,
        network=cluster.network,
        first=2,
    )
    server, client = cluster.nodes
    issuing = {
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "auto_encrypt": {"allow_tls": True},
    }
    for node in (server, *rebuilt.nodes):
        node.flags = [*node.flags, f"-hcl={json.dumps(issuing)}"]
    client.flags = [
        f"-retry-join={cluster.network.add(2)[0]}",
        "-hcl=auto_encrypt { tls = true }",
    ]
    try:
        cluster.start()
        client.eventually(CACHED, bool)
        server.kill()
        client.eventually(
            "/v1/agent/self", lambda own: own["Stats"]["consul"]["known_servers"] == "0"
        )
        rebuilt.nodes[0].start()
        rebuilt.nodes[0].eventually(
            "/v1/status/leader", lambda it: bool(it) == has_leader
        )
        if has_leader:
            rebuilt.nodes[0].eventually("/v1/connect/ca/roots", lambda it: it["Roots"])
        if state == "rate-limited":  # The next certificate is due in 1,000 seconds.
            slow = {"Provider": "consul", "Config": {"CSRMaxPerSecond": 0.001}}
            rebuilt.nodes[0].put("/v1/connect/ca/configuration", slow)
            rebuilt.nodes[0].eventually("/v1/agent/connect/ca/leaf/web", bool)
        status, body, _ = client.request("PUT", "/v1/agent/restart", timeout=60)
        assert status == (200 if has_leader else 500), body
        if state != "rate-limited":
            client.eventually("/v1/status/leader" if has_leader else CACHED, bool)
    finally:
        rebuilt.close()
        cluster.close()
