"""Real Consul servers are replaced on their ``data_dir``, under write load."""

import json
import re
import shutil
import signal

import pytest
from raft_directories import bolt_file, put
from real_consul import needs_consul, needs_new_consul
from scale import sampled, scaled
from swapped_servers import NEW, OLD, PYCONSUL, SwappedCluster, until

from pyconsul.net.consul_store import log
from pyconsul.raft.messages import Entry

pytestmark = [pytest.mark.interop, pytest.mark.timeout(400)]

SNAPSHOTS = {
    "raft_snapshot_threshold": 40,
    "raft_snapshot_interval": "1s",
    "raft_trailing_logs": 60,
}


def replace(cluster, program, is_rolling, seed, number=signal.SIGKILL):
    """Write a history, replace the program under load, and check the data."""
    cluster.write_history(seed)
    if program == NEW:
        cluster.delete_routes_that_block_a_hand_back()
    before = cluster.records()
    bound = cluster.leader.bindings() if program == NEW else set()
    with cluster.load(seed):
        if is_rolling:
            cluster.replace_one_at_a_time(program, number)
        else:
            cluster.replace_all(program, number)
    cluster.check(before)
    assert not bound or bound <= cluster.leader.bindings()
    print(f"{len(cluster.acknowledged)} keys, {cluster.generated} generated writes")


@needs_consul
@pytest.mark.parametrize("is_rolling", sampled([False, True], 0))
@pytest.mark.parametrize("seed", range(scaled(1, 10)))
def test_the_servers_of_consul_1_7_are_replaced(tmp_path, is_rolling, seed):
    with SwappedCluster(tmp_path, SNAPSHOTS, SNAPSHOTS, {}) as cluster:
        cluster.start(OLD)
        replace(cluster, PYCONSUL, is_rolling, 9 + seed)
        for server in cluster.servers:
            assert "Imported Consul's Raft data" in server.output()


@needs_consul
def test_consul_reads_extends_and_truncates_a_log_that_pyconsul_wrote(tmp_path):
    settings = {"acl": {"enabled": False}, "raft_trailing_logs": 5}
    with SwappedCluster(tmp_path, settings) as cluster:
        cluster.start(OLD)
        (server := cluster.leader).stop()
        raft = server.data_dir / "raft"
        vote, entries = log.read_vote(raft), [*log.read_entries(raft, 1)]
        # The tree has three levels, and some leaves have overflow pages.
        for number in range(400):
            key, value = f"load/{number}", bytes([number % 256]) * (2000 + number * 9)
            entries.append(Entry(len(entries) + 1, vote.term, 0, put(key, value)))
            cluster.acknowledged[key] = value
        (raft / "raft.db").write_bytes(bolt_file(entries, vote))
        server.start(OLD)
        for number in range(4):
            server.succeed("PUT", f"kv/appended/{number}", b"by Consul")
        before = cluster.records()  # The snapshot makes Consul delete most entries.
        server.stop()
        assert len([*log.read_entries(raft, 1)]) < 20
        assert log.read_vote(raft).term > vote.term
        server.start(OLD)
        cluster.check(before)


@needs_new_consul
@pytest.mark.parametrize("is_rolling", [False, True])
@pytest.mark.parametrize("seed", range(scaled(2, 30, quick=1)))
def test_the_servers_of_consul_1_20_are_replaced_and_return(tmp_path, is_rolling, seed):
    stores = ("wal", "boltdb", ("wal", "boltdb")[seed % 2])
    settings = [{"raft_logstore": {"backend": store}} for store in stores]
    settings[seed % 3] |= SNAPSHOTS
    # Only a server that stops in order knows how much of its log is committed.
    number = (signal.SIGKILL, signal.SIGTERM)[(seed + is_rolling) % 2]
    with SwappedCluster(tmp_path, *settings) as cluster:
        cluster.start(NEW)
        for step, program in enumerate((PYCONSUL, NEW, PYCONSUL)):
            replace(
                cluster, program, is_rolling, 7 * seed + 3 * step + is_rolling, number
            )


