"""A real agent checks the token before it returns a cached leaf certificate."""

from __future__ import annotations

import pytest
from polling import eventually

from pyconsul.testing import run_agent
from pyconsul_client.errors import ApiError

ROOT = "11111111-2222-3333-4444-555555555555"
ACL = {
    "enabled": True,
    "default_policy": "deny",
    "token_ttl": "0s",
    "down_policy": "allow",  # A secondary registers itself before it joins.
}


def settings(**tokens):
    acl = ACL | {"tokens": {"default": ROOT} | tokens, "enable_token_replication": True}
    return {"connect": {"enabled": True}, "primary_datacenter": "dc1", "acl": acl}


def create_token(agent, datacenter):
    identity = {"ServiceName": "web", "Datacenters": [datacenter]}
    return agent.request("PUT", "/v1/acl/token", {"ServiceIdentities": [identity]})


def test_a_narrowed_or_deleted_token_gets_no_cached_key():
    with run_agent(settings=settings(initial_management=ROOT)) as agent:
        for method, body in (("PUT", {"Description": "narrowed"}), ("DELETE", None)):
            token = create_token(agent, "dc1")
            path = f"/v1/agent/connect/ca/leaf/web?token={token['SecretID']}"
            assert agent.wait_for(path, seconds=60) == agent.request("GET", path)
            agent.request(method, f"/v1/acl/token/{token['AccessorID']}", body)
            with pytest.raises(ApiError, match=r"Permission denied|ACL not found"):
                agent.request("GET", path)


def test_a_leaf_of_another_datacenter_needs_the_permission_there():
    with (
        run_agent(name="a", settings=settings(initial_management=ROOT)) as primary,
        run_agent(
            "-datacenter=dc2", name="b", settings=settings(replication=ROOT)
        ) as other,
    ):
        token = create_token(primary, "dc1")
        primary.join_datacenter(other)
        path = f"/v1/agent/connect/ca/leaf/web?token={token['SecretID']}"
        assert "/dc/dc1/" in other.wait_for(f"{path}&dc=dc1", seconds=60)["ServiceURI"]
        primary.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")

        def is_denied():
            try:
                other.request("GET", f"{path}&dc=dc1")
            except ApiError as error:
                return "ACL not found" in str(error)

        # The secondary replicates the deletion, and its cached token expires.
        eventually(is_denied)
