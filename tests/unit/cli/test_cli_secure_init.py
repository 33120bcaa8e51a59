"""``secure-init``: what it writes is what agents take, and it never loses a secret."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from pyconsul.agent.cluster.server import acl_options
from pyconsul.cli.commands.tls.secure_init_files import Cluster, client_config
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import tls_settings

HOST = HostFacts("box", lambda: ["10.0.0.7"], lambda: ["2001:db8::7"])


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(folder: str) -> AgentConfig:
    return build(parse_flags([f"-config-dir={folder}"], AGENT_FLAGS), HOST)


def contents() -> dict[str, bytes]:
    return {
        str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()
    }


def names(folder: str) -> tuple[list[str], list[str]]:
    """Return the names and addresses of a certificate."""
    data = Path(folder, "tls/cert.pem").read_bytes()
    kind = x509.SubjectAlternativeName
    found = x509.load_pem_x509_certificate(data).extensions.get_extension_for_class(
        kind
    )
    addresses = found.value.get_values_for_type(x509.IPAddress)
    return found.value.get_values_for_type(x509.DNSName), list(map(str, addresses))


def test_agents_take_what_it_writes(run: Any) -> None:
    words = ("-datacenter=shops", "-domain=corp", "-dir=x", "-days=30")
    status, out, err = run("secure-init", *words, "10.0.0.1", "2001:db8::1", "db.corp")
    assert (status, err) == (0, "")
    assert "scp -r x/server-2001-db8--1/. root@[2001:db8::1]:/etc/pyconsul/" in out
    servers = [
        read(f"x/server-{one}") for one in ("10.0.0.1", "2001-db8--1", "db.corp")
    ]
    client = read("x/client")
    for one in (*servers, client):
        assert (one.datacenter, one.domain) == ("shops", "corp.")
        assert one.acl_enabled
        assert one.acl_default_policy == "deny"
        assert one.raw["encrypt"] == client.raw["encrypt"]
        assert one.acl_tokens["agent"] == client.acl_tokens["agent"]
    assert all(Path(one.raw["key_file"]).is_file() for one in servers)
    assert all(one.raw["auto_encrypt"] == {"allow_tls": True} for one in servers)
    # Clients get theirs from the servers.
    assert client.raw["auto_encrypt"] == {"tls": True}
    assert not client.raw.get("cert_file")
    assert "initial_management" not in client.acl_tokens
    assert [one.bootstrap_expect for one in servers] == [3, 3, 3]
    first = {one.secret for one in acl_options(servers[0]).initial_tokens}
    assert first == {client.acl_tokens["agent"], client.acl_tokens["dns"]}
    assert "server.shops.corp" in names("x/server-db.corp")[0]
    assert "db.corp" in names("x/server-db.corp")[0]
    assert "10.0.0.1" in names("x/server-10.0.0.1")[1]
    assert not [path for path in Path().rglob("*") if path.stat().st_mode & 0o77]


def test_servers_and_certificates_come_later(run: Any) -> None:
    assert run("secure-init", "10.0.0.1")[0] == 0
    before = contents()
    assert run("secure-init", "10.0.0.1", "10.0.0.2")[0] == 0
    after = contents()
    changed = {path for path in before if before[path] != after[path]}
    assert changed == {
        "dc1/client/pyconsul.hcl",
        "dc1/server-10.0.0.1/pyconsul.hcl",
        "dc1/keep/cluster.json",
    }
    added = read("dc1/server-10.0.0.2")
    assert added.bootstrap_expect == 0
    assert acl_options(added).initial_tokens == ()
    assert list(read("dc1/client").retry_join) == ["10.0.0.1", "10.0.0.2"]
    assert run("secure-init", "-renew")[0] == 0
    renewed = contents()
    changed = {path for path in after if after[path] != renewed[path]}
    pairs = ("tls/cert.pem", "tls/key.pem")
    folders = ("keep", "server-10.0.0.1", "server-10.0.0.2")
    assert changed == {f"dc1/{folder}/{name}" for folder in folders for name in pairs}


def test_clients_of_an_older_cluster_keep_their_certificates(run: Any) -> None:
    assert run("secure-init", "10.0.0.1")[0] == 0
    settings = Path("dc1/keep/cluster.json")
    found = json.loads(settings.read_bytes())
    del found["signs_clients"]
    settings.write_text(json.dumps(found))
    Path("dc1/client/pyconsul.hcl").write_bytes(client_config(Cluster(**found)))
    assert run("secure-init", "-renew", "10.0.0.2")[0] == 0
    client = read("dc1/client")
    assert "auto_encrypt" not in client.raw
    assert Path(client.raw["key_file"]).is_file()
    assert client.acl_tokens["agent"] == found["agents"]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "Specify the server addresses"),
        (["10.0.0.1/24"], '"10.0.0.1/24" is not a valid IP address or host name'),
        (["-datacenter=../x", "10.0.0.1"], "only a-z, 0-9, - and _ are allowed"),
        (["-days=0", "10.0.0.1"], "-days must be positive"),
    ],
)
def test_nothing_is_written_after_a_mistake(
    run: Any, words: list[str], said: str
) -> None:
    status, _, err = run("secure-init", *words)
    assert status == 1
    assert said in err
    assert not contents()


def test_a_cluster_is_never_written_over(run: Any) -> None:
    assert run("secure-init", "10.0.0.1")[0] == 0
    before = contents()
    status, _, err = run("secure-init", "10.0.0.1")
    assert (status, contents()) == (1, before)
    assert "dc1 already contains this cluster" in err


@pytest.mark.parametrize("later", [False, True])
def test_the_grpc_tls_port_opens_only_on_request(run: Any, later: bool) -> None:
    if later:
        assert run("secure-init", "10.0.0.1")[0] == 0
        assert read("dc1/server-10.0.0.1").ports.grpc_tls == -1
    before = contents()
    status, out, _ = run("secure-init", "-grpc-tls", "10.0.0.1")
    assert status == 0
    assert "8503/tcp" in out
    changed = {name for name, data in before.items() if contents()[name] != data}
    assert changed <= {"dc1/keep/cluster.json"}
    assert run("secure-init", "10.0.0.2")[0] == 0
    for address in ("10.0.0.1", "10.0.0.2"):
        server = read(f"dc1/server-{address}")
        assert (server.ports.grpc_tls, server.grpc_tls_addrs) == (8503, (address,))
        # A cluster peer has no certificate from this cluster's CA.
        assert not tls_settings(server.raw, "grpc").verify_incoming
    assert read("dc1/client").ports.grpc_tls == -1


@pytest.mark.parametrize("joins", ['["lb"]', '[\n "lb",\n]', '[ # ours\n "lb"\n]'])
def test_adding_servers_keeps_edits_and_ends_bootstrap_mode(run, joins):
    run("secure-init", "10.0.0.1")
    edited = [*Path().rglob("*.hcl"), Path("dc1/keep/env.sh")]
    for path in edited:
        path.write_text(path.read_text().replace('["10.0.0.1"]', joins) + "# edit\n")
    assert "Removed bootstrap_expect" in run("secure-init", "10.0.0.2", "10.0.0.3")[1]
    assert all(path.read_text().endswith("# edit\n") for path in edited)
    for agent in map(read, ("dc1/client", "dc1/server-10.0.0.1")):
        assert {"lb", "10.0.0.2", "10.0.0.3"} <= set(agent.retry_join)
        assert not agent.bootstrap


def test_a_cluster_whose_keep_directory_is_elsewhere_is_not_replaced(run):
    run("secure-init", "10.0.0.1")
    Path("dc1/keep").rename("safe")
    before = contents()
    assert "Put dc1/keep back" in run("secure-init", "10.0.0.2")[2]
    assert contents() == before


def test_the_operators_file_is_not_replaced_with_a_generated_one(run):
    run("secure-init", "10.0.0.1", "10.0.0.2")
    Path("dc1/server-10.0.0.2/grpc.hcl").write_text("# ours")
    before = contents()
    assert "grpc.hcl already exists" in run("secure-init", "-grpc-tls")[2]
    assert contents() == before


def test_a_datacenter_needs_a_replication_token(run):
    run("secure-init", "10.0.0.1")
    before = contents()
    error = run("secure-init", "-dir=dc1", "-datacenter=dc2", "10.1.0.1")[2]
    assert "> dc1/keep/replication.token" in error
    assert contents() == before


def test_renewal_keeps_the_names_that_the_operator_added(run):
    run("secure-init", "10.0.0.1")
    ca = ("-ca=dc1/keep/tls/ca.pem", "-key=dc1/keep/tls/ca-key.pem")
    run("tls", "cert", "create", "-server", *ca, "-additional-dnsname=lb.example")
    Path("dc1-server-consul-0.pem").replace("dc1/server-10.0.0.1/tls/cert.pem")
    run("secure-init", "-renew")
    assert names("dc1/server-10.0.0.1") == (
        ["server.dc1.consul", "localhost", "*.server.dc1.consul", "lb.example"],
        ["127.0.0.1", "10.0.0.1"],
    )


def test_a_renewal_reports_no_more_days_than_the_ca_has_left(run, monkeypatch):
    monkeypatch.setattr("pyconsul.cli.commands.tls.secure_init_steps._CA_DAYS", 20)
    run("secure-init", "10.0.0.1")
    output = str(run("secure-init", "-renew"))
    assert "valid for 19 days" in output
    assert "Their CA expires on" in output
    output = str(run("secure-init", "-renew", "-days=10"))
    assert "valid for 10 days" in output
    assert "Their CA" not in output


def test_a_server_certificate_is_valid_for_federation_through_gateways(run):
    run("secure-init", "10.0.0.1")
    Path("dc1/server-10.0.0.1/gateways.hcl").write_text(
        "connect { enable_mesh_gateway_wan_federation = true }"
    )
    assert run("validate", "dc1/server-10.0.0.1")[0] == 0


def areas(folder):
    config = read(f"dc1/{folder}")
    assert not config.retry_join_wan
    return {area.peer_datacenter: list(area.retry_join) for area in config.areas}


def test_the_areas_follow_the_servers_of_the_hub_and_its_branches(run):
    def init(*words):
        status, out, error = run("secure-init", "-dir=dc1", *words)
        assert (status, error) == (0, "")
        return out

    init("10.0.0.1")
    Path("dc1/keep/replication.token").write_text("replicate")
    assert "8300/tcp in both" in init("-datacenter=east", "-area", "10.1.0.1")
    init("-datacenter=west", "-area", "10.2.0.1")
    init("10.0.0.2")
    init("-datacenter=east", "-remove=10.1.0.1", "10.1.0.2")
    for hub in ("server-10.0.0.1", "server-10.0.0.2"):
        assert areas(hub) == {"east": ["10.1.0.2"], "west": ["10.2.0.1"]}
    for branch in ("east-server-10.1.0.2", "west-server-10.2.0.1"):
        assert areas(branch) == {"dc1": ["10.0.0.1", "10.0.0.2"]}
    assert "area delete" in init("-datacenter=west", "-remove=10.2.0.1")
    init("10.0.0.3")
    assert areas("server-10.0.0.3") == {"east": ["10.1.0.2"]}
    assert "exists" in run("secure-init", "-dir=dc1", "-area", "10.0.0.4")[2]
