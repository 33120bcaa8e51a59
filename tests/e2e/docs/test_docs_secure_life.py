"""The guides for a ``secure-init`` cluster's whole life, with their own commands."""

import json
import re
import shutil
import ssl
import time
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from scale import scaled, soak_only
from secure_site import SecureSite, page_blocks, until

from pyconsul.agent.cluster.bootstrap_guard import LISTEN_S
from pyconsul_client.errors import ApiError

CREATE = "pyconsul secure-init -datacenter=shops "


@pytest.fixture
def site(tmp_path):
    with SecureSite(tmp_path) as site:
        yield site


def wait_for_voters(node, servers):
    def are_voters(raft):
        voters = {one["Node"] for one in raft["Servers"] if one["Voter"]}
        return voters == {server.name for server in servers}

    node.wait_for("/v1/operator/raft/configuration", are_voters, 60)


def value(node, key):
    return node.wait_for(f"/v1/kv/{key}?raw", seconds=90)


def restart(site, nodes):
    for node in nodes:
        node.process.restart()
        site.wait()


def add_london(site):
    token, generate, verify, direct = page_blocks(
        "docs/how-to/secure/second-datacenter.md"
    )
    addresses = ["10.1.0.1", "10.1.0.2", "10.1.0.3"][: scaled(1, 3)]
    site.type(token + re.sub("10.1.0.1 .*", " ".join(addresses), generate))
    for address in addresses:
        site.start(address, "london-server-{}")
    client = site.start("10.1.0.9", "london-client")
    assert "10-1-0-1.london" in site.type(verify)
    assert site.type(direct) == "hello\n"
    assert value(client, "shop/greeting") == "hello"
    return client


@pytest.mark.timeout(300)
def test_a_second_datacenter_and_the_rotation_of_all_secrets(site):
    site.type(CREATE + "10.0.0.1")
    server = site.start("10.0.0.1")
    site.wait()
    client = add_london(site)
    old = shutil.copytree(site.root / "shops/keep", site.root / "old")
    secrets = json.loads((old / "cluster.json").read_text())
    secrets["replication"] = (old / "replication.token").read_text().strip()
    root = server.request("GET", "/v1/connect/ca/roots")["ActiveRootID"]

    prepare, *tls, management, clone, delete, gossip, mesh = page_blocks(
        "docs/how-to/secure/rotate-secrets.md"
    )
    site.type(prepare)
    for block in tls:
        site.type(block)
        site.copy_files()
    restart(site, site.nodes)
    site.type(management + clone)
    site.copy_files()
    for node in site.nodes:
        until(lambda node=node: [node.request("PUT", "/v1/agent/reload")])
    site.type(delete + gossip + mesh)
    site.copy_files()

    for name in ("management", "agents", "dns", "replication"):
        with pytest.raises(ApiError, match="ACL not found"):
            server.request("GET", "/v1/acl/token/self", token=secrets[name])
    assert secrets["encrypt"] not in str(server.request("GET", "/v1/operator/keyring"))
    context = ssl.create_default_context(cafile=site.root / "shops/keep/tls/ca.pem")
    context.load_cert_chain(old / "tls/cert.pem", old / "tls/key.pem")
    with pytest.raises(httpx.TransportError):
        httpx.get(f"https://{server.ip}:8501/", verify=context, trust_env=False)
    client.wait_for("/v1/connect/ca/roots", lambda r: r["ActiveRootID"] != root, 60)
    # A machine without any state needs the new CA, gossip key and agent token.
    site.type("pyconsul secure-init -dir=shops -datacenter=london 10.1.0.4")
    added = site.start("10.1.0.4", "london-server-{}")
    path = f"/v1/catalog/node/{added.name}"
    added.wait_for(path, lambda found: found and found["Node"]["TaggedAddresses"], 60)


