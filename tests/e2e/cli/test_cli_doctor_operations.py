"""``pyconsul doctor`` names operations that fail on real agents, until they recover."""

import asyncio
import json
import shutil

import pytest
from cluster import running
from polling import eventually

from pyconsul.dns.exchange import exchange
from pyconsul.doctor import operations
from pyconsul.doctor.cluster import Cluster
from pyconsul.doctor.findings import Thresholds
from pyconsul.testing import run_agent

SETTINGS = {
    "raft_snapshot_interval": "1s",
    "raft_snapshot_threshold": 1,
    "gossip_wan": {"probe_interval": "500ms", "probe_timeout": "250ms"},
    "recursors": ["127.0.0.1:1"],
}
HANDLERS = ["/nonexistent"], ["false"], ["false", "hidden-argument"]
QUESTION = b"\0\1\1\0\0\1\0\0\0\0\0\0\7example\4test\0\0\1\0\1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("doctor")
    with running(folder, 1, 1, settings=SETTINGS, tcp=True) as started:
        yield started


def findings(node):
    def get(path):
        connection = node.connection(40)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, {}, response.read()
        finally:
            connection.close()

    found = operations.check(Cluster(get), Thresholds(now=0))
    return "\n".join(finding.message for finding in found)


def test_failures_on_other_agents_are_named_until_they_recover(cluster):
    server, client = cluster.nodes
    snapshots = server.folder / "data/raft/snapshots"
    services = client.folder / "data/services"
    settings = client.folder / "settings.json"
    valid = settings.read_text()

    def use():
        server.put("/v1/kv/key", "value")
        client.request("PUT", "/v1/agent/service/register", {"Name": "web"})

    def look_up():
        asyncio.run(exchange(QUESTION, client.address, 8600, tcp=False))

    look_up()
    assert "dns-recursor" not in findings(server)

    for directory in (snapshots, services):
        shutil.rmtree(directory, ignore_errors=True)
        directory.touch()
    settings.write_text("{")
    assert client.request("PUT", "/v1/agent/reload")[0] == 500
    expected = [
        "config-reload fails on c1",
        f"data_dir-write (directory={services}) fails on c1",
        "dns-recursor (recursor=127.0.0.1 port=1) fails on c1",
        "raft-snapshot fails on s1",
    ]

    def provoke():
        use()
        look_up()
        return findings(server)

    eventually(provoke, lambda text: all(each in text for each in expected))
    assert "raft-snapshot fails on s1" in findings(client)
    gauges = "/v1/agent/metrics"
    client.eventually(gauges, lambda body: "'operation': 'config-reload'" in str(body))

    for directory in (snapshots, services):
        directory.unlink()
        directory.mkdir()
    settings.write_text(valid.replace('"127.0.0.1:1"', ""))
    client.put("/v1/agent/reload")
    eventually(lambda: use() or findings(server), lambda text: not text)


def test_a_federated_datacenter_is_named_while_it_is_down(cluster, tmp_path):
    server, client = cluster.nodes
    settings = SETTINGS | {"datacenter": "dc2", "retry_join_wan": [server.address]}
    expected = "federated-datacenter (datacenter=dc2) fails on s1"
    with running(tmp_path, 1, 0, settings=settings) as other:
        client.eventually("/v1/catalog/datacenters", lambda names: "dc2" in names)
        assert expected not in findings(client)
        other.nodes[0].kill()
        eventually(lambda: findings(client), lambda text: expected in text)
        other.start()
        eventually(lambda: findings(client), lambda text: "dc2" not in text)


def test_a_server_that_is_kept_out_of_raft_is_named_with_the_reason(cluster):
    client = cluster.clients[0]
    stranger = cluster.add_server("stranger")
    stranger.flags = ["-server", "-bootstrap"]
    stranger.start()
    expected = "(node=stranger) fails on s1: Server belongs to another cluster"
    eventually(lambda: findings(client), lambda text: expected in text)
    stranger.kill()
    eventually(lambda: findings(client), lambda text: "stranger" not in text)


def test_the_log_file_and_each_watch_are_named(tmp_path):
    logs = tmp_path / "logs"
    watch = {"type": "key", "key": "w"}
    settings = {
        "log_file": f"{logs}/agent.log",
        "watches": [watch | {"args": args} for args in HANDLERS],
    }
    with run_agent(settings=settings) as agent:
        eventually(lambda: "Consul agent running" in (logs / "agent.log").read_text())
        logs.rename(tmp_path / "moved")
        logs.touch()
        values = map(str, range(10_000))

        def get(path):
            return 200, {}, json.dumps(agent.request("GET", path)).encode()

        def provoke():
            agent.request("PUT", "/v1/kv/w", next(values).encode())
            found = operations.check(Cluster(get), Thresholds(now=0))
            return "\n".join(finding.message for finding in found)

        expected = {
            "log-write (output=file) fails on node-1: cannot rotate or reopen": 1,
            "watch-handler (type=key key=w handler=/nonexistent)": 1,
            "watch-handler (type=key key=w handler=false)": 2,
        }
        text = eventually(
            provoke, lambda text: all(text.count(k) == n for k, n in expected.items())
        )
        assert "hidden-argument" not in text
        assert "Failed to write the log: output=file" in agent.log
        logs.unlink()
        eventually(provoke, lambda text: "log-write" not in text)
