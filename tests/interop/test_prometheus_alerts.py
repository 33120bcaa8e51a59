"""The alert rules and the dashboard, evaluated by Prometheus on a real cluster."""

import contextlib
import json
import math
import re
import socket
import subprocess
import sys
import urllib.parse
import urllib.request

import pytest
from certificates import server_files
from cluster import Cluster
from foreign import needs, running
from full_disk import TinyDisk, TinyDisks
from polling import eventually
from running_agent import free_port
from typed_docs import ROOT, blocks

from pyconsul.agent.metrics.catalog import METRICS
from pyconsul_support.runtime.prometheus import sanitize_name

pytestmark = [
    pytest.mark.interop,
    needs("prometheus"),
    pytest.mark.skipif(not TinyDisk.possible(), reason="cannot mount file systems"),
    pytest.mark.timeout(300),
]
OUTAGE_ALERTS = re.compile(r"Consul(AgentDown|No|Disk|RaftLogStalled|ServerUnhealthy)")
DNS_QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\6consul\7service\6consul\0\0\1\0\1"


class Prometheus:
    def __init__(self, cluster):
        self.cluster = cluster
        self.address = f"127.0.0.1:{free_port()}"

    def get(self, path, **query):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.urlopen(url, timeout=20) as response:
            return json.load(response)["data"]

    def has_data(self, query):
        rows = self.get("query", query=query)["result"]
        return any(not math.isnan(float(row["value"][1])) for row in rows)

    def rules(self):
        return [one for group in self.get("rules")["groups"] for one in group["rules"]]

    def firing(self):
        names = {f"{node.address}:8500": node.name for node in self.cluster.nodes}
        return {
            (one["labels"]["alertname"], names[one["labels"]["instance"]])
            for one in self.get("alerts")["alerts"]
            if one["state"] == "firing" and "instance" in one["labels"]
        }

    def wait_until_healthy(self):
        tolerant = "consul_autopilot_failure_tolerance * consul_server_isLeader == 1"
        eventually(lambda: self.has_data(tolerant))
        eventually(
            self.firing, lambda on: not any(OUTAGE_ALERTS.match(a) for a, _ in on)
        )


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alerts")
    (tls,) = server_files(folder, "dc1")
    files = {name: getattr(tls, name) for name in ("ca_file", "cert_file", "key_file")}
    settings = {
        "telemetry": {"prometheus_retention_time": "1m", "enable_host_metrics": True},
        "tls": {"defaults": files | {"verify_outgoing": True}},
        "audit": {"enabled": True, "sink": {"file": {"path": "/dev/null"}}},
        "autopilot": {"cleanup_dead_servers": False, "server_stabilization_time": "0s"},
    }
    disks = TinyDisks(folder, dict.fromkeys((1, 2, 3), 100 << 20))
    cluster = Cluster(folder, 3, 1, network=disks, settings=settings, tcp=True)
    for node in cluster.servers:
        node.flags = [*node.flags, f"-data-dir={folder}/disk{node.number}"]
    # Nothing listens there, so the operation retry-join keeps failing.
    nowhere = f"-retry-join-wan={cluster.clients[0].address}:8302"
    cluster.servers[0].flags += [nowhere, "-retry-interval-wan=1s"]
    # The manual's configuration and the shipped rules, with shorter waits.
    page = "docs/how-to/operate/monitoring.md"
    ((_, config),) = blocks(page, "Prometheus alerts and Grafana dashboard")
    targets = json.dumps([f"{node.address}:8500" for node in cluster.nodes])
    config = re.sub(r"targets: .*", f"targets: {targets}", config)
    status = f"127.0.0.1:{free_port()}"
    job = {"job_name": "consul-snapshot", "static_configs": [{"targets": [status]}]}
    config += f"  - {json.dumps(job)}\n"
    tool_status = f"127.0.0.1:{free_port()}"
    job = {"job_name": "envconsul", "static_configs": [{"targets": [tool_status]}]}
    config += f"  - {json.dumps(job)}\n"
    rollout_host = (
        *(sys.executable, "-m", "pyconsul_envconsul.cli", "-prefix=app"),
        f"-consul-addr={cluster.clients[0].address}:8500",
        f"-http-addr={tool_status}",
        *("-rollout-lock=rollouts/app", "sleep", "600"),
    )
    backups = (
        *(sys.executable, "-m", "pyconsul.cli.main", "snapshot", "agent"),
        f"-http-addr={cluster.clients[0].address}:8500",
        f"-status-addr={status}",
    )
    (folder / "prometheus.yml").write_text(config.replace("15s", "500ms"))
    (folder / "consul-token").write_text("unused")
    rules = (ROOT / "contrib/prometheus/alerts.yml").read_text()
    (folder / "alerts.yml").write_text(
        re.sub(r"for: \d+[smh]\n", "for: 500ms\n", rules)
    )
    found = Prometheus(cluster)
    words = (
        "prometheus",
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=tsdb",
        f"--web.listen-address={found.address}",
    )
    with (
        contextlib.closing(cluster),
        running(folder / "prometheus.log", *words),
        running(folder / "backups.log", *backups),
        contextlib.ExitStack() as later,
    ):
        cluster.start()
        cluster.clients[0].put("/v1/kv/app/mode", b"one")
        later.enter_context(running(folder / "envconsul.log", *rollout_host))
        found.wait_until_healthy()
        # Some metrics exist only after these events.
        restore_a_snapshot(cluster.leader())
        too_many = [{"KV": {"Verb": "get", "Key": "a"}}] * 200
        assert cluster.clients[0].request("PUT", "/v1/txn", too_many)[0] == 413
        eventually(lambda: found.has_data("consul_limits_reached"))
        eventually(lambda: found.has_data("consul_agent_operations_failures"))
        yield found