@pytest.mark.timeout(300)
def test_backup_outage_recovery_and_the_loss_of_all_servers(site):
    save, inspect, restore, prepare, rebuild, _ = page_blocks(
        "docs/how-to/operate/backup-and-restore.md"
    )
    addresses = ["10.1.0.3", "10.1.0.4", "10.1.0.1", "10.1.0.2"]
    site.type(CREATE + " ".join(addresses))
    servers = [site.start(address) for address in addresses]
    site.wait()
    rotation = page_blocks("docs/how-to/secure/rotate-secrets.md")
    site.type(rotation[0] + rotation[4])  # The servers' files keep the old token.
    site.copy_files()
    servers[0].request("PUT", "/v1/kv/app", b"saved")
    assert '"app"' in site.type(save + inspect)
    servers[0].request("PUT", "/v1/kv/app", b"changed")
    site.type(restore)
    for server in servers:
        server.wait_for("/v1/kv/app?raw&stale", "saved".__eq__, 60)

    for server in servers:
        server.process.close()
    del servers[:2]
    [peers] = page_blocks("docs/how-to/operate/outage-recovery.md", language="json")
    ids = ((one.process.directory / "data/node-id").read_text() for one in servers)
    peers = re.sub("[0-9a-f-]{36}", lambda _: next(ids).strip(), site.local(peers))
    for server in servers:
        (server.process.directory / "data/raft/peers.json").write_text(peers)
        server.process.start()
    [check] = page_blocks("docs/how-to/operate/outage-recovery.md")
    assert site.type(check).count(":8300") == 2
    servers.append(site.start("10.1.0.5"))
    client = site.start("10.1.0.9", "client")
    wait_for_voters(client, servers)
    assert value(client, "app") == "saved"

    for server in servers:
        site.lose_disk(server)
    site.type(prepare)
    site.copy_files()
    for server in servers:
        shutil.copy(site.root / "recovery.hcl", server.config)
        server.process.start()
    site.type(rebuild)
    for server in servers[: scaled(1, 3)]:
        (server.config / "recovery.hcl").unlink()
        restart(site, [server])
    assert value(client, "app") == "saved"


@pytest.mark.timeout(300)
def test_the_primary_is_rebuilt_from_the_copies_of_a_secondary(site):
    site.type(CREATE + "10.0.0.1 10.0.0.2")
    servers = [site.start("10.0.0.1"), site.start("10.0.0.2")]
    site.wait()
    client = add_london(site)
    london = [node for node in site.nodes if node not in (*servers, client)]
    site.type(
        ". shops/keep/env.sh; pyconsul intention create -deny web db\n"
        "pyconsul acl role create -name=ops -policy-name=replication\n"
        "pyconsul acl token create -role-name=ops -expires-ttl=1h"
    )

    def contents(node):
        tokens = {
            token["SecretID"]: [
                link["Name"]
                for key in ("Policies", "Roles")
                for link in token.get(key) or ()
            ]
            for token in node.request("GET", "/v1/acl/tokens")
        }
        intentions = node.request("GET", "/v1/connect/intentions")
        return tokens, [(one["SourceName"], one["Action"]) for one in intentions]

    def wait_for_status(is_expected):
        path = "/v1/operator/replication"
        return until(lambda: is_expected(str(london[0].request("GET", path))))

    def is_current(status):
        return status.count("'UpToDate': True") == 6

    tokens = servers[0].request("GET", "/v1/acl/tokens")
    [revoked] = [one["AccessorID"] for one in tokens if one["Description"] == "dns"]
    servers[0].request("DELETE", f"/v1/acl/token/{revoked}")
    before = contents(servers[0])
    until(lambda: contents(london[0]) == before)
    wait_for_status(is_current)
    body = {"Local": True, "Roles": [{"Name": "ops"}]}
    local = london[0].request("PUT", "/v1/acl/token", body)
    prune, *copy, unlink, link = page_blocks("docs/how-to/operate/lost-primary.md")
    site.type(". shops/keep/env.sh; pyconsul snapshot save backup.snap")
    policy = servers[0].request("PUT", "/v1/acl/policy", {"Name": "newer"})
    body |= {"Policies": [{"ID": policy["ID"]}]}
    newer = until(lambda: london[0].request("PUT", "/v1/acl/token", body))
    assert newer["AccessorID"] in site.type(prune)
    assert contents(london[0])[0] == before[0] | {local["SecretID"]: ["ops"]}
    for server in servers:
        site.lose_disk(server)
    site.type(page_blocks("docs/how-to/operate/backup-and-restore.md")[3])
    site.copy_files()
    for server in servers:
        shutil.copy(site.root / "recovery.hcl", server.config)
        server.process.start()
    cluster_id = wait_for_status(re.compile(r"cluster_id to (\S+)").search)[1]
    assert site.type("".join(copy) * 2) == ""  # The steps are safe to repeat.
    assert site.type(unlink) == ""
    assert contents(london[0]) == before  # No token outlives its deny rules.
    for server in london:
        setting = f'connect {{ ca_config {{ cluster_id = "{cluster_id}" }} }}'
        (server.config / "accept.hcl").write_text(setting)
        server.process.restart()
        value(server, "shop/greeting")
    wait_for_status(is_current)
    assert site.type(link) == ""
    assert contents(servers[0]) == before
    before[0][local["SecretID"]] = ["ops"]
    assert contents(london[0]) == before


