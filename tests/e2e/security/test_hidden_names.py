"""Alias checks and intention advice do not reveal what a token cannot read."""

from __future__ import annotations

import pytest
from rule_tokens import token_with

from pyconsul.agent.checks.alias import HIDDEN_OUTPUT
from pyconsul.testing import run_cluster

WEB = 'service_prefix "web" { policy = "write" }'


@pytest.fixture(scope="module")
def cluster():
    config = {"acl": {"advice": {"enabled": True}}}
    with run_cluster(servers=1, clients=1, token="root", settings=config) as running:
        yield running


@pytest.mark.parametrize("role", [0, 1], ids=["server", "client"])
def test_an_alias_mirrors_the_status_but_shows_only_readable_output(cluster, role):
    agent = cluster.agents[role]

    def alias(name, rules):
        body = {"Name": name, "Check": {"CheckID": name, "AliasService": "pay-1"}}
        token = token_with(cluster.leader, WEB + rules)
        agent.request("PUT", "/v1/agent/service/register", body, token=token)

    def wait_for(name, output):
        checks = agent.wait_for(
            "/v1/agent/checks", lambda checks: output in checks[name]["Output"]
        )
        assert checks[name]["Status"] == "critical"

    target = {"ID": "pay-1", "Name": "pay", "Check": {"CheckID": "pay", "TTL": "1h"}}
    agent.request("PUT", "/v1/agent/service/register", target)
    failure = {"Status": "critical", "Output": "ledger-7"}
    agent.request("PUT", "/v1/agent/check/update/pay", failure)
    alias("web-blind", 'service "pay-1" { policy = "read" }')
    alias("web-reader", 'service "pay" { policy = "read" }')
    wait_for("web-reader", "ledger-7")
    wait_for("web-blind", HIDDEN_OUTPUT)


def test_intention_advice_names_only_readable_sources(cluster):
    server = cluster.leader
    upstreams = [{"DestinationName": "web", "LocalBindPort": 3}]
    for source in "payroll", "web-admin":
        proxy = {"DestinationServiceName": source, "Upstreams": upstreams}
        service = {"Service": f"{source}-proxy", "Kind": "connect-proxy", "Port": 2}
        node = {"Node": "n", "Address": "127.0.9.1"}
        body = node | {"Service": service | {"Proxy": proxy}}
        server.request("PUT", "/v1/catalog/register", body)

    def sources(rules):
        token = token_with(server, rules)
        advice = server.request("GET", "/v1/connect/intentions/advice", token=token)
        return [proposal["SourceName"] for proposal in advice]

    everything = 'service_prefix "" { policy = "read" }'
    assert sources(everything) == ["payroll", "web-admin", "*"]
    assert sources(WEB) == ["web-admin"]
    hidden = 'service "payroll" { policy = "deny" intentions = "read" }'
    assert sources(everything + hidden) == ["web-admin"]
