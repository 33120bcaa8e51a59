"""A client agent serves health and DNS from subscriptions, with ACLs and TLS."""

from __future__ import annotations

import http.client
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple
from urllib.parse import quote

import polling
import pytest
from certificates import server_files
from dnslib import DNSRecord

from pyconsul.testing import run_cluster

ROOT = "5e3c7a52-0000-4000-8000-000000000001"
READ_ALL = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


class Answer(NamedTuple):
    status: int
    body: Any
    headers: Any

    @property
    def is_streamed(self):
        return self.headers["X-Consul-Query-Backend"] == "streaming"

    @property
    def nodes(self):
        return [one["Node"]["Node"] for one in self.body]


def get(agent, path, token=ROOT, **headers):
    connection = http.client.HTTPConnection(agent.address, timeout=60)
    try:
        connection.request("GET", path, headers={"X-Consul-Token": token, **headers})
        response = connection.getresponse()
        body = response.read()
    finally:
        connection.close()
    found = json.loads(body) if response.status == 200 else body.decode()
    return Answer(response.status, found, response.headers)


def until(read, condition):
    for _ in polling.attempts(60):
        if condition(found := read()):
            return found
    raise AssertionError(found)


def streamed(agent, path, token=ROOT):
    return until(lambda: get(agent, path, token), lambda one: one.is_streamed)


def register(cluster, node, name, status="passing", **service):
    body = {
        "Node": node,
        "Address": f"127.0.1.{ord(node[0].lower())}",
        "NodeMeta": {"zone": node[0].lower()},
        "Service": {"Service": name, "Port": 80, **service},
        "Check": {"Name": name, "ServiceID": service.get("ID", name), "Status": status},
    }
    cluster.servers[0].request("PUT", "/v1/catalog/register", body)


