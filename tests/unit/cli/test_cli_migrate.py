"""``migrate check`` reports what a snapshot, configuration or cluster would lose."""

import json
from pathlib import Path

import pytest
from newer_snapshots import UNUSED, archive_of, bound_gateway, entry, record, virtual_ip
from power_cuts import read_image
from raft_directories import KEYS, consul_directory, pyconsul_directory, seen_by_consul

from pyconsul.lib.protobuf_structs import encode_struct
from pyconsul.types.peering.records import Peering
from pyconsul_support.platform.files import lock


def check(run, *flags):
    status, out, error = run("migrate", "check", "-format=json", *flags)
    assert not error
    findings = json.loads(out)["Findings"]
    return status, "\n".join(f"{one['Severity']}: {one['Message']}" for one in findings)


def jwt_method(**config):
    config |= {"JWTSupportedAlgs": ["RS256"]}
    return record(27, {"Name": "login", "Type": "jwt", "Config": config})


KUBERNETES = {"type": "kubernetes", "params": {"role": "mesh"}}


def vault_ca(**config):
    config = {"Address": "http://127.0.0.1:1", "RootPKIPath": "root"} | config
    return record(15, {"Provider": "vault", "Config": config})


def iam_method(**config):
    config |= {"BoundIAMPrincipalARNs": "arn:aws:iam::111122223333:role/app"}
    return record(27, {"Name": "login", "Type": "aws-iam", "Config": config})


@pytest.mark.parametrize(
    ("item", "status", "text"),
    [
        (
            UNUSED["rate-limit config entries"],
            2,
            "without effect: rate-limit config entries (1)",
        ),
        (iam_method(MaxRetries="2"), 0, "The data needs Consul 1.12 or later"),
        (iam_method(MaxRetries="many"), 2, "auth methods can fail"),
        (virtual_ip("web", 1), 0, "The data needs Consul 1.11 or later"),
        (bound_gateway(), 0, "The data needs Consul 1.15 or later"),
        (record(65, {"Name": "team"}), 3, "would be rejected"),
        (record(2, {"Key": ".pyconsul/x"}), 2, "wrote them: .pyconsul/x"),
        (record(2, {"Key": "a", "Value": ".pyconsul/x"}), 0, ""),
        (jwt_method(), 2, "these auth methods: login"),
        (jwt_method(OIDCDiscoveryURL="https://127.0.0.1"), 0, ""),
        (record(19, {"ID": "1", "Name": "p", "Rules": "key {"}), 3, "ACL policies"),
        (record(12, {"ID": "1", "DestinationName": "db"}), 0, "Destinations: db"),
        (entry("service-splitter", "web", Splits=[]), 2, "service-splitter/web"),
        (entry("service-defaults", "web", Protocol="http"), 0, ""),
        (entry("proxy-defaults", "global", Protocol="http"), 0, ""),
        (vault_ca(AuthMethod={"Type": "aws"}), 3, "replace AuthMethod with a Token"),
        (vault_ca(token="t"), 0, "private key in Raft"),
        (vault_ca(AuthMethod={"Type": "aws"}, RootPKIPath=""), 0, "key in Raft"),
        (vault_ca(auth_method=KUBERNETES), 0, "Vault was not contacted"),
        (record(15, {"Provider": "consul", "Config": {"LeafCertTTL": "1s"}}), 3, "TTL"),
        (record(15, {"Provider": "consul", "Config": {"LeafCertTTL": "9h"}}), 0, ""),
    ],
    ids=range(21),
)
def test_snapshot_findings(run, tmp_path, item, status, text):
    path = tmp_path / "a.snap"
    path.write_bytes(archive_of(item))
    found = check(run, f"-snapshot={path}")
    assert found[0] == status
    assert text in found[1] if text else not found[1]


