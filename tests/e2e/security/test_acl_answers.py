"""Refusals of the ACL endpoints, as Consul 1.7 and 1.8 word them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from pyconsul.testing import Agent, run_agent
from pyconsul_client import ApiError, Client

MANAGEMENT = "00000000-0000-0000-0000-000000000001"
LENGTH = "index error: UUID must be 36 characters"


@pytest.fixture(scope="module")
def agent() -> Iterator[Agent]:
    with run_agent(token="first", settings={"connect": {"enabled": True}}) as one:
        one.request("PUT", "/v1/acl/policy", {"Name": "taken"})
        yield one


def test_a_login_without_a_claim_that_a_name_has(agent: Agent) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    form = PublicFormat.SubjectPublicKeyInfo
    public = key.public_key().public_bytes(Encoding.PEM, form).decode()
    config = {
        "JWTValidationPubKeys": [public],
        "JWTSupportedAlgs": ["ES256"],
        "ClaimMappings": {"app": "app", "stage": "stage"},
    }
    method = {"Name": "ci", "Type": "jwt", "Config": config}
    agent.request("PUT", "/v1/acl/auth-method", method)
    rule = {"AuthMethod": "ci", "BindType": "service"}
    rule |= {"BindName": "${value.app}${value.stage}"}
    agent.request("PUT", "/v1/acl/binding-rule", rule)
    bearer = jwt.encode({"iat": int(time.time()), "app": "Web"}, key, "ES256")
    body = {"AuthMethod": "ci", "BearerToken": f"{bearer}\n"}
    token = agent.request("POST", "/v1/acl/login", body, token="")
    assert token["ServiceIdentities"] == [{"ServiceName": "web"}]


def refusal(agent: Agent, method: str, path: str, body: Any = None) -> str:
    with pytest.raises(ApiError) as caught:
        agent.request(method, f"/v1/acl/{path}", body)
    assert caught.value.status == 500
    return caught.value.text


def test_the_policy_that_allows_everything_does_so_everywhere(agent: Agent) -> None:
    held = agent.request("GET", f"/v1/acl/policy/{MANAGEMENT}")
    elsewhere = held | {"Datacenters": ["dc2"]}
    text = "of the builtin global-management policy is not permitted"
    assert text in refusal(agent, "PUT", f"policy/{MANAGEMENT}", elsewhere)
    agent.request("PUT", f"/v1/acl/policy/{MANAGEMENT}", held | {"Name": "root"})


def test_names_that_are_taken(agent: Agent) -> None:
    body = {"Name": "taken"}
    text = 'Invalid Policy: A Policy with Name "taken" already exists'
    assert refusal(agent, "PUT", "policy", body) == text
    other = agent.request("PUT", "/v1/acl/policy", {"Name": "other"})
    text = 'Invalid Policy: A policy with name "taken" already exists'
    assert refusal(agent, "PUT", f"policy/{other['ID']}", body) == text


@pytest.mark.parametrize(
    ("method", "path", "body", "text"),
    [
        ("PUT", "policy/zz", {"Name": "a"}, "Policy ID invalid UUID"),
        ("PUT", "role/zz", {"Name": "a"}, "Role ID invalid UUID"),
        ("PUT", "binding-rule/zz", {}, "Binding Rule ID invalid UUID"),
        (
            "PUT",
            "token/zz",
            {},
            f"Failed acl token lookup by accessor: failed acl token lookup: {LENGTH}",
        ),
        ("DELETE", "token/zz", None, "Accessor ID is missing or an invalid UUID"),
        (
            "PUT",
            "token",
            {"Roles": [{"ID": "zz"}]},
            f'Error looking up role for id "zz": failed acl role lookup: {LENGTH}',
        ),
        (
            "PUT",
            "token",
            {"ExpirationTime": "2020-01-01T00:00:00Z"},
            "ExpirationTime cannot be before CreateTime",
        ),
        (
            "GET",
            "tokens?policy=a&role=b",
            None,
            "can only filter by one of policy, role, serviceName, or methodName at a "
            "time",
        ),
    ],
)
def test_what_does_not_fit(
    agent: Agent, method: str, path: str, body: Any, text: str
) -> None:
    assert refusal(agent, method, path, body) == text


def token_of(agent: Agent, name: str, rules: str) -> str:
    agent.request("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    made = agent.request("PUT", "/v1/acl/token", {"Policies": [{"Name": name}]})
    return made["SecretID"]


def test_who_may_change_tokens_sees_all_queries(agent: Agent) -> None:
    query = {"Name": "shop", "Token": "first", "Service": {"Service": "web"}}
    path = f"/v1/query/{agent.request('POST', '/v1/query', query)['ID']}"
    keeper = token_of(agent, "keeper", 'acl = "write"')
    [shown] = agent.request("GET", "/v1/query", token=keeper)
    assert (shown["Name"], shown["Token"]) == ("shop", "first")
    assert agent.request("GET", path, token=keeper) == [shown]
    with pytest.raises(ApiError, match="Permission denied"):
        agent.request("PUT", path, query, token=keeper)


def test_a_check_of_an_unknown_service_is_first_one_of_the_node(agent: Agent) -> None:
    body = {"Name": "a", "TTL": "1h", "ServiceID": "nope"}
    reader = token_of(agent, "reader", 'service_prefix "" { policy = "write" }')
    with pytest.raises(ApiError, match="""'node:write' on "node-1\""""):
        agent.request("PUT", "/v1/agent/check/register", body, token=reader)


