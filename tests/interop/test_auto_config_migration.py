"""Clusters with ``auto_config`` change their program, while new client agents join.

A whole migration takes several minutes. ``pytest -s`` shows its steps.
"""

import itertools
import json
from pathlib import Path

import pytest
from auto_config_cluster import AutoConfigDatacenter, saved, saved_file, stop, succeed
from deployment.releases import is_in_history, programs_of
from intro_tokens import intro_token
from migrating_cluster import PROGRAMS, ROOT, Network, until
from real_consul import needs_new_consul

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path, "dc1", "dc2")
    with network.stack:
        yield network


def migrate_check(machine, *flags):
    file = machine.directory / "agent.json"
    succeed(machine, f"pyconsul migrate check -config-file={file} {' '.join(flags)}")


def replace_server(datacenter, server, program):
    if program == "pyconsul":
        if len(datacenter.servers) > 1 and datacenter.leader() is server:
            succeed(server, "consul operator raft transfer-leader")
        migrate_check(server, "-in-place")
    stop(server)
    if program == "consul":
        data_dir = server.settings["data_dir"]
        succeed(
            server,
            f"pyconsul migrate hand-back -data-dir={data_dir} -consul-version=1.22",
        )
    server.start(program)
    datacenter.wait(server)


def findings_for_rollback(client):
    command = "pyconsul migrate status -rollback -format=json"
    report = json.loads(succeed(client, command, statuses=(0, 2, 3)))
    return [text for text in report["Restart"] if "auto-config.json" in text]


def differences(server):
    """Return the records for which the guide's check would stop the migration."""

    def compared():
        output = succeed(server, "pyconsul migrate status -format=json", (0, 2, 3))
        data = json.loads(output)["Data"]
        return data["Compared"] and data

    return until(compared, "the comparison")["Differences"]


def replace_client(datacenter, client, program):
    if program == "pyconsul":
        migrate_check(client)
    else:
        assert not findings_for_rollback(client)
    client.leave()
    datacenter.start_client(client, program)


def rotate_ca(primary, clients):
    """Rotate the CA's root, and wait until each client has saved a new certificate."""
    before = [saved(client) for client in clients]
    server = primary.servers[0]
    config = server.get("connect/ca/configuration")["Config"]
    bits = 256 if config.get("PrivateKeyBits") == 384 else 384
    key = {"PrivateKeyType": "ec", "PrivateKeyBits": bits}
    server.put("connect/ca/configuration", {"Provider": "consul", "Config": key})
    for client, old in zip(clients, before, strict=True):
        until(
            lambda c=client, old=old: saved(c)["Certificate"] != old["Certificate"],
            f"{client.name} to renew its certificate",
        )
        assert saved(client)["Config"] == old["Config"]


@needs_new_consul
def test_two_datacenters_move_from_consul_and_back(network):
    dc1 = AutoConfigDatacenter(network, "dc1", 3, "consul")
    dc2 = AutoConfigDatacenter(network, "dc2", 1, "consul")
    # One client moves before the servers and returns after them. One stays with Consul.
    moving = {dc: dc.new_client(dc.servers[0]) for dc in (dc2, dc1)}
    staying = dc1.new_client(dc1.servers[0])
    for datacenter, client in (*moving.items(), (dc1, staying)):
        datacenter.start_client(client, "consul")
        client.settings["auto_config"]["intro_token"] = "expired"
    for datacenter, client in moving.items():
        replace_client(datacenter, client, "pyconsul")
    rotate_ca(dc1, [*moving.values(), staying])

    paths = set()
    for program in ("pyconsul", "consul"):
        for datacenter in (dc2, dc1):
            paths |= datacenter.join_new_clients("consul", "pyconsul")
            while server := datacenter.next_to_replace(program):
                replace_server(datacenter, server, program)
                paths |= datacenter.join_new_clients("consul", "pyconsul")
                ours = [one for one in dc1.servers if one.program == "pyconsul"]
                if datacenter is dc1 and ours:
                    assert differences(ours[0]) == []
        if program == "pyconsul":
            rotate_ca(dc1, [*moving.values(), staying])
    assert paths == set(itertools.product(("consul", "pyconsul"), repeat=3))

    for datacenter, client in moving.items():
        replace_client(datacenter, client, "consul")
    staying.leave()
    dc1.start_client(staying, "consul")


@needs_new_consul
def test_consul_starts_with_a_file_that_pyconsul_has_created(network):
    dc1 = AutoConfigDatacenter(network, "dc1", 1, "consul")
    client = dc1.new_client(dc1.servers[0])
    dc1.start_client(client, "pyconsul")
    first, valid_token = saved(client), client.settings["auto_config"]["intro_token"]
    client.settings["auto_config"]["intro_token"] = "expired"
    replace_client(dc1, client, "consul")
    assert saved(client)["Certificate"]["CertPEM"] == first["Certificate"]["CertPEM"]

    # Without a saved certificate, only the intro token works against these servers.
    client.leave()
    saved_file(client).write_text(json.dumps(first["Config"]))
    client.settings["auto_config"]["intro_token"] = valid_token
    dc1.start_client(client, "pyconsul")
    assert "Consul cannot read" in findings_for_rollback(client)[0]


