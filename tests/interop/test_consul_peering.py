"""Cluster peering with Consul 1.20 or later, in both roles."""

import pytest
from peered_agents import (
    check_copy_and_successor,
    establish,
    export,
    peering_port,
    post,
    register,
    wait_for_import,
    wait_for_state,
)
from polling import eventually
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent, free_port

pytestmark = [pytest.mark.interop, needs_new_consul]


def start(agents, kind, datacenter, port=None, node=""):
    flags = "-dev", f"-datacenter={datacenter}", port or peering_port()
    return agents(*flags, node=node or datacenter, kind=kind)


@pytest.mark.parametrize(
    "kinds", [(RunningAgent, NewConsul), (NewConsul, RunningAgent)]
)
def test_services_flow_in_both_directions_until_the_deletion(agents, kinds):
    east, west = start(agents, kinds[0], "dc1"), start(agents, kinds[1], "dc2")
    establish(east, west)
    for exporter, peer, importer, name in (
        (east, "west", west, "east"),
        (west, "east", east, "west"),
    ):
        register(exporter, "passing", Tags=["a"], Meta={"k": "v"})
        export(exporter, peer)
        [row] = wait_for_import(importer, name, "passing")
        assert (row["Service"]["Tags"], row["Service"]["Meta"]) == (["a"], {"k": "v"})
        register(exporter, "critical", Connect={"Native": True})
        register(exporter, "warning", "gateway", Kind="mesh-gateway")
        wait_for_import(importer, name, "critical")
        [row] = wait_for_import(importer, name, "warning", path="connect/web")
        assert row["Service"]["Connect"]["PeerMeta"]["Protocol"] == "tcp"
    for agent, name in ((east, "west"), (west, "east")):
        assert "Rejected" not in agent.get(f"/v1/peering/{name}")["StreamStatus"]
    assert west.request("DELETE", "/v1/peering/east")[0] == 200
    wait_for_state(east, "west", "TERMINATED")
    wait_for_import(east, "west")
    wait_for_import(west, "east")


@pytest.mark.parametrize("moved", ["dc1", "dc2"])
def test_a_peered_consul_moves_to_pyconsul_without_a_new_token(agents, tmp_path, moved):
    ports = {name: peering_port() for name in ("dc1", "dc2")}
    sites = {name: start(agents, NewConsul, name, port) for name, port in ports.items()}
    establish(sites["dc1"], sites["dc2"])
    export(sites["dc1"], "west")
    archive = str(tmp_path / "peered.snap")
    assert sites[moved].run("snapshot", "save", archive).returncode == 0
    sites[moved].stop()
    sites[moved] = start(agents, RunningAgent, moved, ports[moved], "successor")
    assert sites[moved].run("snapshot", "restore", archive).returncode == 0
    register(sites["dc1"], "warning")
    wait_for_import(sites["dc2"], "east", "warning")


@pytest.mark.parametrize("moved", ["east", "west"])
def test_a_peering_survives_the_replacement_of_its_consul_server(
    agents, tmp_path, moved
):
    def server(name, kind, *flags):
        mesh = "-hcl=connect { enabled = true }"
        flags = "-server", f"-data-dir={tmp_path / name}", mesh, *flags
        return agents(*flags, peering_port(), node=name, kind=kind)

    def order(own):
        return (own, other) if moved == "east" else (other, own)

    old, other = server("s1", NewConsul, "-bootstrap"), start(agents, NewConsul, "dc2")
    east, west = order(old)
    establish(east, west)
    export(east, "west")
    export(west, "east")
    register(east, "passing")
    [before] = wait_for_import(west, "east", "passing")

    new = server("s2", RunningAgent, f"-retry-join=127.0.0.1:{old.ports['serf_lan']}")
    old.eventually(
        "/v1/operator/raft/configuration",
        lambda seen: sum(server["Voter"] for server in seen["Servers"]) == 2,
    )
    if moved == "east":
        west.eventually(
            "/v1/peering/east", lambda seen: len(seen["PeerServerAddresses"]) == 2
        )
    assert old.run("leave").returncode == 0
    new.eventually(
        "/v1/status/leader", lambda seen: seen.endswith(f":{new.ports['server']}")
    )

    east, west = order(new)
    register(east, "warning")
    register(west, "critical")
    [after] = wait_for_import(west, "east", "warning")
    wait_for_import(east, "west", "critical")
    assert after["Service"]["CreateIndex"] == before["Service"]["CreateIndex"]


def test_a_consul_client_agent_manages_the_peerings_of_a_pyconsul_server(
    agents, tmp_path
):
    server = start(agents, RunningAgent, "dc1")
    join = f"-retry-join=127.0.0.1:{server.ports['serf_lan']}"
    client = agents(f"-data-dir={tmp_path / 'c'}", join, node="client", kind=NewConsul)
    west = start(agents, NewConsul, "dc2")
    establish(client, west)
    export(client, "west")
    exported = [{"Service": "web", "Consumers": {"Peers": ["west"]}}]
    assert client.get("/v1/exported-services") == exported
    assert [peering["Name"] for peering in client.get("/v1/peerings")] == ["west"]
    entries = []
    for agent in (server, west):
        export(agent, "west")
        entries.append(agent.get("/v1/config/exported-services/default"))
    assert entries[0]["Hash"] == entries[1]["Hash"]
    assert client.request("DELETE", "/v1/peering/west")[0] == 200
    wait_for_state(west, "east", "TERMINATED")


@pytest.mark.parametrize(
    "kinds", [(RunningAgent, NewConsul), (NewConsul, RunningAgent)]
)
def test_a_follower_of_the_other_program_accepts_and_manages_a_peering(
    agents, tmp_path, kinds
):
    def server(name, kind, port, *flags):
        mesh = "-hcl=connect { enabled = true }"
        listen = f"-hcl=ports {{ grpc_tls = {port} }}"
        flags = "-server", f"-data-dir={tmp_path / name}", mesh, listen, *flags
        return agents(*flags, node=name, kind=kind)

    leader, port = server("s1", kinds[0], free_port(), "-bootstrap"), free_port()
    join = f"-retry-join=127.0.0.1:{leader.ports['serf_lan']}"
    follower, west = (
        server("s2", kinds[1], port, join),
        start(agents, RunningAgent, "dc2"),
    )
    # The dialer verifies the follower's certificate, which a pyconsul leader must sign
    # for Consul, and the follower forwards the secret exchange.
    body = {"PeerName": "west", "ServerExternalAddresses": [f"127.0.0.1:{port}"]}
    eventually(lambda: follower.request("POST", "/v1/peering/token", body)[0] == 200)
    body = post(follower, "/v1/peering/token", body) | {"PeerName": "east"}
    eventually(lambda: west.request("POST", "/v1/peering/establish", body)[0] == 200)
    status, text = west.request("POST", "/v1/peering/establish", body)
    assert (status, "a new peering token must be generated" in text) == (403, True)

    establish(follower, west)
    export(follower, "west")
    exported = [{"Service": "web", "Consumers": {"Peers": ["west"]}}]
    assert follower.get("/v1/exported-services") == exported
    register(leader, "warning")
    wait_for_import(west, "east", "warning")
    assert follower.request("DELETE", "/v1/peering/west")[0] == 200
    wait_for_state(west, "east", "TERMINATED")


def test_a_restored_consul_connects_only_once_the_dialer_is_dead(agents, tmp_path):
    east = start(agents, RunningAgent, "dc1")
    west, copy = (start(agents, NewConsul, "dc2", node=n) for n in ("west", "copy"))
    check_copy_and_successor(east, west, copy, str(tmp_path / "west.snap"))