@pytest.mark.parametrize(
    ("settings", "status", "text"),
    [
        ('connect { ca_provider = "aws-pca" }', 2, "AWS Private CA"),
        (
            'connect { ca_provider = "vault", ca_config { auth_method {} } }',
            2,
            "cannot log in",
        ),
        ('retry_join = ["provider=triton"]', 3, "would not start"),
        ("unknown = 1", 3, "invalid config key unknown"),
        ("server = true bootstrap_expect = 3", 0, "note: bootstrap_expect"),
        ('partition = "default"', 0, 'note: "partition"'),
        ('partition = "team"', 3, "would not start"),
    ],
)
def test_configuration_findings(run, tmp_path, settings, status, text):
    path = tmp_path / "agent.conf"
    path.write_text(settings)
    found = check(run, f"-config-file={path}", "-config-format=hcl")
    assert (found[0], text in found[1]) == (status, True), found


def test_the_text_report_has_a_section_for_each_source(run, tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "a.snap").write_bytes(archive_of(record(2, {"Key": ".pyconsul/\x1b"})))
    flags = f"-config-dir={tmp_path / 'etc'}", f"-snapshot={tmp_path / 'a.snap'}"
    status, out, _ = run("migrate", "check", *flags)
    lines = out.splitlines()
    assert (status, "\x1b" in out) == (2, False)
    assert lines[:2] == ["Checked the configuration.", "Checked the snapshot:"]
    assert lines[2].startswith("  warning  The KV API")
    assert lines[3:] == ["You can migrate, but review the warnings first."]


def test_a_source_that_cannot_be_read_is_an_error(agent, run, tmp_path):
    (tmp_path / "bad.snap").write_bytes(archive_of()[:-20])
    agent.answer("GET /v1/snapshot", b"Permission denied", 403)
    for flags, text in [
        ([f"-snapshot={tmp_path / 'bad.snap'}"], "Error reading snapshot"),
        ([f"-snapshot={tmp_path / 'missing'}"], "no such file"),
        ([f"-config-dir={tmp_path / 'missing'}"], "no such file"),
        (["a.snap"], "Use -snapshot"),
        ([], "use a management token"),
    ]:
        status, out, error = run("migrate", "check", *flags)
        assert (status, out, text in error) == (1, "", True), error


def member(name, build, status=1, **tags):
    tags = {"role": "consul", "raft_vsn": "3", "build": f"{build}:abc"} | tags
    return {"Name": name, "Status": status, "Tags": tags}


@pytest.mark.parametrize(
    ("other", "status", "text"),
    [
        (member("b", "1.22.0", pyconsul="0.2.0"), 0, "one at a time: a\n"),
        (member("b", "1.6.0", status=3), 0, "one at a time: a\n"),
        (member("b", "1.20.0"), 0, "one at a time: a, b\nnote: Run this"),
        (member("b", "1.16.2+ent"), 0, "versions of these agents: b (1.16.2)"),
        (member("b", "1.15.4"), 2, "upgrade these servers: b (1.15.4)"),
        (member("b", "2.0.0"), 0, "one at a time: a, b\n"),
        (member("b", "2.1.3"), 0, "not run with any Consul 2.x. Save a snapshot"),
        (member("b", "2.2.0"), 0, "other than Consul 1.7 to 2.1: b (2.2.0)"),
        (member("b", "2.1.0", role="node"), 0, "these agents: b (2.1.0)"),
        (member("b", "1.7.3", raft_vsn="2"), 0, "raft_protocol = 3: b"),
        (member("b", "1.7.3", acls="2"), 0, "legacy ACL system: b"),
        (member("b", "1.7.3", status=4), 2, "failed servers first: b"),
        (member("b", "2.2.0", role="node"), 2, "with the servers: b (2.2.0)"),
    ],
)
def test_cluster_findings(agent, run, other, status, text):
    agent.answer("GET /v1/snapshot", archive_of())
    agent.answer("GET /v1/agent/members", [member("a", "1.10.11"), other])
    agent.answer("GET /v1/agent/self", {})
    agent.answer("GET /v1/catalog/datacenters", ["dc1", "dc2"])
    found = check(run)
    assert (found[0], text in found[1]) == (status, True), found
    assert found[1].endswith("primary last: dc1, dc2")


