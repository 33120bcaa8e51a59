"""Cached RPC replies never hide a write or a permission change from a client agent."""

from __future__ import annotations

import gzip
import http.client
import json

import pytest
from certificates import server_files

from pyconsul.testing import run_cluster

ROOT = "5e3c7a52-0000-4000-8000-000000000002"
REPEATS = 4  # A reply is cached at its second request.


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    (files,) = server_files(tmp_path_factory.mktemp("tls"), "dc1")
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
    }
    with run_cluster(1, 1, settings=settings, token=ROOT) as cluster:
        yield cluster


def read(cluster, path, token=ROOT):
    """Read through the client agent several times, and return the common response."""
    responses = []
    connection = http.client.HTTPConnection(cluster.clients[0].address, timeout=60)
    try:
        for _ in range(REPEATS):
            headers = {"X-Consul-Token": token, "Accept-Encoding": "gzip"}
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            body = response.read()
            if response.headers["Content-Encoding"] == "gzip":
                body = gzip.decompress(body)
            responses.append((response.status, body))
    finally:
        connection.close()
    assert responses == responses[:1] * REPEATS
    return responses[0]


def create_token(cluster, name, rules):
    request = cluster.servers[0].request
    policy = request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    return request("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}), policy


@pytest.mark.parametrize("mode", ["", "&stale", "&consistent"])
def test_a_read_sees_every_write(cluster, mode):
    for value in (b"1", b"2", b"\xff" * 100_000, b"1"):
        cluster.servers[0].request("PUT", "/v1/kv/app/key", value)
        assert read(cluster, f"/v1/kv/app/key?raw{mode}") == (200, value)
    cluster.servers[0].request("DELETE", "/v1/kv/app/key")
    assert read(cluster, f"/v1/kv/app/key?raw{mode}")[0] == 404


def test_a_read_follows_its_token(cluster):
    request = cluster.servers[0].request
    request("PUT", "/v1/kv/secret", b"1")
    token, policy = create_token(cluster, "keys", 'key "secret" { policy = "read" }')
    for level, status in (("read", 200), ("deny", 403), ("read", 200)):
        rules = f'key "secret" {{ policy = "{level}" }}'
        request("PUT", f"/v1/acl/policy/{policy['ID']}", policy | {"Rules": rules})
        assert read(cluster, "/v1/kv/secret", token["SecretID"])[0] == status
    request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert read(cluster, "/v1/kv/secret", token["SecretID"])[0] == 403


@pytest.mark.parametrize("count", [3, 50])
def test_health_responses_are_not_mixed_up(cluster, count):
    name = f"web{count}"

    def register(number, status):
        body = {
            "Node": f"node-{number}",
            "Address": "127.0.1.1",
            "Service": {"Service": name},
            "Check": {"Name": name, "ServiceID": name, "Status": status},
        }
        cluster.servers[0].request("PUT", "/v1/catalog/register", body)

    def nodes(query, token=ROOT):
        _, body = read(cluster, f"/v1/health/service/{name}?{query}", token)
        return {one["Node"]["Node"] for one in json.loads(body)}

    for number in range(count):
        register(number, "passing")
    rules = 'node_prefix "" { policy = "read" } node "node-1" { policy = "deny" } '
    narrow, _ = create_token(
        cluster, name, rules + 'service_prefix "" { policy = "read" }'
    )
    everything = {f"node-{number}" for number in range(count)}
    for status, failing in (("critical", {"node-2"}), ("passing", set())):
        register(2, status)
        assert nodes("") == everything
        assert nodes("passing") == everything - failing
        assert nodes("", narrow["SecretID"]) == everything - {"node-1"}
        assert nodes("pretty") == everything
