"""A cluster with access control moves from Consul's servers to ours, and back again."""

from __future__ import annotations

import http.client
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
SETTINGS = {
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        # Requests of the tests bring no token.
        "tokens": {"master": ROOT, "default": ROOT, "agent": ROOT},
    },
    "autopilot": {"server_stabilization_time": "100ms"},
    "retry_interval": "1s",
    "leave_on_terminate": False,
}


def ask(agent: RunningAgent, token: str, method: str, path: str) -> int:
    """Return the status of a request with a token."""
    connection = http.client.HTTPConnection("127.0.0.1", agent.ports["http"])
    connection.request(
        method, path, b"v" if method == "PUT" else None, {"X-Consul-Token": token}
    )
    status = connection.getresponse().status
    connection.close()
    return status


def records(agent: RunningAgent) -> dict[str, Any]:
    """Return all that access control is made of, as one server shows it."""
    found: dict[str, Any] = {}
    for one in agent.get("/v1/acl/tokens"):
        found[one["AccessorID"]] = agent.get(f"/v1/acl/token/{one['AccessorID']}")
    for kind in ("role", "policy"):
        lists = {"role": "roles", "policy": "policies"}
        for one in agent.get(f"/v1/acl/{lists[kind]}"):
            found[f"{kind} {one['ID']}"] = agent.get(f"/v1/acl/{kind}/{one['ID']}")
    return found


def works(agent: RunningAgent, tokens: dict[str, str]) -> None:
    """Each token may write its own key, and no other."""
    for name, secret in tokens.items():
        assert ask(agent, secret, "PUT", f"/v1/kv/{name}/x") == 200, name
        assert ask(agent, secret, "PUT", "/v1/kv/other") == 403, name
    assert ask(agent, "11111111-2222-3333-4444-555555555555", "GET", "/v1/kv/a") == 403


def test_no_token_is_lost(agents: Callable[..., Any], tmp_path: Path) -> None:
    config = tmp_path / "acl.json"
    config.write_text(json.dumps(SETTINGS))

    def server(kind: type[RunningAgent], name: str, *flags: str) -> RunningAgent:
        data = f"-data-dir={tmp_path / name}"
        return agents(
            "-server", data, f"-config-file={config}", *flags, node=name, kind=kind
        )

    def move(old: RunningAgent, kind: type[RunningAgent], name: str) -> RunningAgent:
        """Have another server join, and take over once the old one leaves."""
        new = server(kind, name, f"-retry-join=127.0.0.1:{old.ports['serf_lan']}")
        old.eventually(
            "/v1/operator/raft/configuration",
            lambda found: [one["Voter"] for one in found["Servers"]] == [True, True],
        )
        old.put("/v1/agent/leave")
        new.eventually(
            "/v1/operator/raft/configuration",
            lambda found: [one["Leader"] for one in found["Servers"]] == [True],
        )
        # Consul 1.7 starts with the legacy ACL system, which lacks this route.
        new.eventually("/v1/acl/tokens", bool)
        return new

    theirs = server(RealConsul, "theirs", "-bootstrap-expect=1")
    theirs.eventually("/v1/acl/tokens", lambda found: len(found) == 2)
    tokens: dict[str, str] = {}
    for name in ("policy", "role"):
        rules = f'key_prefix "{name}/" {{ policy = "write" }}'
        theirs.put("/v1/acl/policy", {"Name": name, "Rules": rules})
    theirs.put("/v1/acl/role", {"Name": "r", "Policies": [{"Name": "role"}]})
    for name, links in (
        ("policy", {"Policies": [{"Name": "policy"}], "ExpirationTTL": "1h"}),
        (
            "role",
            {"Roles": [{"Name": "r"}], "ServiceIdentities": [{"ServiceName": "web"}]},
        ),
    ):
        tokens[name] = theirs.put("/v1/acl/token", links)["SecretID"]
    old = {"Name": "old", "Type": "client", "Rules": 'key "old/" { policy = "write" }'}
    tokens["old"] = theirs.put("/v1/acl/create", old)["ID"]
    theirs.eventually(
        "/v1/acl/tokens", lambda found: all(one["AccessorID"] for one in found)
    )
    works(theirs, tokens)
    before = records(theirs)
    assert len(before) == 5 + 1 + 3

    ours = move(theirs, RunningAgent, "ours")
    works(ours, tokens)
    ours.eventually("/v1/acl/policies", lambda found: len(found) == 4)
    after = records(ours)
    added = after.pop("policy 00000000-0000-0000-0000-000000000002")
    assert added["Name"] == "builtin/global-read-only"
    assert after == before
    made = ours.put("/v1/acl/token", {"Roles": [{"Name": "r"}], "Description": "ours"})
    tokens["role"] = made["SecretID"]
    before = records(ours)

    back = move(ours, RealConsul, "back")
    works(back, tokens)
    assert records(back) == before