def test_an_agent_names_its_file_after_a_restore_has_deleted_its_token(network):
    dc1 = AutoConfigDatacenter(network, "dc1", 1, "pyconsul")
    [server], snapshot = dc1.servers, network.directory / "before.snap"
    succeed(server, f"pyconsul snapshot save {snapshot}")
    client = dc1.new_client(server)
    dc1.start_client(client, "pyconsul")
    succeed(server, f"pyconsul snapshot restore {snapshot}")
    stop(client)
    (log := client.directory / "pyconsul.log").unlink()
    client.start("pyconsul")
    client.get("status/leader")
    hint = f"the agent token in {saved_file(client)} does not exist"
    until(lambda: hint in log.read_text(), "the hint")
    saved_file(client).unlink()
    succeed(client, "pyconsul restart")
    dc1.check_client(client)


@pytest.mark.repetition(of="test_only_a_leader_of_0_11_gets_the_request_again_as_a_map")
@pytest.mark.skipif(
    not is_in_history("0.11"), reason="the Git history lacks the previous release"
)
def test_a_cluster_moves_from_0_11_and_back(network, monkeypatch):
    monkeypatch.setitem(PROGRAMS, "0.11", programs_of("0.11").command(["pyconsul"]))
    dc1 = AutoConfigDatacenter(network, "dc1", 3, "0.11")
    client = dc1.new_client(dc1.servers[0])
    dc1.start_client(client, "0.11")
    client.settings["auto_config"]["intro_token"] = "expired"
    old_file = saved(client)

    paths = dc1.join_new_clients("0.11", "pyconsul")
    for program in ("pyconsul", "0.11"):
        stop(client)
        dc1.start_client(client, program)
        while server := dc1.next_to_replace(program):
            stop(server)
            server.start(program)
            dc1.wait(server)
            paths |= dc1.join_new_clients("0.11", "pyconsul")
        assert saved(client) == old_file
    assert paths == set(itertools.product(("0.11", "pyconsul"), repeat=3))


def test_an_agent_keeps_its_saved_node_name_in_a_restart_in_place(network):
    dc1 = AutoConfigDatacenter(network, "dc1", 1, "pyconsul")
    client = dc1.new_client(dc1.servers[0])
    dc1.start_client(client, "pyconsul")
    # The host's name now applies, as after a rename of the machine.
    del client.settings["node_name"]
    (client.directory / "agent.json").write_text(json.dumps(client.settings))
    succeed(client, "pyconsul restart")
    assert client.get("agent/self")["Config"]["NodeName"] == client.name

    other = saved(client)
    other["Config"]["NodeName"] = "other"
    saved_file(client).write_text(json.dumps(other))
    result = client.run("pyconsul restart")
    assert f'node_name has changed from "{client.name}" to "other"' in result.stderr
    assert client.get("agent/self")["Config"]["NodeName"] == client.name


@needs_new_consul
@pytest.mark.parametrize("programs", [("consul", "pyconsul"), ("pyconsul", "consul")])
def test_the_other_program_accepts_the_values_of_a_server(network, programs):
    ca_file = Path(network.tls_files["dc1"].ca_file)
    ca_file.write_text(f"# Zürich\n{ca_file.read_text()}", "utf-8", newline="\r\n")
    dc1 = AutoConfigDatacenter(network, "dc1", 1, programs[0])
    [server] = dc1.servers
    stop(server)
    separator = "," if programs[0] == "consul" else ", "
    server.settings["tls"]["defaults"]["tls_cipher_suites"] = separator.join(
        f"TLS_ECDHE_{key}_WITH_AES_128_GCM_SHA256" for key in ("ECDSA", "RSA")
    )
    server.start(programs[0], auto_encrypt={"allow_tls": True})
    dc1.wait()

    configured, encrypted = dc1.new_client(server), dc1.new_client(server)
    configured.name = configured.settings["node_name"] = "Web_1.example.com"
    configured.settings["auto_config"] |= {
        "intro_token": intro_token(configured.name.lower()) + "\n",
        "ip_sans": ["{{ GetPrivateIP }}"],
        "dns_sans": [""],
    }
    del encrypted.settings["auto_config"]
    encrypted.settings |= {
        "auto_encrypt": {"tls": True},
        "encrypt": server.settings["encrypt"],
        "retry_join": [server.address],
        "acl": {"enabled": True, "tokens": {"agent": ROOT}},
    }
    for client in (configured, encrypted):
        dc1.start_client(client, programs[1])
        assert client.get("peerings") == []
    log = (server.directory / f"{programs[0]}.log").read_text()
    assert "can't find service Peering" not in log