def serve_cluster(agent, members, about):
    agent.answer("GET /v1/snapshot", archive_of())
    agent.answer("GET /v1/agent/members", members)
    agent.answer("GET /v1/agent/self", about)
    agent.answer("GET /v1/catalog/datacenters", ["dc1"])


@pytest.mark.parametrize(
    ("use_tls", "queried", "settings", "status", "names"),
    [
        ("1", "a", {"CertFile": "a.pem"}, 2, "b (1.7.3), c (1.8.0)"),
        ("", "a", {}, 0, ""),
        ("1", "a", {"VerifyIncomingRPC": True}, 0, ""),
        ("1", "a", {"TLS": {"InternalRPC": {"VerifyIncoming": True}}}, 0, ""),
        ("1", "b", {"VerifyIncoming": True}, 2, "b (1.7.3), c (1.8.0)"),
        ("1", "b", {"AutoEncryptTLS": True}, 0, "c (1.8.0)"),
    ],
)
def test_old_clients_that_might_lack_a_certificate(
    agent, run, use_tls, queried, settings, status, names
):
    builds = {"b": "1.7.3", "c": "1.8.0", "d": "1.8.1"}
    members = [member(name, build, role="node") for name, build in builds.items()]
    members.append(member("a", "1.7.3", use_tls=use_tls))
    config = {"NodeName": queried, "Server": queried == "a"}
    serve_cluster(agent, members, {"Config": config, "DebugConfig": settings})
    found, text = check(run)
    named = [row.split(": ")[-1] for row in text.splitlines() if "before 1.8.1" in row]
    assert (found, named) == (status, [names] if names else [])


@pytest.mark.parametrize(("node", "status"), [("b", 0), ("a", 2)])
def test_the_server_that_starts_in_place_can_be_stopped(
    agent, run, tmp_path, node, status
):
    serve_cluster(agent, [member("a", "1.20.0"), member("b", "1.20.0", status=4)], {})
    config = tmp_path / "server.hcl"
    config.write_text(
        f'server = true\nnode_name = "{node}"\nbind_addr = "127.0.0.1"\n'
        f'data_dir = "{tmp_path}"'
    )
    found, text = check(run, "-in-place", f"-config-file={config}")
    assert (found, "failed servers first: b" in text) == (status, bool(status)), text


def test_services_on_servers_are_reported_from_a_snapshot(run, tmp_path):
    placed = ("s1", "consul"), ("s1", "billing"), ("c1", "web")
    records = [
        record(0, {"Node": node, "Service": {"ID": name, "Service": name}})
        for node, name in placed
    ]
    (tmp_path / "a.snap").write_bytes(archive_of(*records))
    status, text = check(run, f"-snapshot={tmp_path / 'a.snap'}")
    assert (status, text.rpartition(": ")[2]) == (2, "billing on s1")


def test_agentless_proxies_are_reported_from_a_snapshot(run, tmp_path):
    proxy = {"ID": "p", "Service": "p", "Kind": "connect-proxy"}
    records = [record(0, {"Node": node, "Service": proxy}) for node in ("c1", "pods")]
    records.append(record(0, {"Node": "c1", "Check": {"CheckID": "serfHealth"}}))
    (tmp_path / "a.snap").write_bytes(archive_of(*records))
    status, text = check(run, f"-snapshot={tmp_path / 'a.snap'}")
    assert status == 0
    assert "have proxies but no agent: pods" in text


@pytest.mark.parametrize("side", ["acceptor", "dialer"])
def test_only_the_acceptor_of_a_peering_needs_a_setting(run, side):
    path = Path(__file__).parents[2] / "data" / "consul-1.20" / f"peering-{side}.snap"
    _, text = check(run, f"-snapshot={path}")
    assert ("These peers dial this cluster: " in text) == (side == "acceptor")
    assert "without effect" not in text
    if side == "dialer":  # Its only proxies are the imported ones.
        assert "have proxies but no agent" not in text