def create_token(cluster, name, rules):
    put = cluster.servers[0].request
    policy = put("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    token = put("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
    for server in cluster.servers:
        server.wait_for(f"/v1/acl/token/{token['AccessorID']}?stale", seconds=60)
    return token, policy


def addresses(agent, name):
    query = DNSRecord.question(f"{name}.service.consul")
    answer = DNSRecord.parse(query.send(*agent.dns_address, timeout=30))
    return sorted(str(record.rdata) for record in answer.rr)


def secured(folder):
    (files,) = server_files(folder, "dc1")
    return {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
        "verify_server_hostname": True,
        "acl": {"tokens": {"dns": ROOT}},
    }


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = secured(tmp_path_factory.mktemp("tls"))
    with run_cluster(1, 1, settings=settings, token=ROOT, process=True) as cluster:
        yield cluster


QUERIES = [
    "service/WEB?x",
    "service/web?passing",
    "service/web?tag=V1",
    "service/web?tag=v1&tag=v2",
    "service/web?node-meta=zone:b",
    "service/web?filter=" + quote('Service.Meta.color == "red"'),
    "service/web-proxy?x",
    "connect/web?x",
    "service/missing?x",
]


def test_a_view_returns_what_the_server_returns(cluster):
    (server,), (client,) = cluster.servers, cluster.clients

    def compare():
        for query in QUERIES:
            expected = get(server, f"/v1/health/{query}").body
            for mode in ("stale", "cached", "index=1&wait=1ms"):
                path = f"/v1/health/{query}&{mode}"
                until(
                    lambda path=path: streamed(client, path).body,
                    lambda body, expected=expected: body == expected,
                )

    proxy = {
        "DestinationServiceName": "web",
        "Config": {"protocol": "http", "limit": 3},
        "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}],
    }
    register(cluster, "c", "web", Tags=["v1"], Meta={"color": "red"})
    register(cluster, "B", "web", "warning", Tags=["v1", "v2"], Meta={})
    register(cluster, "a", "web", ID="Web-2", Tags=[], Connect={"Native": True})
    register(cluster, "a", "web-proxy", Kind="connect-proxy", Proxy=proxy)
    compare()
    register(cluster, "c", "web", "critical", Tags=["v2"])
    register(cluster, "a", "web", ID="web-2", Meta={"color": "red"})
    register(cluster, "b", "web")
    register(cluster, "a", "web", ID="web-1")
    server.request(
        "PUT", "/v1/catalog/deregister", {"Node": "a", "ServiceID": "web-proxy"}
    )
    compare()
    for query in ("x", "consistent", "stale&near=_agent", "index=1&consistent"):
        assert not get(client, f"/v1/health/service/web?{query}").is_streamed


def test_a_change_reaches_blocking_queries_and_cached_responses(cluster):
    (client,) = cluster.clients
    register(cluster, "a", "api")
    register(cluster, "b", "api")
    path = "/v1/health/service/api?passing"
    index = get(client, path).headers["X-Consul-Index"]
    assert get(client, f"{path}&cached").headers["X-Cache"] == "MISS"
    for _ in range(4):
        assert get(client, f"{path}&cached").headers["X-Cache"] == "HIT"
        assert streamed(client, f"{path}&stale").nodes == ["a", "b"]
        assert addresses(client, "api") == ["127.0.1.97", "127.0.1.98"]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(get, client, f"{path}&index={index}&wait=50s")
        register(cluster, "a", "api", "critical")
        assert (waiting.result().nodes, waiting.result().is_streamed) == (["b"], True)
    assert get(client, f"{path}&cached").nodes == ["b"]
    assert get(client, f"{path}&stale").nodes == ["b"]
    assert addresses(client, "api") == ["127.0.1.98"]


def test_each_token_sees_only_what_it_can_read(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    register(cluster, "a", "db")
    register(cluster, "b", "db")
    path = "/v1/health/service/db?index=1"
    wide, policy = create_token(cluster, "wide", READ_ALL)
    narrow, _ = create_token(cluster, "narrow", READ_ALL + 'node "a" {policy = "deny"}')
    assert streamed(client, path, wide["SecretID"]).nodes == ["a", "b"]
    assert streamed(client, path, "").nodes == []
    assert get(client, path, "unknown").status == 403
    filtered = get(client, path, narrow["SecretID"])
    assert filtered.nodes == ["b"]
    assert filtered.headers["X-Consul-Results-Filtered-By-ACLs"] == "true"

    def cached():
        return get(client, "/v1/health/service/db?cached", wide["SecretID"])

    assert [cached().nodes for _ in range(3)] == [["a", "b"]] * 3
    policy["Rules"] += 'node "b" { policy = "deny" }'
    server.request("PUT", f"/v1/acl/policy/{policy['ID']}", policy)
    until(cached, lambda one: one.nodes == ["a"])
    server.request("DELETE", f"/v1/acl/token/{wide['AccessorID']}")
    until(cached, lambda one: one.status == 403)


def test_a_snapshot_restore_replaces_the_view(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    register(cluster, "a", "queue")
    connection = http.client.HTTPConnection(server.address, timeout=60)
    connection.request("GET", "/v1/snapshot", headers={"X-Consul-Token": ROOT})
    snapshot = connection.getresponse().read()
    connection.close()
    register(cluster, "b", "queue")
    path = "/v1/health/service/queue"
    before = streamed(client, f"{path}?index=1")
    assert before.nodes == ["a", "b"]
    with ThreadPoolExecutor(1) as pool:
        index = before.headers["X-Consul-Index"]
        waiting = pool.submit(get, client, f"{path}?index={index}&wait=2s")
        server.request("PUT", "/v1/snapshot", snapshot)
        until(lambda: streamed(client, f"{path}?stale"), lambda one: one.nodes == ["a"])
        assert waiting.result().status == 200


def test_views_outlast_an_outage_and_resume(cluster):
    (server,), (client,) = cluster.servers, cluster.clients
    register(cluster, "a", "mail")
    path = "/v1/health/service/mail"
    assert streamed(client, f"{path}?stale").nodes == ["a"]
    server.kill()
    try:
        stale = until(
            lambda: get(client, f"{path}?stale"),
            lambda one: one.headers["X-Consul-KnownLeader"] == "false",
        )
        assert stale.nodes == get(client, f"{path}?cached").nodes == ["a"]
        assert addresses(client, "mail") == ["127.0.1.97"]
    finally:
        server.start()
    register(cluster, "b", "mail")
    until(
        lambda: streamed(client, f"{path}?stale"), lambda one: one.nodes == ["a", "b"]
    )


def test_subscriptions_move_to_another_server():
    with run_cluster(3, 1, process=True) as cluster:
        (client,) = cluster.clients
        path = "/v1/health/service/web?cached"
        streamed(client, path)
        # Whichever server has the subscription, it is stopped once.
        for count, server in enumerate(cluster.servers, 1):
            server.kill()
            body = {
                "Node": f"n{count}",
                "Address": "127.0.1.1",
                "Service": {"Service": "web"},
            }
            connection = http.client.HTTPConnection(client.address, timeout=60)

            def put(connection=connection, body=body):
                connection.request("PUT", "/v1/catalog/register", json.dumps(body))
                return connection.getresponse().read().strip()

            until(put, lambda answer: answer == b"true")
            connection.close()
            until(
                lambda: streamed(client, path),
                lambda one, count=count: len(one.body) == count,
            )
            if "subscriptions interrupted" in client.log:
                break
            server.start()


def test_use_streaming_backend_false_disables_views():
    with run_cluster(1, 1, settings={"use_streaming_backend": False}) as cluster:
        for query in (
            "index=1&wait=1ms",
            "cached",
            "cached",
            "stale",
            "stale",
            "stale",
        ):
            answer = get(cluster.clients[0], f"/v1/health/service/consul?{query}")
            assert (answer.nodes, answer.is_streamed) == (["server-1"], False)
