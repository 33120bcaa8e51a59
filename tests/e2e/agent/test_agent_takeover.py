"""A real server starts on the directories that Consul 1.20 and 1.22 have written."""

import base64
import fcntl
import hashlib
import io
import json
import shutil
import signal

import pytest
from consul_directories import STORES, unpack
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from power_cuts import read_image
from raft_directories import seen_by_consul
from scale import sampled
from swapped_servers import PYCONSUL, SwappedCluster, until

from pyconsul.cli.commands.migrate.comparison import differences_of, hash_records
from pyconsul.cli.commands.migrate.data import check_snapshot
from pyconsul.state.snapshot_archive import read_archive_file

ROUTING = (
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "service-defaults", "Name": "shop"},
    {"Kind": "service-router", "Name": "shop"},
)
"""Consul rejects the router, because only pyconsul lets the service inherit HTTP."""


@pytest.fixture
def server(tmp_path):
    with SwappedCluster(tmp_path, {"performance": {"raft_multiplier": 1}}) as cluster:
        yield cluster.leader


def hashes_on(server):
    listed = json.loads(server.succeed("GET", "kv/load/?recurse"))
    values = {item["Key"]: base64.b64decode(item["Value"]) for item in listed}
    return {key: hashlib.sha256(value).hexdigest() for key, value in values.items()}


@pytest.mark.parametrize("store", sampled(STORES, 1))
def test_a_server_takes_over_hands_back_and_takes_over_again(server, store):
    data, hashes = unpack(store, server.directory)
    server.start(PYCONSUL)
    assert hashes_on(server) == hashes
    server.succeed("PUT", "kv/later", b"1")
    assert "is used by another agent" in server.hand_back().stderr
    server.stop(signal.SIGTERM)
    assert (data / "raft" / "applied-index").exists()

    result = server.hand_back()
    assert result.returncode == 0, result.stderr
    assert seen_by_consul(data / "raft")[1]["later"] == b"1"

    server.start(PYCONSUL)
    assert hashes_on(server) == hashes
    assert server.succeed("GET", "kv/later?raw") == b"1"


@pytest.mark.parametrize("store", STORES)
def test_a_server_has_the_records_that_consul_1_22_had(server, store):
    _, hashes = unpack(store, server.directory, "1.22")
    archive = (server.directory / "final.snap").read_bytes()
    assert "Unknown" not in str([*check_snapshot(io.BytesIO(archive))])
    read_archive_file(io.BytesIO(archive), state := io.BytesIO())
    in_consul = hash_records(0, [state.getvalue()])
    assert ("check", "newer2/held") in in_consul.records  # Only the log has this one.
    server.start(PYCONSUL)
    assert hashes_on(server) == hashes
    differences = differences_of([in_consul, server.records()])
    assert [one for one in differences if "newer" in one.name] == []
    instances = server.request("GET", "health/service/ports")[1]
    assert [one["Service"]["Port"] for one in instances] == [80] * 3


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_ended_session_stays_ended_under_the_rules_of_an_earlier_release(
    server, number
):
    def put(path, **body):
        return json.loads(server.succeed("PUT", path, json.dumps({"Node": "n"} | body)))

    data, _ = unpack("boltdb", server.directory)
    server.start(PYCONSUL)
    check = {"Name": "held", "Type": "session", "Definition": {"SessionName": "a"}}
    put("catalog/register", Address="127.0.0.9", Check=check)
    first, second = (put("session/create", Name="a", NodeChecks=[]) for _ in range(2))
    put("session/create", Name="dependent", NodeChecks=["held"])
    put(f"session/destroy/{first['ID']}")
    if number == signal.SIGKILL:
        before = {*data.glob("raft/snapshots/*")}
        shutil.rmtree(data / "raft" / "consul-backup")
        until(
            lambda: {p for p in data.glob("raft/snapshots/*") if not p.suffix} - before,
            "a snapshot",
        )
        assert "session checks: rules=pyconsul" in server.output()
    server.stop(number)
    (data / "raft" / "consul-session-checks").unlink()  # Earlier releases ignore it.
    server.start(PYCONSUL)
    sessions = json.loads(server.succeed("GET", "session/node/n?consistent"))
    assert [session["ID"] for session in sessions] == [second["ID"]]


@pytest.mark.parametrize("is_waiting", sampled([False, True], 0))
def test_consuls_rules_apply_until_its_backup_is_deleted(server, is_waiting):
    data, _ = unpack("boltdb", server.directory)
    server.start(PYCONSUL)
    for entry in ROUTING[:2]:
        server.succeed("PUT", "config", json.dumps(entry))
    status, message = server.request("PUT", "config", ROUTING[2])
    assert status == 400
    assert "delete raft/consul-backup" in message
    assert "Consul's rules limit writes" in server.output()
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    method = {"Name": "ci", "Type": "jwt", "Config": {"JWTValidationPubKeys": [pem]}}
    server.succeed("PUT", "acl/auth-method", json.dumps(method))
    _, message = server.request("PUT", "acl/auth-method", method | {"Name": "CI"})
    assert "delete raft/consul-backup" in message

    shutil.rmtree(data / "raft" / "consul-backup")
    if not is_waiting:
        server.stop()
        server.start(PYCONSUL)
    until(lambda: server.request("PUT", "config", ROUTING[2])[0] == 200, "the router")
    server.stop()
    assert 'cannot use the service-router "shop"' in server.hand_back().stderr


def test_a_refusal_leaves_the_whole_data_dir_unchanged(server):
    data, _ = unpack("wal", server.directory)
    before, node_id = read_image(data), (data / "node-id").stat()
    with open(data / "raft/wal/wal-meta.db", "rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        server.start(PYCONSUL)
        assert server.process.wait(60) == 1
    assert "Consul is still running" in server.output()
    assert read_image(data) == before
    assert (data / "node-id").stat().st_ino == node_id.st_ino


def test_consul_can_still_start_after_a_mistake_in_the_tls_settings(server):
    data, _ = unpack("boltdb", server.directory)
    before = read_image(data / "raft")
    missing = str(data / "missing.pem")
    server.settings |= {"ca_file": missing, "verify_outgoing": True}
    server.start(PYCONSUL)
    assert server.process.wait(60) == 1
    assert "missing.pem" in server.output()
    assert read_image(data / "raft") == before