def restore_a_snapshot(node):
    with contextlib.closing(node.connection()) as connection:
        connection.request("GET", "/v1/snapshot")
        archive = connection.getresponse().read()
    node.put("/v1/snapshot", archive)


def test_every_query_returns_data(prometheus):
    client = prometheus.cluster.clients[0]
    # Without its threshold, an alert's expression must always return data.
    queries = {
        re.fullmatch(r"(.*) (?:[<>]|==) [\d.]+", rule["query"])[1]
        for rule in prometheus.rules()
    }
    assert len(queries) > 15
    dashboard = json.loads((ROOT / "contrib/grafana/dashboard.json").read_text())
    shown = [one["expr"] for p in dashboard["panels"] for one in p.get("targets", ())]
    for variable in dashboard["templating"]["list"][1:]:
        series, label = re.fullmatch(
            r"label_values\((.*), (\w+)\)", variable["query"]
        ).groups()
        shown.append(f"count by ({label}) ({series})")
    values = {"$job": "consul", "$instance": ".*", "$__rate_interval": "1m"}
    queries |= {re.sub(r"\$\w+", lambda m: values[m[0]], one) for one in shown}

    def without_data():
        client.request("PUT", "/v1/kv/a", b"1")
        with socket.socket(type=socket.SOCK_DGRAM) as dns:
            dns.sendto(DNS_QUERY, (client.address, 8600))
        queries.difference_update([one for one in queries if prometheus.has_data(one)])
        return queries

    eventually(without_data, lambda left: not left)
    eventually(lambda: prometheus.has_data("consul_raft_rpc_installSnapshot_sum > 0"))
    eventually(lambda: ("ConsulLimitReached", "c1") in prometheus.firing())
    eventually(lambda: ("ConsulOperationFailing", "s1") in prometheus.firing())
    assert {rule["health"] for rule in prometheus.rules()} == {"ok"}


def test_the_emitted_metrics_are_the_documented_ones(prometheus):
    host = sanitize_name(socket.gethostname())
    emitted = {
        name.removeprefix("consul_").removeprefix(f"{host}_")
        for name in prometheus.get("metadata")
        if name.startswith("consul_")
    }
    declared = {sanitize_name(name) for name in METRICS}
    assert emitted <= declared, "declare them in agent/metrics/catalog.py"
    # These need DNS queries, failures, or features that this cluster does not enable.
    absent = re.compile(
        r"dns_.*_query|agent_tls_auto_cert|acl_advice|peering_|leaf_"
        r"|memberlist_(degraded|msg_suspect|msg_dead)|serf_(member_flap|snapshot_comp)"
    )
    assert [name for name in declared - emitted if not absent.match(name)] == []


def test_a_full_disk_fires_its_alerts_until_space_is_freed(prometheus):
    cluster = prometheus.cluster
    prometheus.wait_until_healthy()
    leader = cluster.leader()
    full = next(node for node in cluster.servers if node is not leader)
    disk = cluster.network.disks[full.number]
    disk.fill()

    def write():
        # The log is preallocated, so the first writes still succeed.
        if "cannot write the log" not in full.tail():
            leader.request("PUT", "/v1/kv/large", bytes(range(256)) * 2000)
        return {one for one in prometheus.firing() if re.search("Disk|Stalled", one[0])}

    expected = {
        ("ConsulDiskNearlyFull", full.name),
        ("ConsulRaftLogStalled", full.name),
    }
    eventually(write, expected.__eq__)
    words = ("doctor", f"-http-addr={cluster.clients[0].address}:8500")
    doctor = subprocess.run(
        [sys.executable, "-m", "pyconsul.cli.main", *words],
        capture_output=True,
        text=True,
        check=False,
    )
    assert doctor.returncode == 2
    assert f"[critical] limits\n    {full.name} uses 100% of the limit" in doctor.stdout
    disk.free()
    prometheus.wait_until_healthy()


def test_killing_the_leader_fires_its_alerts(prometheus):
    cluster = prometheus.cluster
    old = cluster.leader()
    old.kill()
    new = cluster.leader()
    expected = {
        ("ConsulAgentDown", old.name),
        ("ConsulLeaderChanged", new.name),
        ("ConsulServerUnhealthy", new.name),
        ("ConsulNoFailureTolerance", new.name),
    }
    eventually(
        prometheus.firing,
        lambda on: expected <= on and all(name != "ConsulNoLeader" for name, _ in on),
    )
    new.kill()
    (last,) = (node for node in cluster.servers if node.running)
    eventually(lambda: ("ConsulNoLeader", last.name) in prometheus.firing())
    elections = f'consul_raft_state_candidate{{instance="{last.address}:8500"}}'
    eventually(lambda: prometheus.has_data(f"increase({elections}[5s]) > 0"))
