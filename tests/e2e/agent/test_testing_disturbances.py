"""Each disturbance of ``pyconsul.testing`` has the effect that the manual states."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from datetime import datetime

import polling
import pytest

from pyconsul.testing import KINDS, Agent, Cluster, run_agent, run_cluster
from pyconsul_client import ApiError, TransportError
from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

pytest_plugins = ["pyconsul.testing.plugin"]
KEEP_SERVERS = {"autopilot": {"cleanup_dead_servers": False}}


def put(cluster: Cluster, key: str, value: bytes) -> None:
    """Write through the leader, which a loaded machine can replace at any time."""

    def write():
        cluster.leader.request("PUT", f"/v1/kv/{key}", value)
        return True

    polling.until(write, f"writing {key}", ignored=ApiError)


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
        assert old.request("GET", "/v1/kv/k?raw&stale") == "new"

        old = cluster.leader
        old.pause()
        options = resolve({}, address=old.address)
        with pytest.raises(TransportError):
            request("GET", "/v1/agent/self", options=options, timeout=0.3)
        put(cluster, "k", b"newer")
        old.resume()
        old.wait_for("/v1/kv/k?raw&stale", "newer".__eq__, seconds=60)
        cluster.leader.pause()  # A paused agent also ends with the cluster.


def test_heal_brings_back_a_restarted_server_that_autopilot_removed() -> None:
    with run_cluster(3, process=True, election_timeout=0.4) as cluster:
        lost = cluster.agent("follower")
        cluster.partition(lost)
        cluster.leader.wait_for("/v1/status/peers", lambda peers: len(peers) == 2, 60)
        for step in (lambda: None, lost.restart):
            cluster.partition(lost)
            step()
            value = str(time.monotonic())
            put(cluster, "k", value.encode())
            cluster.heal()
            assert lost.request("GET", "/v1/kv/k?raw&stale") == value
            raft = lost.request("GET", "/v1/operator/raft/configuration")
            assert len(raft["Servers"]) == 3


def test_heal_fails_without_a_quorum() -> None:
    settings = {"performance": {"rpc_hold_timeout": "100ms"}}
    with run_cluster(2, settings=settings) as cluster:
        cluster.leader.kill()
        with pytest.raises(TimeoutError, match="has not recovered"):
            cluster.heal(seconds=0.2)


@pytest.mark.parametrize("process", [False, True])
def test_a_restart_replaces_settings_and_forgets_rejected_ones(process: bool) -> None:
    first = {"service": {"name": "x"}, "node_meta": {"a": "1"}}
    with run_agent(settings=first, process=process) as agent:
        agent.restart(settings={"services": [{"name": "y"}], "node_meta": {"b": "2"}})
        with pytest.raises(Exception, match="nonsense"):
            agent.restart(settings={"nonsense": 1, "services": []})
        agent.start()
        assert list(agent.request("GET", "/v1/agent/services")) == ["y"]
        assert {"a", "b"} & set(agent.request("GET", "/v1/agent/self")["Meta"]) == {"b"}
        agent.restart(settings={"services": []})
        assert agent.request("GET", "/v1/agent/services") == {}


def test_sigterm_ends_the_agents_and_leaves_their_directory(tmp_path) -> None:
    code = """
import time
from pyconsul.testing import run_agent
with run_agent(process=True) as agent:
    print(agent.ports["http"], flush=True)
    time.sleep(60)
"""
    environ = os.environ | {"TMPDIR": str(tmp_path)}
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environ) as test:
        address = "127.0.0.1", int(test.stdout.readline())
        with socket.create_connection(address, timeout=60) as connection:
            test.terminate()
            with contextlib.suppress(ConnectionResetError):
                assert connection.recv(1) == b""
    assert len(list(tmp_path.glob("pyconsul-*"))) == 1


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


def test_impossible_disturbances_are_rejected(consul_cluster: Cluster) -> None:
    for wrong in ("server-1", consul_cluster.servers):
        with pytest.raises(ValueError, match="pass agents of this cluster"):
            consul_cluster.partition(wrong)
    agent = consul_cluster.leader
    for disturb in (
        agent.pause,
        lambda: consul_cluster.partition(agent),
        lambda: agent.restart(program="consul"),
    ):
        with pytest.raises(RuntimeError, match="pass process=True"):
            disturb()
    assert agent.request("GET", "/v1/agent/self")
