"""``migrate hand-back`` converts a server's data, or names what Consul would lose."""

import hashlib
import os
import shutil

import pytest
from consul_directories import STORES, unpack
from power_cuts import read_image
from raft_directories import (
    ENTRIES,
    HARD_STATE,
    KEYS,
    VOTE,
    consul_directory,
    log_of,
    put,
    pyconsul_directory,
    seen_by_consul,
    seen_by_pyconsul,
    take_over,
)
from system_features import can_change_owners

from pyconsul.agent.cluster.way_back import has_consul_backup
from pyconsul.cli.commands.migrate.exporter import export
from pyconsul.endpoints.leader.intention_format import SET_FORMAT
from pyconsul.net.consul_store import log, snapshots
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.raft.messages import COMMAND, NOOP, Entry
from pyconsul.state import commands
from pyconsul.state.chunks import ChunkInfo, encode_chunk_info
from pyconsul.state.consul_commands import marked
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.state.tables.virtual_ips import encode_manual
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.overrides.records import Override, OverrideCommand

pytestmark = pytest.mark.usefixtures("no_syncs")


def hand_back(raft, version=(1, 20)):
    return export(raft, version)


def assert_refused(raft, cause):
    before = read_image(raft)
    with pytest.raises(StoreError, match=f"(?s){cause}"):
        hand_back(raft)
    assert read_image(raft) == before


def snapshot_index(raft):
    newest = snapshots.newest_directory(raft / "snapshots")
    return snapshots.open_snapshot(newest).meta.index if newest else 0


def register(**service):
    service = {"ID": "web", "Service": "web"} | service
    body = {"Node": "n", "Address": "127.0.0.1", "Service": service}
    return commands.encode_plain(commands.REGISTER, body)


def config(kind, name, op="upsert", **fields):
    entry = ConfigEntry(kind=kind, name=name, fields=fields)
    return encode_config_entry(ConfigEntryRequest(op=op, entry=entry))


def metadata(key, value):
    body = {"Op": "upsert", "Entry": {"Key": key, "Value": value}}
    return commands.encode_plain(commands.SYSTEM_METADATA, body)


DRAIN = OverrideCommand(
    rule=Override(name="web-out", service="web", drain=True), group_max=1, total_max=1
)
PROXY = register(Kind="connect-proxy", Port=1, Proxy={"DestinationServiceName": "db"})
MOVED = [register(Locality={"Region": region}) for region in "ab"]
INTENTION = commands.encode_plain(
    12,
    {
        "Op": "upsert",
        "Mutation": {
            "Destination": {"Name": "db"},
            "Source": {"Name": "web"},
            "Value": {"Name": "web", "Action": "allow"},
        },
    },
)


@pytest.mark.parametrize("store", STORES)
def test_a_directory_of_consul_1_20_returns_with_every_key(tmp_path, store):
    data, hashes = unpack(store, tmp_path)
    vote = log.read_vote(raft := data / "raft")
    take_over(raft)
    hand_back(raft)
    returned, keys = seen_by_consul(raft)
    assert returned == vote
    assert {key: hashlib.sha256(keys[key]).hexdigest() for key in hashes} == hashes


def test_the_programs_can_alternate_and_each_backup_is_kept(tmp_path):
    raft = consul_directory(tmp_path, "wal")
    for _ in range(2):
        take_over(raft)
        assert seen_by_pyconsul(raft, read_only=False) == (HARD_STATE, KEYS)
        assert "Stop and convert all servers" not in hand_back(raft)
        assert "is in Consul's format" in hand_back(raft)
        assert seen_by_consul(raft) == (VOTE, KEYS)
    backups = {f"{p}-backup{n}" for p in ("consul", "pyconsul") for n in ("", "-2")}
    assert {*os.listdir(raft)} == {"raft.db", "snapshots", *backups}


@pytest.mark.parametrize(
    ("applied", "expected"), [("", 0), ("7 2", 7), ("7 1", 0), ("13 2", 0), ("x", 0)]
)
def test_only_entries_that_are_known_to_be_committed_become_a_snapshot(
    tmp_path, applied, expected
):
    ((raft := pyconsul_directory(tmp_path)) / "applied-index").write_text(applied)
    assert "Stop and convert all servers" in hand_back(raft)
    assert snapshot_index(raft) == expected
    assert [*log.read_entries(raft, 1)] == ENTRIES
    assert seen_by_consul(raft) == (VOTE, KEYS)


