"""``migrate check`` names the data of a later Consul, here with invented fields."""

import json

import pytest
from newer_snapshots import archive_of, entry, instance, record, state_of, virtual_ip
from raft_directories import consul_directory, log_of, put, write_snapshot

from pyconsul.lib import protobuf
from pyconsul.lib.checksummed_json import add_checksum
from pyconsul.types.gomsgpack import pack

NODE = {"Node": "n", "Address": "127.0.0.2"}
PEERING = protobuf.text(1, "id") + protobuf.text(2, "east")


def findings(run, *flags):
    status, out, error = run("migrate", "check", "-format=json", *flags)
    assert not error
    return status, "\n".join(one["Message"] for one in json.loads(out)["Findings"])


def server_flags(directory, settings=""):
    path = directory / "server.hcl"
    data = json.dumps(str(directory / "data"))
    path.write_text(f"server = true data_dir = {data} {settings}")
    return f"-config-file={path}"


@pytest.fixture(params=["snapshot", "directory", "cluster"])
def check(request, run, agent, tmp_path_factory):
    """Return a function that checks snapshot records in one of the three sources."""

    def checked(*records):
        directory = tmp_path_factory.mktemp("source")
        if request.param == "snapshot":
            (directory / "a.snap").write_bytes(archive_of(*records))
            return findings(run, f"-snapshot={directory / 'a.snap'}")
        if request.param == "directory":
            raft = consul_directory(directory / "data", "wal", snapshot=0)
            write_snapshot(raft, 5, state_of(*records))
            return findings(run, server_flags(directory))
        agent.answer("GET /v1/snapshot", archive_of(*records))
        agent.answer("GET /v1/agent/members", [])
        agent.answer("GET /v1/agent/self", {})
        agent.answer("GET /v1/catalog/datacenters", ["dc1"])
        return findings(run)

    return checked


def invented(value):
    """Map each expected description to a record with an invented field."""
    new = {"Novel": value}
    upstreams = {"Upstreams": [{"DestinationName": "db", **new}]}
    definition = {"Check": {"CheckID": "c", "Definition": new}}
    return {
        ": Novel in catalog": record(0, NODE | new),
        "Service.Novel in catalog": instance("n", "a", **new),
        "Proxy.Upstreams.Novel in": instance("n", "b", Proxy=upstreams),
        "TaggedAddresses.Novel in": instance("n", "c", TaggedAddresses={"lan": new}),
        "Check.Definition.Novel in": record(0, NODE | definition),
        "Novel in keys": record(2, {"Key": "k", **new}),
        "Novel in sessions": record(3, {"ID": "s", "Node": "n", **new}),
        "Service.Novel in prepared queries": record(7, {"ID": "q", "Service": new}),
        "Novel in the autopilot": record(9, new),
        "Novel in CA roots": record(13, {"ID": "r", **new}),
        "Roles.Novel in ACL tokens": record(17, {"AccessorID": "t", "Roles": [new]}),
        "Novel in ACL policies": record(19, {"ID": "p", **new}),
        "Novel in ACL roles": record(23, {"ID": "r", **new}),
        "Novel in binding rules": record(25, {"ID": "b", **new}),
        "Novel in service-defaults": entry("service-defaults", "web", **new),
        "Novel in virtual IPs": virtual_ip("web", 1, **new),
        "the system metadata novel": record(31, {"Key": "novel", "Value": value}),
        "services of the kind": instance("n", "d", Kind=value and "novel-gateway"),
        "envoy_novel in": instance("n", "e", Proxy={"Config": {"envoy_novel": value}}),
        "field 99 in peerings": record(
            35, PEERING + protobuf.text(10, "127.0.0.2:1") + protobuf.text(99, value)
        ),
    }


def test_every_invented_field_is_named_without_its_value(check):
    records = invented("a secret")
    status, text = check(*records.values())
    assert [name for name in records if name not in text] == []
    assert (status, "a secret" in text) == (2, False)


