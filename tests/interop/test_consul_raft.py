"""Servers of Consul and ours share one log, whichever of them leads."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import polling
import pytest
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]


def seen(agent: RunningAgent) -> dict[str, Any]:
    """Return what a server knows by itself, without asking its leader."""
    status, keys = agent.request("GET", "/v1/kv/?recurse&stale")
    checks = agent.get("/v1/health/state/any?stale")
    return {
        "keys": keys if status == 200 else [],
        "services": agent.get("/v1/catalog/services?stale"),
        "sessions": agent.get("/v1/session/list?stale"),
        # Their Hash has changed since Consul 1.7.
        "intentions": {
            one["ID"]: (one["Action"], one["Meta"], one["UpdatedAt"])
            for one in agent.get("/v1/connect/intentions?stale")
        },
        "checks": {
            (check["Node"], check["CheckID"]): (check["Status"], check["ModifyIndex"])
            for check in checks
        },
    }


def agreed(leader: RunningAgent, follower: RunningAgent) -> dict[str, Any]:
    """Return what both know, once the follower has caught up."""
    for _ in polling.attempts(20, 0.05):
        if (told := seen(leader)) == (heard := seen(follower)):
            return told
    raise AssertionError((told, heard))


@pytest.mark.parametrize(
    ("leading", "following"),
    [(RunningAgent, RealConsul), (RealConsul, RunningAgent)],
    ids=["ours leads", "theirs leads"],
)
def test_a_follower_has_what_the_leader_has(
    agents: Callable[..., RunningAgent], tmp_path: Path, leading: Any, following: Any
) -> None:
    leader = agents("-dev", node="leader", kind=leading)
    leader.put("/v1/kv/before", b"1")
    follower = agents(
        "-server",
        f"-data-dir={tmp_path / 'data'}",
        f"-retry-join=127.0.0.1:{leader.ports['serf_lan']}",
        "-retry-interval=1s",
        node="follower",
        kind=following,
    )
    follower.eventually("/v1/kv/before?raw", lambda value: value == "1")
    # Written through the follower, and one of each kind that others depend on.
    follower.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
    leader.eventually("/v1/health/service/web", bool)
    session = follower.put("/v1/session/create", {"TTL": "60s", "LockDelay": "0s"})[
        "ID"
    ]
    assert follower.put(f"/v1/kv/lock?acquire={session}", b"mine")
    assert follower.put("/v1/kv/gone", b"x")
    assert follower.request("DELETE", "/v1/kv/gone") == (200, True)
    # A server of before 1.9 stops at what intentions are kept in since then.
    web = {"SourceName": "web", "DestinationName": "db", "Action": "deny"}
    _, made = follower.request(
        "POST", "/v1/connect/intentions", web | {"Meta": {"a": "b"}}
    )
    follower.put(f"/v1/connect/intentions/{made['ID']}", web | {"Meta": {"c": "d"}})
    told = agreed(leader, follower)
    assert [one[:2] for one in told["intentions"].values()] == [("deny", {"c": "d"})]
    assert [entry["Key"] for entry in told["keys"]] == ["before", "lock"]
    assert [one["ID"] for one in told["sessions"]] == [session]
    assert "web" in told["services"]
    # The end of a session gives up its lock on both.
    leader.put(f"/v1/session/destroy/{session}")
    told = agreed(leader, follower)
    assert told["sessions"] == []
    assert "Session" not in told["keys"][1]