def test_consul_cannot_send_a_covered_entry_that_it_would_misread(tmp_path):
    entries = log_of([*MOVED, put("a"), put("b")])
    hand_back(raft := pyconsul_directory(tmp_path, entries, applied=4))
    assert [*log.read_entries(raft, 1)] == [Entry(3, 2, NOOP, b""), *entries[3:]]


def test_a_command_whose_chunks_surround_the_snapshot_is_kept(tmp_path):
    parts = put("large")[:9], put("large")[9:]
    entries = ENTRIES + [
        Entry(13 + n, 2, COMMAND, parts[n], encode_chunk_info(ChunkInfo(5, n, 2)))
        for n in range(2)
    ]
    hand_back(raft := pyconsul_directory(tmp_path, entries, applied=13))
    assert seen_by_consul(raft) == (VOTE, KEYS | {"large": b"v"})


@pytest.mark.parametrize("applied", [0, 2])
@pytest.mark.parametrize(
    ("written", "cause"),
    [
        ([put("lease", ttl=10**9, expires_at=10**18)], "TTLs of keys, such as lease"),
        ([commands.encode_override(DRAIN)], r"would lose the overrides \(web-out\)"),
        ([config("sameness-group", "g")], "would lose the sameness groups"),
        ([register(Ports=[{"Name": "a", "Port": 1}])], "1.22 or later keeps.* Ports"),
        (
            [commands.encode_plain(254, {"Assign": {"db": 1}, "Last": 1})],
            "would change the virtual IPs of db",
        ),
        (
            [metadata("virtual-ips", "true"), PROXY, encode_manual("db", ["10.0.0.1"])],
            "manual virtual IPs of db",
        ),
        (
            [
                config("proxy-defaults", "global", Config={"protocol": "http"}),
                config("service-defaults", "web"),
                config("service-router", "web"),
            ],
            'cannot use the service-router "web"',
        ),
    ],
)
def test_data_that_consul_would_lose_is_named(tmp_path, written, cause, applied):
    raft = pyconsul_directory(tmp_path, log_of(written), applied)
    # A refusal does not even repair the log.
    with open(next(raft.glob("log/*")), "ab") as segment:
        segment.write(b"\xa5RL1" + bytes(1024))
    assert_refused(raft, f"Nothing was changed.*{cause}")


@pytest.mark.parametrize("applied", [0, 4])
def test_manual_virtual_ips_are_printed_if_their_loss_is_accepted(tmp_path, applied):
    written = [
        metadata("virtual-ips", "true"),
        PROXY,
        encode_manual("db", ["10.0.0.1"]),
    ]
    raft = pyconsul_directory(tmp_path, log_of(written), applied)
    text = export(raft, (1, 20), ["manual-virtual-ips"])
    body = '{"Service": "db", "ManualVIPs": ["10.0.0.1"]}'
    assert text.endswith(f"\nSet again in Consul: {body}")
    assert "You can start Consul" in hand_back(raft)


def test_accepting_the_manual_virtual_ips_accepts_no_other_loss(tmp_path):
    written = [put("lease", ttl=10**9, expires_at=10**18)]
    raft = pyconsul_directory(tmp_path, log_of(written), 0)
    with pytest.raises(StoreError, match="TTLs of keys"):
        export(raft, (1, 20), ["manual-virtual-ips"])


def bound_route(kind, *services, certificate=""):
    listed = [{"Name": name} for name in services]
    own = {"Rules": [{"Services": listed}]} if kind == "http" else {"Services": listed}
    listeners = [{"Name": "a", "Port": 1, "Protocol": kind}]
    if certificate:
        tls = {"Certificates": [{"Kind": "inline-certificate", "Name": certificate}]}
        listeners.append({"Name": "b", "Port": 2, "Protocol": "http", "TLS": tls})
    bound = {"Name": "a", "Routes": [{"Kind": f"{kind}-route", "Name": "r"}]}
    return log_of(
        [
            config("proxy-defaults", "global", Config={"protocol": "http"}),
            config("service-defaults", "inherits"),
            *(config("service-defaults", p, Protocol=p) for p in ("grpc", "tcp")),
            config("api-gateway", "gw", Listeners=listeners),
            config(f"{kind}-route", "r", Parents=[{"Name": "gw"}], **own),
            config("bound-api-gateway", "gw", Listeners=[bound]),
        ]
    )