def grow_and_lose_the_first_disk(site, *, was_updated=False):
    """Return both servers. The first one is stopped, and has its original file."""
    site.type(CREATE + "10.0.0.1")
    first = site.start("10.0.0.1")
    until(lambda: first.request("PUT", "/v1/kv/app", b"kept"))
    site.type("pyconsul secure-init -dir=shops 10.0.0.2")
    second = site.start("10.0.0.2")
    wait_for_voters(second, [first, second])
    if was_updated:
        original = (first.config / "pyconsul.hcl").read_text()
        site.copy_files()
        restart(site, [first])
        second.wait_for("/v1/agent/members", lambda m: "bootstrap" not in str(m), 60)
        (first.config / "pyconsul.hcl").write_text(original)
    # After this, neither Raft nor gossip contacts the first server.
    site.type(". shops/keep/env.sh; pyconsul leave")
    wait_for_voters(second, [second])
    site.lose_disk(first)
    assert "bootstrap_expect = 1" in (first.config / "pyconsul.hcl").read_text()
    return first, second


def log_of(node):
    return (node.process.directory / "log").read_text()


@pytest.mark.timeout(300)
@pytest.mark.parametrize("was_updated", [True, False][: scaled(1, 2)])
def test_the_first_server_rejoins_with_its_old_file(site, was_updated):
    first, _ = grow_and_lose_the_first_disk(site, was_updated=was_updated)
    first.process.start()
    assert value(first, "app") == "kept"
    assert "Ignoring bootstrap_expect = 1" in log_of(first)


def backdate_certificate(site, node):
    file = node.config / "tls/cert.pem"
    old = x509.load_pem_x509_certificate(file.read_bytes())
    [key] = (site.root / "shops/keep").rglob("ca*key*")
    new = x509.CertificateBuilder(
        old.issuer,
        old.subject,
        old.public_key(),
        old.serial_number,
        datetime.now(UTC) - timedelta(hours=2),
        datetime.now(UTC) + timedelta(days=365),
        list(old.extensions),
    ).sign(load_pem_private_key(key.read_bytes(), None), old.signature_hash_algorithm)
    file.write_bytes(new.public_bytes(Encoding.PEM))


@pytest.mark.repetition(of="test_the_first_server_rejoins_with_its_old_file")
@pytest.mark.timeout(300)
def test_a_first_server_with_an_old_certificate_waits_for_late_peers(site):
    first, second = grow_and_lose_the_first_disk(site)
    backdate_certificate(site, first)
    second.process.close()
    first.process.start()
    until(lambda: log_of(first).count("Checking for an existing cluster") == 2)
    time.sleep(LISTEN_S + 1)
    second.process.start()
    assert value(first, "app") == "kept"


@soak_only()
def test_a_second_cluster_is_reported_until_it_is_repaired(site):
    first, second = grow_and_lose_the_first_disk(site)
    second.process.close()
    first.process.start()
    until(lambda: first.request("PUT", "/v1/kv/app", b"split"))
    second.process.start()
    path = "/v1/operator/diagnostics"
    second.wait_for(path, lambda reports: "single-cluster" in str(reports), 60)
    site.lose_disk(first)
    site.copy_files()
    first.process.start()
    assert value(first, "app") == "kept"
    second.wait_for(path, lambda reports: "single-cluster" not in str(reports), 60)


@soak_only()
def test_the_only_server_is_replaced(site):
    site.type(CREATE + "10.0.0.1; . shops/keep/env.sh")
    first = site.start("10.0.0.1")
    site.type("pyconsul wait; pyconsul kv put app kept")
    site.type(page_blocks("docs/how-to/secure/secure-cluster.md")[-1])
    new = site.start("10.0.0.5")
    wait_for_voters(new, [first, new])
    site.type("pyconsul leave")
    wait_for_voters(new, [new])
    first.process.close()
    assert site.type(". shops/keep/env.sh; pyconsul kv get app") == "kept\n"
