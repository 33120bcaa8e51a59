"""A server returns from a power cut before some of the hosts."""

import json
import signal

import polling
from cluster import Cluster


def passing(node):
    return {x["Node"]["Node"] for x in node.get("/v1/health/service/web?passing")}


def test_hosts_that_are_off_fail_and_the_others_keep_their_locks(tmp_path):
    cluster = Cluster(tmp_path, servers=1, clients=4)
    [server] = cluster.servers
    other_port, in_segment, off, off_in_segment = cluster.clients
    segments = {
        "segments": [{"name": "dmz", "port": 8303}, {"name": "lab", "port": 8304}]
    }
    server.flags = [*server.flags, f"-hcl={json.dumps(segments)}"]
    other_port.flags = ["-serf-lan-port=9301", f"-retry-join={server.address}:8301"]
    in_segment.flags = ["-segment=dmz", "-serf-lan-port=8303"]
    off_in_segment.flags = ["-segment=lab", "-serf-lan-port=8304"]
    try:
        for node in cluster.nodes:
            node.start()
        for node in cluster.clients:
            node.eventually("/v1/status/leader", bool)
            node.put("/v1/agent/service/register", {"Name": "web"})
        polling.until(lambda: len(passing(server)) == 4)
        for node in cluster.clients:
            server.eventually(f"/v1/health/node/{node.name}", bool)
            session = node.put("/v1/session/create", {})["ID"]
            assert node.put(f"/v1/kv/lock/{node.name}?acquire={session}", b"")
        snapshots = [*(server.folder / "data/serf").glob("*.snapshot")]
        polling.until(
            lambda: sum(x.read_text().count("alive: c") for x in snapshots) >= 4
        )

        for node in server, off, off_in_segment:
            node.kill()
        # The live hosts are unknown to gossip when the server is elected.
        for node in other_port, in_segment:
            node.signal(signal.SIGSTOP)
        server.start()
        server.eventually("/v1/status/leader", bool)
        for node in other_port, in_segment:
            node.signal(signal.SIGCONT)

        polling.until(lambda: passing(server) == {"c1", "c2"})
        # No live host can report this one, because it is alone in its segment.
        assert "not responding, marking health critical: node=c4" in server.output()
        locks = server.get("/v1/kv/lock?recurse")
        assert [x["Key"] for x in locks if x.get("Session")] == ["lock/c1", "lock/c2"]
        assert len(server.get("/v1/catalog/service/web")) == 4

        off.start()
        polling.until(lambda: passing(server) == {"c1", "c2", "c3"})
    finally:
        cluster.close()
