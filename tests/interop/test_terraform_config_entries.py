"""Terraform's Consul provider reads back the config entries that it wrote."""

import pytest
from terraform_provider import initialize, needs_provider

pytestmark = [pytest.mark.interop, needs_provider]


def test_the_second_plan_has_no_changes(agent, tmp_path):
    terraform = initialize("config_entries.tf", agent, tmp_path)
    terraform("apply", "-auto-approve")
    assert agent.get("/v1/config/service-defaults/api")["MaxInboundConnections"] == 100
    assert "No changes" in terraform("plan", "-detailed-exitcode")
