"""Network segments: clients that never meet, and find the services next to them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from cluster import Cluster, Node

SEGMENTS = [{"name": "alpha", "port": 8303}, {"name": "beta", "port": 8304}]
NEAR = {
    "Name": "",
    "Template": {"Type": "name_prefix_match"},
    "Service": {
        "Service": "${name.full}",
        "NodeMeta": {"consul-network-segment": "${agent.segment}"},
    },
}


def names(found: list[dict[str, Any]]) -> list[str]:
    return sorted(one["Name"] for one in found if one["Status"] == 1)


def instances(node: Node) -> list[str]:
    found = node.get("/v1/query/web/execute")
    return [one["Node"]["Node"] for one in found["Nodes"]]


def test_segments(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, servers=2, clients=3)
    first, second = cluster.servers
    alpha, beta, plain = cluster.clients
    for server in cluster.servers:
        server.flags = [*server.flags, f"-hcl={json.dumps({'segments': SEGMENTS})}"]
    for client, segment in ((alpha, SEGMENTS[0]), (beta, SEGMENTS[1])):
        client.flags = [
            f"-segment={segment['name']}",
            f"-serf-lan-port={segment['port']}",
        ]
    try:
        play(cluster, first, second, alpha, beta, plain)
    except BaseException:
        for node in cluster.nodes:
            print(f"--- {node.name} {node.address}\n{node.tail()}")
        raise
    finally:
        cluster.close()


def play(
    cluster: Cluster, first: Node, second: Node, alpha: Node, beta: Node, plain: Node
) -> None:
    for node in cluster.nodes:
        node.start()

    # Clients see the servers and their own segment.
    for client, own in ((alpha, "c1"), (beta, "c2"), (plain, "c3")):
        wanted = sorted(["s1", "s2", own])
        client.eventually("/v1/agent/members", lambda got, w=wanted: names(got) == w)
    everybody = ["c1", "c2", "c3", "s1", "s2"]
    for server in cluster.servers:
        # Each pool gossips separately, so one pool's members say nothing of another's.
        for segment, own in (("alpha", "c1"), ("beta", "c2"), ("", "c3")):
            path = "/v1/agent/members" + (segment and f"?segment={segment}")
            server.eventually(path, lambda got, c=own: names(got) == [c, "s1", "s2"])
            assert {one["Tags"]["segment"] for one in server.get(path)} == {segment}
        assert names(server.get("/v1/agent/members?segment=_all")) == everybody
    status, text, _ = first.request("GET", "/v1/agent/members?segment=gamma")
    assert (status, text) == (500, 'Segment "gamma" does not exist')
    assert alpha.get("/v1/operator/segment") == ["", "alpha", "beta"]

    # All share keys, catalog and events.
    alpha.put("/v1/kv/a", b"1")
    assert beta.get("/v1/kv/a?raw") == "1"
    for client in cluster.clients:
        client.put("/v1/agent/service/register", {"Name": "web", "Port": 80})
    first.eventually("/v1/health/service/web?passing", lambda got: len(got) == 3)
    near = "/v1/catalog/nodes?node-meta=consul-network-segment:alpha"
    assert [one["Node"] for one in first.get(near)] == ["c1"]
    beta.put("/v1/event/fire/hello")
    for node in cluster.nodes:
        node.eventually("/v1/event/list?name=hello", lambda got: len(got) == 1)

    # A query without a name finds what is in one's own segment.
    assert first.request("POST", "/v1/query", NEAR)[0] == 200
    assert instances(alpha) == ["c1"]
    assert instances(beta) == ["c2"]
    assert instances(plain) == ["c3"]

    # A server comes back into all pools; a client that dies is seen to.
    second.kill()
    first.eventually(
        "/v1/agent/members?segment=alpha", lambda got: names(got) == ["c1", "s1"]
    )
    second.start()
    alpha.eventually("/v1/agent/members", lambda got: names(got) == ["c1", "s1", "s2"])
    beta.kill()
    first.eventually("/v1/health/node/c2", lambda got: got[0]["Status"] == "critical")

    # It moves: the segment that it left has no say any more.
    beta.flags = []
    beta.start()
    plain.eventually(
        "/v1/agent/members", lambda got: names(got) == ["c2", "c3", "s1", "s2"]
    )
    first.eventually("/v1/health/node/c2", lambda got: got[0]["Status"] == "passing")
    first.eventually(
        "/v1/agent/members?segment=_all", lambda got: names(got) == everybody
    )
    first.put("/v1/agent/force-leave/c2?prune")
    assert first.get("/v1/health/node/c2")[0]["Status"] == "passing"
