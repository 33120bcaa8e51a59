"""A peering over real TLS, through followers, an election and a CA rotation."""

import signal

from peered_agents import (
    check_copy_and_successor,
    establish,
    export,
    peering_port,
    register,
    wait_for_import,
    wait_for_state,
)
from polling import eventually

from pyconsul.mesh.certificates import make_key
from pyconsul.mesh.settings import Settings


def test_the_dialer_reconnects_after_an_election_and_a_ca_rotation(agents, tmp_path):
    def start(name, *flags):
        quick = "-hcl=performance { raft_multiplier = 1 }"
        return agents(f"-data-dir={tmp_path / name}", quick, *flags, node=name)

    first = start("s1", "-server", "-bootstrap", peering_port())
    join = f"-retry-join=127.0.0.1:{first.ports['serf_lan']}"
    first.eventually("/v1/health/service/consul", bool)
    stable = {
        "ServerStabilizationTime": "0s",
        "LastContactThreshold": "10s",
        "MaxTrailingLogs": 250,
    }
    first.put("/v1/operator/autopilot/configuration", stable)
    followers = [start(name, "-server", join, peering_port()) for name in ("s2", "s3")]
    client, west = start("client", join), agents("-dev", node="west")
    first.eventually(
        "/v1/operator/raft/configuration",
        lambda seen: sum(server["Voter"] for server in seen["Servers"]) == 3,
    )
    establish(client, west)
    register(followers[0], "passing")
    export(followers[1], "west")
    wait_for_import(west, "east", "passing")
    before = west.eventually(
        "/v1/peering/east", lambda seen: len(seen["PeerServerAddresses"]) == 3
    )

    # The dialer misses the rotation, so it must connect with the old root.
    west.process.send_signal(signal.SIGSTOP)
    try:
        first.stop(signal.SIGKILL)
        config = {"Provider": "consul", "Config": {"PrivateKey": make_key(Settings())}}
        path = "/v1/connect/ca/configuration"
        eventually(lambda: followers[0].request("PUT", path, config)[0] == 200)
    finally:
        west.process.send_signal(signal.SIGCONT)
    register(followers[0], "critical")
    [row] = wait_for_import(west, "east", "critical")
    assert row["Service"]["CreateIndex"] == row["Service"]["ModifyIndex"]
    west.eventually(
        "/v1/peering/east", lambda seen: seen["PeerCAPems"] != before["PeerCAPems"]
    )
    for follower in followers:
        wait_for_state(follower, "west", "ACTIVE")
    assert client.request("DELETE", "/v1/peering/west")[0] == 200
    wait_for_state(west, "east", "TERMINATED")
    wait_for_import(west, "east")


def test_a_restored_copy_connects_only_once_the_dialer_is_dead(agents, tmp_path):
    east = agents("-dev", peering_port(), node="east")
    west, copy = (agents("-dev", "-datacenter=dc2", node=n) for n in ("west", "copy"))
    check_copy_and_successor(east, west, copy, str(tmp_path / "west.snap"))