@pytest.mark.parametrize(
    "path",
    [
        "catalog/datacenters",
        "coordinate/datacenters",
        "connect/ca/roots",
        "agent/connect/ca/roots",
        "acl/replication",
        "acl/info/nobody",
        "status/leader",
    ],
)
def test_what_everybody_may_ask_takes_any_token(agent: Agent, path: str) -> None:
    agent.request("GET", f"/v1/{path}", token="over")


def test_the_first_token_can_be_had_with_one_that_is_over(agent: Agent) -> None:
    with pytest.raises(ApiError, match="bootstrap no longer allowed"):
        agent.request("PUT", "/v1/acl/bootstrap", token="over")


def test_the_anonymous_token_by_its_short_name(agent: Agent) -> None:
    def consul(*words: str) -> str:
        program = [sys.executable, "-m", "pyconsul.cli.main", "acl", "token", *words]
        return subprocess.run(
            program, env=agent.environ, capture_output=True, text=True, check=True
        ).stdout

    assert "taken" in consul("update", "-id=anonymous", "-policy-name=taken")
    assert "for a while" in consul("clone", "-id=anonymous", "-description=for a while")
    agent.request("PUT", "/v1/acl/token/00000000-0000-0000-0000-000000000002", {})
    assert "taken" not in consul("read", "-id=anonymous")


def test_another_token_in_the_file_is_taken_at_once(
    agent: Agent, tmp_path: Path
) -> None:
    rules = 'key_prefix "" { policy = "write" }'
    old, new = (token_of(agent, name, rules) for name in ("old", "new"))
    file = tmp_path / "token"
    file.write_text(old)
    environ = {"CONSUL_HTTP_ADDR": agent.address, "CONSUL_HTTP_TOKEN_FILE": str(file)}

    async def rotate() -> bytes:
        async with Client(environ=environ) as client:
            assert await client.kv.put("turn", "1")
            assert (await client.kv.get("turn")).value
            file.write_text(f"{new}\n")
            accessor = agent.request("GET", "/v1/acl/token/self", token=old)
            agent.request("DELETE", f"/v1/acl/token/{accessor['AccessorID']}")
            assert await client.kv.put("turn", "2")
            file.write_text("")  # half written
            found = (await client.kv.get("turn")).value
            assert found is not None
            return found.value

    assert asyncio.run(rotate()) == b"2"
