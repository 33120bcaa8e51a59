"""Terraform's Consul provider manages prepared queries."""

import pytest
from terraform_provider import initialize, needs_provider

pytestmark = [pytest.mark.interop, needs_provider]


def test_queries_are_created_and_read_back_unchanged(agent, tmp_path):
    terraform = initialize("prepared_queries.tf", agent, tmp_path)
    terraform("apply", "-auto-approve")
    failover = agent.get("/v1/query/targets/explain")["Query"]["Service"]["Failover"]
    assert [one["Datacenter"] for one in failover["Targets"]] == ["dc2", "dc3"]
    assert "No changes" in terraform("plan", "-detailed-exitcode")
