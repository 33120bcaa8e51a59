"""Each disturbance of ``pyconsul.testing`` has the effect that the manual states."""

from __future__ import annotations

import shutil
import time
from datetime import datetime

import pytest

from pyconsul.testing import KINDS, Agent, Cluster, run_agent, run_cluster
from pyconsul_client import ApiError, TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

pytest_plugins = ["pyconsul.testing.plugin"]
KEEP_SERVERS = {"autopilot": {"cleanup_dead_servers": False}}


def put(cluster: Cluster, key: str, value: bytes) -> None:
    """Write through the leader, which a loaded machine can replace at any time."""
    deadline = time.monotonic() + 60
    while True:
        try:
            cluster.leader.request("PUT", f"/v1/kv/{key}", value)
        except ApiError:
            if time.monotonic() > deadline:
                raise
        else:
            return


def sees(agent: Agent, other: Agent, *, alive: bool) -> None:
    def is_right(members) -> bool:
        return (
            any(m["Name"] == other.name and m["Status"] == 1 for m in members) == alive
        )

    agent.wait_for("/v1/agent/members", is_right, seconds=60)


def test_a_partition_and_a_pause_separate_a_leader_from_its_cluster() -> None:
    with run_cluster(
        3, settings=KEEP_SERVERS, process=True, election_timeout=0.4
    ) as cluster:
        put(cluster, "k", b"old")
        old = cluster.leader
        old.wait_for("/v1/kv/k?raw&stale")
        cluster.partition(old)
        put(cluster, "k", b"new")
        sees(cluster.leader, old, alive=False)
        sees(old, cluster.leader, alive=False)
        assert old.request("GET", "/v1/kv/k?raw&stale") == "old"
        cluster.heal()
        old.wait_for("/v1/kv/k?raw&stale", "new".__eq__, seconds=60)

        old = cluster.leader
        old.pause()
        options = resolve({}, address=old.address)
        with pytest.raises(TransportError):
            request("GET", "/v1/agent/self", options=options, timeout=0.3)
        put(cluster, "k", b"newer")
        old.resume()
        old.wait_for("/v1/kv/k?raw&stale", "newer".__eq__, seconds=60)
        cluster.leader.pause()  # A paused agent also ends with the cluster.


def test_only_a_wipe_loses_local_state() -> None:
    with run_cluster(1, 1) as cluster:
        client = cluster.agent("client")
        client.request("PUT", "/v1/agent/service/register", {"Name": "web"})
        put(cluster, "k", b"kept")
        client.restart()
        cluster.power_cut()
        assert list(client.request("GET", "/v1/agent/services")) == ["web"]
        assert cluster.leader.wait_for("/v1/kv/k?raw") == "kept"
        client.restart(wipe=True)
        assert client.request("GET", "/v1/agent/services") == {}
        client.kill()
        with pytest.raises(LookupError, match="no available client"):
            cluster.agent("client")


def test_leadership_moves() -> None:
    with run_cluster(election_timeout=1.0) as cluster:
        old = cluster.leader
        cluster.transfer_leadership()
        assert cluster.leader is not old


@pytest.mark.parametrize("process", [False, True])
def test_clock_steps_add_up_and_outlast_a_restart(process: bool) -> None:
    def hours_ahead(agent: Agent) -> int:
        agent.request("PUT", "/v1/kv/k?ttl=1h", b"")
        [row] = agent.request("GET", "/v1/kv/k")
        expires = datetime.fromisoformat(row["ExpiresAt"]).timestamp()
        return round((expires - time.time()) / 3600) - 1

    with run_agent(process=process) as agent:
        agent.step_clock(5 * 3600)
        assert hours_ahead(agent) == 5
        agent.kill()
        agent.step_clock(-7 * 3600)
        agent.start()
        assert hours_ahead(agent) == -2


def test_a_restore_brings_back_a_deleted_narrow_token() -> None:
    with run_cluster(1, token="root") as cluster:
        agent = cluster.leader
        token = agent.create_token('key_prefix "a/" { policy = "write" }')
        for path, secret in (("b/k", token), ("a/k", agent.create_token())):
            with pytest.raises(ApiError, match="Permission denied"):
                agent.request("PUT", f"/v1/kv/{path}", b"", token=secret)
        snapshot = agent.save_snapshot()
        agent.delete_token(token)
        with pytest.raises(ApiError, match="ACL not found"):
            agent.request("PUT", "/v1/kv/a/k", b"", token=token)
        agent.restore_snapshot(snapshot)
        assert agent.request("PUT", "/v1/kv/a/k", b"", token=token) is True


def test_the_fixture_gives_each_kind_of_agent(consul_any_agent: Agent, request) -> None:
    kind = request.node.callspec.params["consul_any_agent"]
    assert kind in KINDS
    config = consul_any_agent.request("GET", "/v1/agent/self")["Config"]
    assert config["Server"] == (kind != "client")


@pytest.mark.skipif(not shutil.which("consul"), reason="consul is not installed")
def test_another_program_replaces_an_agent() -> None:
    with run_cluster(1, 1, process=True) as cluster:
        client = cluster.agent("client")
        put(cluster, "k", b"1")

        def is_pyconsul() -> bool:
            member = client.request("GET", "/v1/agent/self")["Member"]
            return "pyconsul" in member["Tags"]

        client.restart(program="consul")
        assert not is_pyconsul()
        assert client.wait_for("/v1/kv/k?raw") == "1"
        with pytest.raises(RuntimeError, match="another program"):
            cluster.partition(client)
        with pytest.raises(RuntimeError, match="cannot run /absent"):
            client.restart(program="/absent")
        client.restart()
        assert is_pyconsul()


def test_a_thread_cannot_be_paused_or_cut_off(consul_cluster: Cluster) -> None:
    agent = consul_cluster.leader
    for disturb in (
        agent.pause,
        lambda: consul_cluster.partition(agent),
        lambda: agent.restart(program="consul"),
    ):
        with pytest.raises(RuntimeError, match="pass process=True"):
            disturb()
    assert agent.request("GET", "/v1/agent/self")
