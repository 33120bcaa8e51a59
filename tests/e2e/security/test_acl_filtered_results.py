"""Lists hide what a token may not read, and say so in a response header."""

from __future__ import annotations

import json

import pytest
from rule_tokens import token_with

from pyconsul.config.redaction import redact_arguments
from pyconsul.testing import run_agent, run_cluster
from pyconsul_client.errors import ApiError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

HEADER = "x-consul-results-filtered-by-acls"
NODES = 'node_prefix "" { policy = "read" }'


def is_filtered(agent, path: str, token: str, body: object = None) -> bool:
    options = resolve({}, address=agent.address, token=token)
    method, data = ("PUT", json.dumps(body).encode()) if body else ("GET", b"")
    status, headers, _ = request(method, f"/v1/{path}", data, options=options)
    assert status in (200, 404)
    assert headers.get(HEADER) in (None, "true")
    return HEADER in headers


@pytest.fixture(scope="module")
def cluster():
    with run_cluster(servers=1, clients=1, token="root") as running:
        for agent in running.agents:
            agent.request("PUT", "/v1/agent/service/register", {"Name": "web"})
        yield running


@pytest.mark.parametrize(
    "path",
    [
        "health/service/web",
        "health/service/web?cached",
        "catalog/service/web?stale",
        "catalog/services",
        "agent/services",
    ],
)
def test_a_filtered_list_has_the_header_except_for_anonymous_callers(cluster, path):
    narrow = token_with(cluster.leader, NODES)
    for agent in cluster.agents:
        for _ in range(3):  # The third response comes from the response cache.
            assert is_filtered(agent, path, narrow)
            assert not is_filtered(agent, path, "root")
            assert not is_filtered(agent, path, "")
            assert not is_filtered(agent, path, "anonymous")
            assert not is_filtered(agent, "catalog/nodes", narrow)


def test_long_key_listings_have_the_header_only_if_a_key_was_removed(cluster):
    server = cluster.leader
    for batch in range(10):
        keys = [f"app/{batch}/{number}" for number in range(60)]
        server.request(
            "PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": key}} for key in keys]
        )
    everything = 'key_prefix "app/" { policy = "read" }'
    whole = token_with(server, everything)
    partial = token_with(server, everything + 'key "app/9/9" { policy = "deny" }')
    tree = [{"KV": {"Verb": "get-tree", "Key": "app/"}}]
    for agent in cluster.agents:
        for path in ("kv/app/?recurse", "kv/app/?keys", "kv/app/9/?recurse"):
            assert is_filtered(agent, path, partial)
            assert not is_filtered(agent, path, whole)
            assert not is_filtered(agent, path, "")
        assert is_filtered(agent, "txn", partial, tree)
        assert not is_filtered(agent, "txn", whole, tree)


def test_gateways_of_an_unreadable_service_are_hidden(cluster):
    server = cluster.leader
    gateway = {"Service": "edge", "Kind": "ingress-gateway", "Port": 8443}
    node = {"Node": "n1", "Address": "127.0.9.8", "Service": gateway}
    server.request("PUT", "/v1/catalog/register", node)
    listener = {"Port": 8443, "Protocol": "tcp", "Services": [{"Name": "payroll"}]}
    entry = {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}
    server.request("PUT", "/v1/config", entry)
    rules = NODES + 'service "edge" { policy = "read" }'
    for more, count in (("", 0), ('service "payroll" { policy = "read" }', 1)):
        token = token_with(server, rules + more)
        found = server.request("GET", "/v1/health/ingress/payroll", token=token)
        assert len(found) == count


def test_members_are_filtered_by_their_whole_node_name():
    with run_agent(name="web1.shop.example", token="root") as agent:
        own = token_with(agent, 'node "web1.shop.example" { policy = "read" }')
        other = token_with(agent, 'node "web1" { policy = "read" }')
        for path in ("/v1/agent/members", "/v1/agent/members?wan=1"):
            assert len(agent.request("GET", path, token=own)) == 1
            assert agent.request("GET", path, token=other) == []


def test_the_command_line_is_shown_without_secrets():
    given = [
        *("pyconsul", "agent", "-node=n1", "-encrypt=s3cret", "--encrypt", "s3cret"),
        *("-hcl", 'acl { tokens { agent = "s3cret" } }', '-hcl=encrypt = "s3cret"'),
        "-retry-join=provider=aws secret_access_key=s3cret",
        *("-retry-join", "provider=aws region=eu secret_access_key=s3cret", "-dev"),
    ]
    shown = redact_arguments(given)
    assert "s3cret" not in " ".join(shown)
    assert len(shown) == len(given)
    assert {"-node=n1", "-encrypt=hidden", "-dev"} <= set(shown)
    assert "region=eu" in shown[-2]


@pytest.mark.parametrize("path", ["/v1/operator/usage", "/v1/operator/usage?global"])
def test_usage_requires_operator_read_and_reports_partial_counts(cluster, path):
    reader = NODES + 'service_prefix "" { policy = "read" }'
    agent, operator = cluster.clients[0], 'operator = "read"\n'
    with pytest.raises(ApiError, match="operator:read"):
        agent.request("GET", path, token=token_with(agent, reader))
    for rules, filtered in ((operator + reader, False), (operator + NODES, True)):
        usage = agent.request("GET", path, token=token_with(agent, rules))
        assert usage["ResultsFilteredByACLs"] is filtered