@pytest.mark.parametrize(
    ("entries", "cause"),
    [
        (bound_route("http", "inherits"), '"inherits" as "tcp". Set Protocol = "http"'),
        (bound_route("http", "grpc"), '"grpc" as "grpc"'),
        (bound_route("http", "web", "tcp"), '"tcp" as "tcp"'),
        (bound_route("http", "web", certificate="c"), '"c" does not exist. Create it'),
        (bound_route("http", "web"), ""),
        (bound_route("http", "web", "tcp", "web"), ""),
        (bound_route("tcp", "tcp"), ""),
        (bound_route("http", "grpc")[:-1], ""),
    ],
)
def test_a_route_that_consul_would_unbind_is_named(tmp_path, entries, cause):
    raft = pyconsul_directory(tmp_path, entries, len(entries))
    if cause:
        assert_refused(raft, f'http-route "r": it would unbind .* "gw".*{cause}')
    else:
        assert "Converted" in hand_back(raft)


def test_only_the_backup_of_an_import_keeps_consuls_rules(tmp_path):
    ((own := pyconsul_directory(tmp_path / "a")) / "consul-backup").mkdir()
    take_over(imported := consul_directory(tmp_path / "b", "wal"))
    assert (has_consul_backup(own), has_consul_backup(imported)) == (False, True)


def test_a_newer_consul_can_get_its_own_fields(tmp_path):
    entries = log_of([register(Ports=[{"Name": "a", "Port": 1}])])
    assert "Converted" in hand_back(pyconsul_directory(tmp_path, entries), (1, 22))


@pytest.mark.parametrize(
    ("written", "cause"),
    [
        (MOVED, "service n/web"),
        ([INTENTION], "a change of an intention"),
        ([config("proxy-defaults", "global")], "proxy-defaults entry global"),
        (
            [config("sameness-group", "g"), config("sameness-group", "g", "delete")],
            "sameness-group entry g",
        ),
    ],
)
def test_writes_that_consul_would_misread_need_a_snapshot(tmp_path, written, cause):
    entries = log_of(written)
    assert_refused(pyconsul_directory(tmp_path / "a", entries), f"{cause}.*SIGTERM")
    hand_back(raft := pyconsul_directory(tmp_path / "b", entries, len(entries)))
    assert snapshot_index(raft) == len(entries)


@pytest.mark.parametrize(
    "written",
    [
        [*map(marked, MOVED)],
        [register(Port=1), register(Port=2)],
        [SET_FORMAT, INTENTION],
        [config("service-defaults", "web", Protocol="http")],
    ],
)
def test_writes_with_the_same_effect_need_no_snapshot(tmp_path, written):
    hand_back(raft := pyconsul_directory(tmp_path, log_of(written)))
    assert [*log.read_entries(raft, 1)] == log_of(written)


def test_a_pending_recovery_and_a_full_disk_are_refused(tmp_path, monkeypatch):
    (peers := pyconsul_directory(tmp_path) / "peers.json").write_text("[]")
    assert_refused(peers.parent, "peers.json exists")
    begun = peers.rename(peers.with_name("recovered-peers"))
    assert_refused(peers.parent, "has not finished")
    begun.unlink()
    usage = shutil.disk_usage(tmp_path)._replace(free=5 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert_refused(peers.parent, "too full")


@pytest.mark.skipif(not can_change_owners(), reason="needs root")
def test_root_gives_the_new_files_to_the_servers_user(tmp_path):
    raft = pyconsul_directory(tmp_path, applied=5)
    for path in (raft, *raft.rglob("*")):
        os.chown(path, 1234, 1235)
    hand_back(raft)
    owners = {(path.stat().st_uid, path.stat().st_gid) for path in raft.rglob("*")}
    assert owners == {(1234, 1235)}