@pytest.mark.parametrize(("server", "status"), [(True, 2), (False, 0)])
def test_registrations_in_a_data_dir_are_reported(run, tmp_path, server, status):
    saved = {
        tmp_path / "services" / ("a" * 32): {
            "Service": {"ID": "billing", "Service": "b"}
        },
        tmp_path / "checks" / ("b" * 32): {"Check": {"CheckID": "disk"}},
    }
    for path, content in saved.items():
        path.parent.mkdir()
        path.write_text(json.dumps(content))
    config = {"server": server, "data_dir": str(tmp_path), "bind_addr": "127.0.0.1"}
    (tmp_path / "agent.json").write_text(json.dumps(config))
    result, text = check(run, f"-config-file={tmp_path / 'agent.json'}")
    assert result == status
    assert ("again: billing" in text, "again: disk" in text) == (server, server)
    assert all(path.exists() for path in saved)


def server_config(tmp_path, **settings):
    path = tmp_path / "server.json"
    defaults = {"server": True, "data_dir": str(tmp_path / "data")}
    path.write_text(json.dumps(defaults | settings))
    path.chmod(0o600)
    return path


def test_check_and_validate_predict_the_import(agent, run, tmp_path):
    raft, config = consul_directory(tmp_path / "data", "wal"), server_config(tmp_path)
    status, findings = check(run, f"-config-file={config}")
    assert (status, findings) == (
        0,
        f"note: The server will import {raft}/wal when it first starts",
    )
    assert run("validate", str(config))[:2] == (0, "Configuration is valid!\n")

    raft.with_name("node-id").write_text("x")
    in_place = "-in-place", f"-config-file={config}"
    assert "blocker: An agent that" in check(run, *in_place)[1]
    assert check(run, f"-config-file={config}")[0] == 0
    raft.with_name("node-id").unlink()

    next(raft.glob("snapshots/*/state.bin")).write_bytes(b"x")
    # A migration that starts with an empty data_dir is not affected.
    for flags, wanted in (in_place, 3), (in_place[1:], 0):
        status, findings = check(run, *flags)
        assert status == wanted
        assert "state.bin: the checksum is wrong" in findings
    assert run("migrate", "check", "-in-place")[0] == 1
    status, _, error = run("validate", str(config))
    assert status == 0
    assert "state.bin: the checksum is wrong" in error


@pytest.mark.parametrize(
    ("settings", "status", "start"),
    [
        ({}, 2, "warning: Peerings keep"),
        ({"ports": {"grpc_tls": 8503}}, 0, "note: Peerings keep"),
        ({"ports": {"grpc_tls": 8503}}, 0, "note: Consul 1.11 to 1.15"),
        ({"server": False}, 0, ""),
    ],
)
def test_in_place_also_checks_a_servers_cluster(
    agent, run, tmp_path, settings, status, start
):
    records = [
        record(0, {"Node": "a", "Service": {"ID": name, "Service": name}})
        for name in ("consul", "billing")
    ]
    records.append(record(35, encode_struct(Peering(id="1", name="far"))))
    agent.answer("GET /v1/snapshot", archive_of(*records))
    agent.answer("GET /v1/agent/members", [member("a", "1.15.0")])
    agent.answer("GET /v1/agent/self", {})
    agent.answer("GET /v1/catalog/datacenters", ["dc1"])
    config = server_config(tmp_path, **settings)
    result, text = check(run, "-in-place", f"-config-file={config}")
    assert result == status
    assert start in text if start else not agent.asked
    assert "billing" not in text


@pytest.mark.parametrize(
    ("in_files", "running", "count"),
    [(True, True, 1), (True, False, 1), (False, True, 1), (False, False, 0)],
)
def test_leave_on_terminate_is_one_note(agent, run, tmp_path, in_files, running, count):
    about = {"Config": {"Server": True}, "DebugConfig": {"LeaveOnTerm": running}}
    serve_cluster(agent, [member("a", "1.22.0")], about)
    config = server_config(tmp_path, leave_on_terminate=in_files)
    status, text = check(run, "-in-place", f"-config-file={config}")
    assert (status, text.count("note: With leave_on_terminate")) == (0, count)