@needs_new_consul
@pytest.mark.parametrize("seed", range(scaled(3, 30, quick=1)))
def test_writes_by_pyconsuls_own_rules_return_unchanged_or_are_named(tmp_path, seed):
    with SwappedCluster(tmp_path, {}, {}) as cluster:
        cluster.start(NEW)
        cluster.replace_all(PYCONSUL)
        for server in cluster.servers:
            shutil.rmtree(server.data_dir / "raft" / "consul-backup")
        cluster.replace_all(PYCONSUL)
        for number in (seed, seed + 4):
            cluster.write_history(number)
        before, bound = cluster.records(), cluster.leader.bindings()
        with cluster.load(seed):
            errors = cluster.try_hand_back(signal.SIGKILL)
        if "SIGTERM" in errors:
            print(errors)
            cluster.start(PYCONSUL)
            errors = cluster.try_hand_back(signal.SIGTERM)
        print(errors or "returned", len(cluster.acknowledged), cluster.generated)
        assert not errors or "Consul cannot use the" in errors
        cluster.start(PYCONSUL if errors else NEW)
        cluster.check(before)
        assert bound <= cluster.leader.bindings()


@needs_new_consul
def test_servers_that_never_ran_consul_are_handed_over(tmp_path):
    with SwappedCluster(tmp_path, SNAPSHOTS, {}, {}) as cluster:
        cluster.start(PYCONSUL)
        replace(cluster, NEW, is_rolling=False, seed=7)


def gateway_entries():
    """Yield entries of which pyconsul binds all routes, and Consul only ``kept*``."""
    yield {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    for name, protocol in (("inherits", ""), ("grpc", "grpc"), ("tcp", "tcp")):
        yield {"Kind": "service-defaults", "Name": name, "Protocol": protocol}
    plain = {"Name": "a", "Port": 1, "Protocol": "http"}
    tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "missing"}]}
    secure = {"Name": "b", "Port": 2, "Protocol": "http", "TLS": tls}
    yield {"Kind": "api-gateway", "Name": "gw", "Listeners": [plain]}
    yield {"Kind": "api-gateway", "Name": "tls", "Listeners": [plain, secure]}
    for name, gateway, services in (
        ("inherited", "gw", ["inherits"]),
        ("grpc", "gw", ["grpc"]),
        ("last", "gw", ["web", "tcp"]),
        ("certificate", "tls", ["web"]),
        ("kept", "gw", ["web"]),
        ("kept-last", "gw", ["tcp", "web"]),
        ("kept-repeated", "gw", ["web", "tcp", "web"]),
    ):
        rules = [{"Services": [{"Name": service}]} for service in services]
        parents = [{"Name": gateway}]
        yield {"Kind": "http-route", "Name": name, "Parents": parents, "Rules": rules}


@needs_new_consul
def test_a_hand_back_names_exactly_the_routes_that_consul_does_not_bind(tmp_path):
    with SwappedCluster(tmp_path, {}) as cluster:
        cluster.start(NEW)
        server, entries = cluster.leader, [*gateway_entries()]
        for entry in entries:
            server.succeed("PUT", "config", json.dumps(entry))

        def bound():
            return {binding.name for binding in server.bindings()}

        def has_statuses():
            listed = json.loads(server.succeed("GET", "config/http-route"))
            return all(route["Status"].get("Conditions") for route in listed)

        routes = {entry["Name"] for entry in entries if entry["Kind"] == "http-route"}
        kept = {name for name in routes if name.startswith("kept")}
        until(lambda: has_statuses() and bound() >= kept, "Consul's bindings")
        assert bound() == kept
        cluster.replace_all(PYCONSUL)
        until(lambda: bound() == routes, "pyconsul's bindings")
        errors = cluster.try_hand_back(signal.SIGTERM)
        assert {*re.findall(r'use the http-route "(.*?)"', errors)} == routes - kept
