"""A lost server stays known through leader changes, restarts and snapshots."""

import contextlib
import os
import subprocess
import sys
import urllib.request

import pytest
from cluster import running
from polling import eventually
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

LOST = "/v1/operator/autopilot/lost-servers"
PLAIN = {name: value for name, value in os.environ.items() if "CONSUL" not in name}


def names(servers):
    return [server["Name"] for server in servers]


def cli(command, address, name):
    words = (*command.split(), f"-http-addr={address}", name)
    done = subprocess.run(
        [sys.executable, "-m", "pyconsul.cli.main", *words],
        env=PLAIN,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.fixture(scope="module")
def damaged(tmp_path_factory):
    """A cluster that has lost ``s3``, and a snapshot of it."""
    settings = {
        "gossip_lan": {"probe_interval": "300ms", "probe_timeout": "150ms"},
        "autopilot": {"server_stabilization_time": "0s"},
        "ui_config": {"enabled": True},
    }
    with running(tmp_path_factory.mktemp("lost"), 3, settings=settings) as cluster:
        cluster.wait_voters(3)
        s1, _, s3 = cluster.servers
        s3.kill()
        s1.eventually(LOST, lambda lost: names(lost) == ["s3"])
        with contextlib.closing(s1.connection()) as connection:
            connection.request("GET", "/v1/snapshot")
            snapshot = connection.getresponse().read()
        yield cluster, snapshot


def test_a_lost_server_is_named_until_it_is_dismissed(damaged):
    cluster, _ = damaged
    s1, s2, s3 = cluster.servers
    (lost,) = s1.get(LOST)
    assert lost["Address"] == f"{s3.address}:8300"
    leader = cluster.leader()
    leader.put("/v1/operator/raft/transfer-leader")
    eventually(cluster.leader, lambda new: new is not leader)
    s1.eventually(LOST, [lost].__eq__)
    for server in (s1, s2):
        server.kill()
        server.start()
    s2.eventually(LOST, [lost].__eq__)
    assert s2.get("/v1/kv/?keys") == []
    for page in ("overview", "cluster"):
        html = s2.eventually(
            f"/ui/dc1/{page}", lambda html: "s3 failed and was" in html
        )
        assert "servers are healthy" not in html
    s2.eventually("/ui/dc1/overview", lambda html: "autopilot dismiss s3" in html)

    command, address = "operator autopilot dismiss", f"unix://{s2.socket}"
    status, output = cli(command, address, "s2")
    assert (status, "not a lost server (lost servers: s3)" in output) == (1, True)
    assert cli(command, address, "s3") == (0, 'Dismissed lost server "s3"\n')
    assert s1.get(LOST) == []


@needs_consul
def test_consul_restores_the_record_and_serves_it_as_the_leader(damaged, tmp_path):
    with contextlib.ExitStack() as stack:
        consul = RealConsul(tmp_path, "-dev", node="consul")
        stack.callback(consul.stop)
        url = f"http://127.0.0.1:{consul.ports['http']}/v1/snapshot"
        restore = urllib.request.Request(url, damaged[1], method="PUT")
        urllib.request.urlopen(restore, timeout=60).close()
        join = f"-retry-join=127.0.0.1:{consul.ports['serf_lan']}"
        client = RunningAgent(tmp_path, f"-data-dir={tmp_path}/c", join, node="client")
        stack.callback(client.stop)
        client.eventually(LOST, lambda lost: names(lost) == ["s3"])
        address = f"127.0.0.1:{client.ports['http']}"
        assert cli("operator autopilot dismiss", address, "s3")[0] == 0
        assert client.get(LOST) == []
