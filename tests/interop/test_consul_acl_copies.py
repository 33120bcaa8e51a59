"""ACLs are copied between a datacenter of Consul's servers and one of ours."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]
ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
Sides = tuple[RunningAgent, RunningAgent]


@pytest.fixture(scope="module", params=["ours", "theirs"])
def sides(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Sides]:
    """The primary datacenter, which the parameter names, and the other."""
    folder = tmp_path_factory.mktemp("sides")
    acl = {
        "enabled": True,
        "default_policy": "deny",
        "enable_token_replication": True,
        "tokens": {
            "default": ROOT,
            "agent": ROOT,
            "replication": ROOT,
            "master": ROOT,
        },
    }
    settings = {
        "primary_datacenter": request.param,
        "connect": {"enabled": False},
        "acl": acl,
    }
    shared = ("-dev", f"-hcl={json.dumps(settings)}")
    kinds = {"ours": RunningAgent, "theirs": RealConsul}
    names = [request.param, *(kinds.keys() - {request.param})]
    found: list[RunningAgent] = []
    with ExitStack() as stack:
        for name in names:
            more = [f"-datacenter={name}", "-retry-interval-wan=1s"]
            if found:
                more.append(f"-retry-join-wan=127.0.0.1:{found[0].ports['serf_wan']}")
            agent = kinds[name](folder, *shared, *more, node=f"{name}1")
            stack.callback(agent.stop)
            found.append(agent)
        for agent in found:
            agent.eventually("/v1/catalog/datacenters", lambda seen: len(seen) == 2)
        yield found[0], found[1]


def test_tokens_of_the_primary_are_judged_by_copies(sides: Sides) -> None:
    primary, other = sides
    # A token that is replicated before its policy has no permissions yet.
    other.eventually(
        "/v1/acl/replication",
        lambda found: min(found["ReplicatedTokenIndex"], found["ReplicatedIndex"]) > 0,
    )
    rules = 'key_prefix "a" { policy = "write" }'
    made = primary.put("/v1/acl/policy", {"Name": "a", "Rules": rules})
    role = {"Name": "r", "Policies": [{"Name": "a"}]}
    primary.put("/v1/acl/role", role)
    token = primary.put("/v1/acl/token", {"Roles": [{"Name": "r"}]})
    copied = other.eventually(
        "/v1/acl/tokens",
        lambda found: token["AccessorID"] in [one["AccessorID"] for one in found],
    )
    assert {one["Local"] for one in copied} == {False}
    assert other.get("/v1/acl/policy/name/a")["ID"] == made["ID"]
    secret = token["SecretID"]
    assert other.put(f"/v1/kv/a?token={secret}", b"1") is True
    assert other.request("PUT", f"/v1/kv/b?token={secret}", b"1")[0] == 403
    # What the other is asked to write for all is written in the primary.
    there = other.put("/v1/acl/token", {"Description": "made there"})
    assert primary.get(f"/v1/acl/token/{there['AccessorID']}")["Local"] is False
    local = other.put("/v1/acl/token", {"Local": True, "Roles": [{"Name": "r"}]})
    assert other.put(f"/v1/kv/a?token={local['SecretID']}", b"2") is True
    assert primary.request("PUT", f"/v1/kv/a?token={local['SecretID']}", b"2")[0] == 403
