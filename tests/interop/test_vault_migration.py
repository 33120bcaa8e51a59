"""Two datacenters with Vault as their CA move from Consul and back, under traffic.

The servers are replaced in place with the guides' commands. Each login takes several
minutes. ``pytest -s`` shows the steps and the number of requests.
"""

import contextlib
import itertools
import time

import pytest
from auto_config_cluster import stop, succeed
from mesh_proxies.real_envoy import ENVOY, wait_for_response
from migrating_cluster import Datacenter, Network, until
from migrating_mesh import (
    ENTRIES,
    MESH_RESPONSES,
    start_client,
    wait_for_healthy_mesh,
    web_proxy,
)
from migration_traffic import Traffic
from real_consul import needs_new_consul
from real_vault import RealVault, needs_vault
from running_agent import free_port
from typed_docs import blocks
from vault_ca import LOGINS, add_login, kubernetes_api, root_below

pytestmark = [
    pytest.mark.interop,
    pytest.mark.timeout(1800),
    needs_new_consul,
    needs_vault,
    pytest.mark.skipif(not ENVOY.exists(), reason="envoy is missing"),
]

PAGE = "docs/how-to/operate/migrate-from-consul.md"
RETURN = "docs/how-to/operate/return-to-consul.md"


def follow(machine, block):
    """Run a block of a guide with this machine's paths, and return the output."""
    paths = {
        "/etc/consul.d": machine.directory,
        "/opt/consul": machine.settings["data_dir"],
        "before.snap": machine.directory / "before.snap",
    }
    _, text = block
    for shown, path in paths.items():
        text = text.replace(shown, str(path))
    return "".join(succeed(machine, command) for command in text.splitlines())


def leader_of(datacenter):
    address = until(lambda: datacenter.servers[0].get("status/leader"), "a leader")
    host = address.partition(":")[0]
    return next(server for server in datacenter.servers if server.address == host)


def replace_server(datacenter, program):
    """Replace the next server as the guides say, and return it."""
    check, _, wait = blocks(PAGE, "Replace the program")
    [hand_back] = blocks(RETURN, "Hand the data back to Consul")
    leader = leader_of(datacenter)
    remaining = [one for one in datacenter.servers if one.program != program]
    server = min(remaining, key=lambda one: one is leader)
    if program == "pyconsul":
        # A transfer can fail under load, and the leader comes last.
        transfer = "consul operator raft transfer-leader"
        while leader_of(datacenter) is server:
            until(lambda: server.run(transfer).returncode == 0, "the transfer")
        report = follow(server, check)
        if "reset by peer" in report and leader_of(datacenter).program == "consul":
            # Consul can reset a snapshot's connection between two of its own servers.
            report = follow(server, check)
        assert report.count("Nothing that was checked would be lost.") == 1, report
        is_primary = datacenter.name == datacenter.network.primary
        assert ("may sign" in report) == is_primary, report
        stop(server)
    else:
        report = until(lambda: datacenter.status("consul"), "the rollback's status")
        assert "Hand the data back" in report["NextStep"]["Message"]
        stop(server)
        follow(server, hand_back)
    server.start(program, retry_join=[one.address for one in datacenter.servers])
    follow(server, wait)
    return server


def start_new_agents(datacenter, numbers):
    """Start an ``auto_encrypt`` agent of each program, which needs a certificate."""
    agents = {}
    for program in ("consul", "pyconsul"):
        agents[program] = datacenter.new_client(f"new{next(numbers)}")
        join = [server.address for server in datacenter.servers]
        agents[program].start(program, retry_join=join)
    for agent in agents.values():
        until(lambda a=agent: a.get(f"catalog/node/{a.name}"), f"{agent.name} to join")
        datacenter.clients.remove(agent)
        agent.put("agent/leave", None)
    for agent in agents.values():
        agent.process.wait(60)
        datacenter.servers[0].put(f"agent/force-leave/{agent.name}?prune", None)


def root_of(datacenter):
    roots = datacenter.servers[0].get("connect/ca/roots")
    return roots["ActiveRootID"], [root["RootCert"] for root in roots["Roots"]]


def start_datacenters(network, login):
    """Start Consul. Two of the logins also cover another variant of the settings."""
    vault = RealVault(network.directory)
    network.stack.callback(vault.stop)
    api = network.stack.enter_context(kubernetes_api())
    # The tokens end during the migration, so both programs must log in again.
    ttls = {"token_ttl": "1m", "token_max_ttl": "2m"}
    method = add_login(vault, login, network.directory, kubernetes=api, **ttls)
    if login == "jwt":
        root_below(vault, "company", "mesh-root")
    for name in ("dc1", "dc2"):
        config = {"address": vault.url, "auth_method": method}
        config["intermediate_pki_path"] = f"mesh-{name}"
        if (name, login) != ("dc2", "approle"):
            config["root_pki_path"] = "mesh-root"
        connect = {"enabled": True, "ca_provider": "vault", "ca_config": config}
        yield Datacenter(network, name, 3, connect=connect)


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path, "dc1", "dc2")
    with network.stack:
        yield network


@pytest.mark.parametrize("login", LOGINS)
def test_two_datacenters_move_from_consul_and_back(network, login):
    started = time.monotonic()
    dc1, dc2 = start_datacenters(network, login)
    for entry in ENTRIES:
        dc1.servers[0].put("config", entry)
    ports = free_port(), free_port()
    start_client(dc1, "a", {"db": {}, "web": web_proxy(ports[0])})
    start_client(dc1, "b", {"db": {}})
    start_client(dc2, "c", {"web": web_proxy(ports[1])})
    wait_for_healthy_mesh(dc1, dc2)
    root, steps, numbers = root_of(dc1), 0, itertools.count()

    traffic = network.stack.enter_context(contextlib.closing(Traffic()))
    for datacenter, port in zip((dc1, dc2), ports, strict=True):
        wait_for_response(port, "/rows", "localhost", "db /rows")
        traffic.call_mesh(datacenter.name, None, port, MESH_RESPONSES)

    # With the mesh, the client agents come first.
    check, _ = blocks(PAGE, "Replace the client agents")
    for datacenter in (dc2, dc1):
        for client in datacenter.clients:
            follow(client, check)
            client.leave()
            datacenter.start_client(client, "pyconsul")
            wait_for_healthy_mesh(dc1, dc2)
            traffic.check()

    for program, datacenter in itertools.product(("pyconsul", "consul"), (dc2, dc1)):
        for _ in datacenter.servers:
            server = replace_server(datacenter, program)
            for each in (dc1, dc2):
                start_new_agents(each, numbers)
                assert root_of(each) == root, each.name
            traffic.check()
            steps += 1
            leader = leader_of(datacenter).program
            print(time.strftime("%T"), server.name, program, "leader:", leader)
        if program == "pyconsul":
            report = until(lambda d=datacenter: d.status("pyconsul"), "the status")
            assert report["NextStep"]["Action"] == "done"
    traffic.close()
    assert not traffic.failures
    requests = traffic.counts.total() * len(MESH_RESPONSES)
    print(f"{login}: {requests} requests, {steps} steps, ", end="")
    print(f"{time.monotonic() - started:.0f} s")

    # The guide moves the traffic off a machine before its agent returns to Consul.
    for datacenter, port in zip((dc1, dc2), ports, strict=True):
        for client in datacenter.clients:
            client.leave()
            datacenter.start_client(client, "consul")
        wait_for_response(port, "/rows", "localhost", "db /rows")
