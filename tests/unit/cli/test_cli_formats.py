"""``-format=json``: every command that lists something has it."""

from __future__ import annotations

import json
from typing import Any

import pytest
from cli_helpers import flags_of

from pyconsul.cli.main import COMMANDS

ONE_ANSWER = {
    "acl auth-method delete",
    "acl binding-rule delete",
    "acl policy delete",
    "acl role delete",
    "acl set-agent-token",
    "acl token delete",
    "agent",
    "completion install",
    "completion show",
    "config delete",
    "config read",
    "config write",
    "connect ca get-config",
    "connect ca set-config",
    "connect envoy",
    "connect expose",
    "connect proxy",
    "connect redirect-traffic",
    "debug",
    "event",
    "external-checks",
    "force-leave",
    "intention check",
    "intention create",
    "intention delete",
    "join",
    "keygen",
    "kv delete",
    "kv export",
    "kv import",
    "kv put",
    "kv sync",
    "leave",
    "lock",
    "login",
    "logout",
    "migrate hand-back",
    "migrate restore-virtual-ips",
    "monitor",
    "operator area create",
    "operator area delete",
    "operator area update",
    "operator autopilot dismiss",
    "operator autopilot set-config",
    "operator raft remove-peer",
    "operator raft transfer-leader",
    "peering delete",
    "peering establish",
    "reload",
    "restart",
    "rollout abort",
    "rollout pause",
    "rollout promote",
    "rollout resume",
    "rollout revert",
    "rollout wait",
    "rtt",
    "secure-init",
    "services deregister",
    "services export",
    "services register",
    "snapshot agent",
    "snapshot decode",
    "snapshot restore",
    "snapshot save",
    "tls ca create",
    "tls cert create",
    "validate",
    "wait",
    "watch alerts",
}
"""Commands that say what they did, answer one question, or print JSON anyway."""
NODES = [{"Node": "b", "Address": "::1"}, {"Node": "a", "Address": "::1"}]
MEMBERS = [{"Name": "b", "Status": 1}, {"Name": "a", "Status": 1}]
LEFT = {"Name": "c", "Status": 3}
KEYS = [{"Key": "a", "Value": "eA=="}]
CHECKS = {
    "_node_maintenance": {"Notes": "disk"},
    "_service_maintenance:web": {"ServiceID": "web"},
}
USAGE = {"dc1": {"Services": 1}}


@pytest.mark.parametrize("command", sorted(COMMANDS.keys() - ONE_ANSWER))
def test_a_command_that_lists_has_a_format(command: str) -> None:
    assert flags_of(command) & {"format", "output"}


@pytest.mark.parametrize(
    ("typed", "path", "answer", "printed"),
    [
        ("catalog datacenters", "catalog/datacenters", ["b", "a"], ["b", "a"]),
        ("catalog nodes", "catalog/nodes", NODES, NODES[::-1]),
        ("catalog nodes", "catalog/nodes", [], []),
        ("catalog services", "catalog/services", {"w": ["b", "a"]}, {"w": ["a", "b"]}),
        ("config list -kind=k", "config/k", NODES, NODES),
        ("info", "agent/self", {"Stats": {"raft": {"term": "2"}}}, None),
        ("keyring -list", "operator/keyring?without=%2A", [{"Keys": {"k": 1}}], None),
        ("kv get -keys", "kv/?keys&separator=/", ["a"], None),
        ("kv get -recurse", "kv/?recurse", KEYS, None),
        ("maint", "agent/checks", {**CHECKS, "web": {}}, list(CHECKS.values())),
        (
            "members -status=alive",
            "agent/members?segment=_all",
            [*MEMBERS, LEFT],
            MEMBERS[::-1],
        ),
        ("operator area list", "operator/area", [{"ID": "a"}], None),
        (
            "operator area members",
            "operator/area/a/members",
            MEMBERS,
            [{"Area": "a", **one} for one in MEMBERS],
        ),
        ("operator autopilot get-config", "operator/autopilot/configuration", {}, None),
        ("operator autopilot state", "operator/autopilot/state", {"Leader": "a"}, None),
        (
            "operator raft list-peers",
            "operator/raft/configuration",
            {"Servers": NODES},
            NODES,
        ),
        ("operator usage instances", "operator/usage", {"Usage": USAGE}, USAGE),
    ],
)
def test_json_is_what_the_api_says(
    agent: Any, run: Any, typed: str, path: str, answer: Any, printed: object
) -> None:
    agent.answer("GET /v1/agent/self", {})
    agent.answer("GET /v1/operator/area", [{"ID": "a"}])
    agent.answer(f"GET /v1/{path}", answer)
    status, out, err = run(*typed.split(), "-format=json")
    assert (status, err) == (0, "")
    if printed is None:
        printed = answer.get("Stats", answer) if isinstance(answer, dict) else answer
    assert json.loads(out) == printed


def test_a_key_is_what_the_api_says(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/kv/a", KEYS)
    assert json.loads(run("kv", "get", "-format=json", "a")[1]) == KEYS[0]


def test_no_members_are_an_empty_list(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/agent/members?segment=_all", [])
    assert run("members", "-format=json") == (2, "[]\n", "")