def test_empty_fields_and_records_without_user_data_are_not_named(check):
    status, text = check(*invented("").values(), record(44, {"ID": "a"}))
    assert status == 0, text


def test_an_invented_record_type_is_named(check):
    assert "Unrecognized msg type 50" in check(record(50, {"ID": "a"}))[1]


@pytest.mark.parametrize("as_metadata", [False, True])
def test_only_enabled_feature_gates_are_reported(check, as_metadata):
    settings = {"gate-a": {"Enabled": True}, "gate-b": {"Enabled": False}}
    gates = {"Policy": {"Settings": settings}}
    metadata = {"Key": "any", "Value": json.dumps(gates)}
    status, text = check(record(31, metadata) if as_metadata else record(45, gates))
    assert (status, "gate-a" in text, "gate-b" in text) == (2, True, False)
    assert "Unknown" not in text


def test_the_dns_names_of_api_gateways_are_reported_for_consul_2_1(check):
    listeners = [{"Name": "a", "Port": 80, "Protocol": "http"}]
    version = record(31, {"Key": "feature-gates-version", "Value": "2.1.0"})
    text = check(entry("api-gateway", "edge", Listeners=listeners), version)[1]
    assert "SERVICE.api-gateway.consul" in text


@pytest.mark.parametrize(
    ("address", "status"), [("240.0.0.1", 0), ("241.0.0.1", 2), ("2000::ffff:0:1", 2)]
)
def test_virtual_ips_from_another_range_are_reported(check, address, status):
    tags = {"consul-virtual": {"Address": address}}
    native = instance("n", "web", Connect={"Native": True}, TaggedAddresses=tags)
    assert check(virtual_ip("web", 1), native)[0] == status


@pytest.mark.parametrize(("cidr", "status"), [("", 2), ("2000::/3", 0)])
def test_a_server_on_ipv6_needs_its_range(run, tmp_path, cidr, status):
    log = log_of([instance("n", "web", Connect={"Native": True}, Ports=None)])
    consul_directory(tmp_path / "data", "wal", log, snapshot=0)
    settings = f'bind_addr = "::1" connect {{ virtual_ip_cidr_v6 = "{cidr}" }}'
    assert findings(run, server_flags(tmp_path, settings))[0] == status


def test_the_log_and_the_saved_services_of_a_directory_are_checked(run, tmp_path):
    new = {"Novel": 1}
    key = {"DirEnt": {"Key": "k", **new}}
    upsert = {"Op": "upsert", "Entry": {"Name": "web", **new}}
    written = {
        "Service.Novel in catalog": instance("n", "a", **new),
        "Novel in keys": record(2, {"Op": "set", **key}),
        "DirEnt.Novel in transactions": record(8, {"Ops": [{"KV": key}]}),
        "Novel in ACL roles": record(23, {"Roles": [{"ID": "r", "Name": "r", **new}]}),
        "Novel in service-defaults": record(
            22, pack("service-defaults") + pack(upsert)
        ),
        "Raft commands of type 50": record(178, new),
        "gate-a": record(173, {"Policy": {"Settings": {"gate-a": {"Enabled": True}}}}),
        "s1 (2.1.0)": instance("s1", "consul", Meta={"version": "2.1.0"}),
    }
    log = log_of([*written.values(), record(44, new), put("a", b"b")])
    consul_directory(tmp_path / "data", "wal", log, snapshot=0)
    (services := tmp_path / "data" / "services").mkdir()
    saved = json.dumps({"Service": {"ID": "a", **new}}).encode()
    (services / "a").write_bytes(add_checksum(saved))
    text = findings(run, server_flags(tmp_path))[1]
    assert [name for name in written if name not in text] == [], text
    assert "Service.Novel in saved services" in text
    assert "Checksum in" not in text
    assert "type 44" not in text