@pytest.mark.parametrize(
    ("is_server", "primary", "status"),
    [(True, "dc1", 3), (True, "dc0", 0), (False, "dc0", 0), (False, "dc1", 3)],
)
def test_another_login_blocks_only_the_primary(agent, run, is_server, primary, status):
    config = {"Server": is_server, "Datacenter": "dc1", "PrimaryDatacenter": primary}
    serve_cluster(agent, [member("a", "1.22.0")], {"Config": config})
    agent.answer("GET /v1/snapshot", archive_of(vault_ca(AuthMethod={"Type": "gcp"})))
    assert check(run)[0] == status


@pytest.mark.parametrize(
    ("primary", "enabled", "status"),
    [("dc1", True, 3), ("dc0", True, 0), ("dc1", False, 0)],
)
def test_the_files_say_whether_a_server_needs_the_login(
    agent, run, tmp_path, primary, enabled, status
):
    serve_cluster(agent, [member("a", "1.22.0")], {})
    agent.answer("GET /v1/snapshot", archive_of(vault_ca(AuthMethod={"Type": "gcp"})))
    connect = {"enabled": enabled}
    config = server_config(tmp_path, primary_datacenter=primary, connect=connect)
    assert check(run, "-in-place", f"-config-file={config}")[0] == status


@pytest.mark.parametrize(("is_down", "cause"), [(True, "refused"), (False, "denied)")])
def test_in_place_warns_without_the_cluster(agent, run, tmp_path, is_down, cause):
    agent.down = is_down
    agent.answer("GET /v1/snapshot", b"Permission denied", 403)
    status, text = check(run, "-in-place", f"-config-file={server_config(tmp_path)}")
    assert status == 2
    assert text.startswith("warning: The running cluster could not be checked")
    assert f"{cause}. If peers or agentless proxies" in text


def test_raft_data_that_cannot_be_read_does_not_fail_a_check(run, tmp_path):
    raft, config = consul_directory(tmp_path / "data", "wal"), server_config(tmp_path)
    (raft / "raft.db").symlink_to("raft.db")  # Even root cannot open this.
    status, findings = check(run, f"-config-file={config}")
    assert (status, "note: Cannot check whether" in findings) == (0, True)
    status, _, error = run("validate", str(config))
    assert (status, "Cannot check" in error) == (0, False)


def test_hand_back_converts_a_directory_and_leaves_no_lock_file(run, tmp_path):
    raft = pyconsul_directory(tmp_path)
    status, out, _ = run(
        "migrate", "hand-back", f"-data-dir={tmp_path}", "-consul-version=1.21.3"
    )
    assert status == 0
    assert f"pyconsul's files are in {raft}/pyconsul-backup" in out
    assert seen_by_consul(raft)[1] == KEYS
    assert not (tmp_path / "agent.lock").exists()


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("-consul-version=1.19", "supports Consul 1.20 and later"),
        ("-consul-version=new", "MAJOR.MINOR"),
        ("-ignore=unusable-records", "only the value manual-virtual-ips"),
        ("-data-dir=", "Missing the required -data-dir"),
        ("-data-dir=/nonexistent", "/nonexistent/raft does not exist"),
        ("-consul-version=1.20", "is used by another agent"),
    ],
)
def test_hand_back_refuses_and_changes_nothing(run, tmp_path, flag, text):
    pyconsul_directory(tmp_path)
    with open(tmp_path / "agent.lock", "w") as held:
        lock(held.fileno())
        before = read_image(tmp_path)
        status, _, error = run("migrate", "hand-back", f"-data-dir={tmp_path}", flag)
    assert status == 1
    assert text in error
    assert read_image(tmp_path) == before
