"""Snapshots of Consul 1.11 to 1.22 and of Consul Enterprise."""

import io
import json

import pytest
from newer_snapshots import (
    UNUSED,
    archive_of,
    bound_gateway,
    entry,
    instance,
    record,
    state_of,
    virtual_ip,
)
from state_help import image

from pyconsul.state.snapshot_inspect import plain, records
from pyconsul.state.snapshot_report import SnapshotReport, report_archive, report_state
from pyconsul.state.store import StateStore
from pyconsul.types.gomsgpack import pack, split_values

ENTERPRISE = UNUSED["Enterprise namespaces"]


def restored(*found):
    store = StateStore()
    store.restore([state_of(*found)])
    return store


def report(*found):
    return report_archive(io.BytesIO(archive_of(*found)))


def policy(rules):
    return record(19, {"ID": "p", "Name": "team", "Rules": rules})


def test_values_are_split_at_any_chunk_boundary():
    values = [pack({"a": [1, "x" * 40]}), b"\x07", pack("y" * 70_000), pack(None)]
    data = b"".join(values)
    for size in (7, 1000, len(data)):
        chunks = [data[at : at + size] for at in range(0, len(data), size)]
        assert [*split_values(chunks, 1 << 20)] == values


def test_unused_records_are_invisible_and_are_written_again():
    store = restored(*UNUSED.values(), instance("here", "till"))
    [row] = store.check_service_nodes("till").value
    assert (row.record.node.address, row.record.checks or []) == ("127.0.0.2", [])
    assert len(store.nodes().value) == 1
    assert store.config_entries().value == []
    written = image(store)
    # The records of the other types are in tables, which encode them again.
    kept = [packed for packed in UNUSED.values() if packed[0] not in (0, 7, 22)]
    assert all(written.count(packed) == 1 for packed in kept)
    assert report_state([written]).without_effect.keys() == UNUSED.keys()
    store.restore([written])
    assert image(store) == written


def test_every_unused_record_is_counted_and_can_be_decoded():
    found = report(*UNUSED.values(), *UNUSED.values())
    assert found.without_effect == dict.fromkeys(UNUSED, 2)
    assert (found.rejections, found.needs_newer_servers) == ([], True)
    state = state_of(*UNUSED.values(), bound_gateway(), virtual_ip("till", 9, "east"))
    shown = json.dumps([plain(record) for record in records([state])])
    assert "http-route" in shown
    assert '"IP": "0.0.0.9"' in shown


def test_peering_data_has_an_effect_but_needs_newer_servers():
    for packed in (record(35, b"\x12\x04east"), instance("there", "till", "east")):
        result = report(packed)
        assert (result.without_effect, result.needs_newer_servers) == ({}, True)


def test_settings_without_effect_are_counted_once_per_record():
    sources = [
        {"Name": name, "Action": "allow", "Partition": "", "Future": "g"}
        for name in "ab"
    ]
    found = report(
        entry("service-intentions", "db", Sources=sources, Hash=7),
        entry("service-defaults", "db", MaxInboundConnections=1, Namespace="default"),
        instance("n", "p", Proxy={"EnvoyExtensions": [{"Name": "lua"}]}),
        record(27, {"Name": "aws", "Type": "aws-iam"}),
        policy('namespace "default" { key_prefix "" { policy = "read" } }'),
    )
    assert found.without_effect == {
        "Sources.Future in service-intentions config entries": 1,
        "the Envoy extension lua in proxy registrations": 1,
        "namespace and partition blocks in ACL policies": 1,
    }


def test_a_restriction_that_denies_is_not_reported_as_without_effect():
    required = [{"Name": "builtin/lua", "Required": True}]
    found = report(
        entry("service-defaults", "db", EnvoyExtensions=required),
        instance("n", "p", Proxy={"EnvoyExtensions": required}),
        entry(
            "http-route",
            "r",
            Rules=[{"Filters": {"JWT": {"Providers": [{"Name": "a"}]}}}],
        ),
    )
    assert found.without_effect == {}
    assert found.denying == {
        "the Envoy extension builtin/lua in proxy registrations": 1,
        "the Envoy extension builtin/lua in service-defaults config entries": 1,
    }


def test_an_ordinary_snapshot_has_an_empty_report():
    found = report(instance("n", "web"), record(2, {"Key": "a", "Value": "Namespace"}))
    assert found == SnapshotReport({}, [], readable_since=(0, 0))


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (
            record(65, {"Name": "team"}),
            "namespaces other than the default one ('team')",
        ),
        (record(69, {"Name": "eu"}), "admin partitions other than the default one"),
        (record(69, b"\x0a\x02eu\x12\x00"), "('eu')"),
        (record(2, {"Key": "a", "Namespace": "team"}), "('team')"),
        (instance("n", "web", Namespace="team"), "('team')"),
        (entry("service-defaults", "web", Partition="eu"), "('eu')"),
        (policy('namespace_prefix "" { key "a" { policy = "deny" } }'), "deny rules"),
        (
            entry("service-intentions", "*") + entry("service-intentions", "*"),
            'both "*/*" and "default/*"',
        ),
    ],
)
def test_an_enterprise_snapshot_that_would_change_meaning_is_rejected(found, reason):
    [rejection] = report(ENTERPRISE, found).rejections
    assert reason in rejection


def test_a_malformed_config_entry_is_a_rejection_and_not_an_error():
    [rejection] = report(record(22, pack("service-defaults") + pack(1))).rejections
    assert rejection.startswith("snapshot record of type 22: ")


def test_an_intention_for_all_namespaces_applies_to_the_default_one():
    sources = [{"Name": "*", "Namespace": "*", "Action": "deny"}]
    deny_all = entry("service-intentions", "*", Namespace="*", Sources=sources)
    assert report(ENTERPRISE, deny_all).rejections == []
    [intention] = restored(ENTERPRISE, deny_all).intentions().value
    assert (intention.source_name, intention.action) == ("*", "deny")


def test_indexes_of_the_local_peer_are_used_and_those_of_other_peers_are_not():
    indexes = {
        "peer.~:service.Web": 40,
        "peer.~:nodes": 41,
        "peer.east:service.web": 45,
    }
    found = [record(16, {"Key": key, "Value": value}) for key, value in indexes.items()]
    store = restored(instance("n", "Web", ModifyIndex=20), *found)
    for _ in range(2):
        assert (store.service_nodes("web").index, store.nodes().index) == (40, 41)
        store.restore([image(store)])
