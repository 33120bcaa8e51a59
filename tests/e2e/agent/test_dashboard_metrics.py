"""The metrics that public dashboards read have true values in a running cluster."""

import re
import socket

import pytest

from pyconsul.agent.metrics.catalog import METRICS
from pyconsul.net.rpc.framing import encode_pair
from pyconsul.testing import run_cluster

ROOT = "11111111-2222-3333-4444-555555555555"
PATH = "/v1/agent/metrics?format=prometheus"
WRITES = 40


def total(text, name):
    """Return the sum of a metric's series, or ``None`` if it has none."""
    heads = f"consul_{name} ", f"consul_{name}{{"
    lines = [line for line in text.splitlines() if line.startswith(heads)]
    return sum(float(line.split()[-1]) for line in lines) if lines else None


def wait_for(agent, name, condition=bool):
    agent.wait_for(PATH, lambda text: condition(total(text, name)), seconds=60)


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "telemetry": {"prometheus_retention_time": "1h", "disable_hostname": True},
        "autopilot": {"cleanup_dead_servers": False},
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pyconsul.endpoints.clock_watch.POLL_S", 1.0)
        with run_cluster(3, 1, settings=settings, token=ROOT) as running:
            yield running


def test_a_sum_over_the_servers_counts_each_write_once(cluster):
    before = [server.request("GET", PATH) for server in cluster.servers]
    for number in range(WRITES):
        cluster.clients[0].request("PUT", "/v1/kv/a", number)
        cluster.leader.request("GET", f"/v1/kv/a?consistent&wait={number}s")
    last = total(cluster.leader.request("GET", PATH), "raft_applied_index")
    for server in cluster.servers:
        wait_for(server, "raft_applied_index", lambda index: index >= last)
    after = [server.request("GET", PATH) for server in cluster.servers]

    def growth(name):
        pairs = zip(before, after, strict=True)
        return sum((total(b, name) or 0) - (total(a, name) or 0) for a, b in pairs)

    assert WRITES <= growth("raft_apply") < 2 * WRITES
    assert growth("raft_fsm_apply_count") == growth("raft_applied_index")
    assert growth("raft_replication_appendEntries_logs") >= WRITES
    assert growth("raft_rpc_appendEntries_count") >= WRITES
    assert growth("client_rpc") == growth("rpc_local") >= WRITES
    assert growth("rpc_query") >= WRITES
    resolved = growth("acl_token_cache_hit") + growth("acl_token_cache_miss")
    assert growth("acl_ResolveToken_count") == resolved >= 2 * WRITES


def test_counts_are_reported_with_and_without_the_datacenter(cluster):
    for kind in ("service-defaults", "service-resolver"):
        cluster.leader.request("PUT", "/v1/config", {"Kind": kind, "Name": "web"})
    expected = {
        "consul_members_servers 3",
        'consul_members_servers{datacenter="dc1"} 3',
        'consul_members_clients{datacenter="dc1"} 1',
        "consul_state_nodes 4",
        'consul_state_nodes{datacenter="dc1"} 4',
        "consul_state_config_entries 2",
        'consul_state_config_entries{datacenter="dc1",kind="service-defaults"} 1',
        'consul_state_config_entries{datacenter="dc1",kind="mesh"} 0',
    }
    cluster.leader.wait_for(
        PATH, lambda text: expected <= {*text.split("\n")}, seconds=60
    )


def test_the_emitted_labels_are_the_declared_ones(cluster):
    text = cluster.leader.request("GET", PATH)
    for name, metric in METRICS.items():
        if lines := re.findall(f"\nconsul_{re.sub('[.-]', '_', name)}[ {{].*", text):
            labels = set(re.findall(r'(\w+)="', "".join(lines))) - {"quantile"}
            assert labels == set(metric.labels), name


def test_an_unknown_method_is_a_request_error(cluster):
    server = cluster.servers[0]
    before = server.request("GET", PATH)
    with socket.create_connection(("127.0.0.1", server.ports["server"]), 30) as link:
        link.sendall(b"\0" + encode_pair({"ServiceMethod": "No.Such", "Seq": 1}, {}))
        assert link.recv(1)
    after = server.request("GET", PATH)
    assert [total(text, "rpc_request_error") for text in (before, after)] == [0, 1]
    assert total(after, "rpc_accept_conn") > total(before, "rpc_accept_conn")


def test_a_client_measures_its_gossip_and_its_token_lookups(cluster):
    for name in (
        *("memberlist_udp_sent", "memberlist_udp_received", "memberlist_tcp_sent"),
        *("memberlist_gossip_sum", "memberlist_probeNode_sum", "memberlist_msg_alive"),
        *("memberlist_pushPullNode_sum", "serf_msgs_sent_sum", "acl_ResolveToken_sum"),
        "serf_coordinate_adjustment_ms_sum",
    ):
        wait_for(cluster.clients[0], name)


def test_a_follower_reports_a_failed_server_and_its_return(cluster):
    watcher, failing = cluster.followers
    wait_for(watcher, "autopilot_healthy")
    wait_for(watcher, "autopilot_failure_tolerance", lambda value: value == 1)
    failing.kill()
    wait_for(watcher, "autopilot_healthy", lambda value: value == 0)
    wait_for(watcher, "autopilot_failure_tolerance", lambda value: value == 0)
    wait_for(watcher, "serf_member_failed")
    wait_for(watcher, "memberlist_msg_dead")
    failing.start()
    wait_for(watcher, "serf_member_flap")
