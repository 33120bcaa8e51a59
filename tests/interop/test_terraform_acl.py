"""Terraform's Consul provider manages tokens and roles with templated policies."""

import pytest
from terraform_provider import initialize, needs_provider

from pyconsul.testing import run_agent

pytestmark = [pytest.mark.interop, needs_provider]

TOKEN = "/v1/acl/token/5a1e5000-0000-4000-8000-000000000001"


def test_a_token_with_templated_policies_is_created_and_recreated(tmp_path):
    with run_agent(token="root") as agent:
        terraform = initialize("acl.tf", agent, tmp_path, "root")
        terraform("apply", "-auto-approve")
        token = agent.request("GET", TOKEN)
        register = "/v1/agent/service/register"
        agent.request("PUT", register, {"Name": "web"}, token=token["SecretID"])
        assert "No changes" in terraform("plan", "-detailed-exitcode")

        # The provider must recognize the responses for missing records.
        agent.request("DELETE", TOKEN)
        agent.request("DELETE", f"/v1/acl/role/{token['Roles'][0]['ID']}")
        policy = agent.request("GET", "/v1/acl/policy/name/team/web")
        agent.request("DELETE", f"/v1/acl/policy/{policy['ID']}")
        assert "3 added" in terraform("apply", "-auto-approve")
