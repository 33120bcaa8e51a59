"""Create a token from ACL rules."""

from __future__ import annotations


def token_with(agent, rules: str) -> str:
    name = f"p{len(agent.request('GET', '/v1/acl/policies'))}"
    agent.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    linked = {"Policies": [{"Name": name}]}
    return agent.request("PUT", "/v1/acl/token", linked)["SecretID"]
