"""A hub and two spokes that cannot reach each other, without a WAN pool."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, Namespaces, Node

pytestmark = [
    pytest.mark.skipif(
        not Namespaces.possible(), reason="may not make network namespaces"
    ),
    pytest.mark.timeout(300),
]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[dict[str, Cluster]]:
    network = Namespaces()
    clusters: dict[str, Cluster] = {}
    try:
        for number, (name, servers) in enumerate(
            (("hub", 2), ("east", 1), ("west", 1))
        ):
            folder = tmp_path / name
            folder.mkdir()
            clusters[name] = Cluster(
                folder,
                servers,
                network=network,
                first=1 + 10 * number,
                settings={
                    "datacenter": name,
                    "gossip_wan": {"probe_interval": "200ms", "probe_timeout": "100ms"},
                },
            )
            for node in clusters[name].nodes:
                node.flags = [*node.flags, "-serf-wan-port=-1"]
        network.isolate(clusters["east"].nodes[0], clusters["west"].nodes)
        for cluster in clusters.values():
            cluster.start()
        yield clusters
    finally:
        for cluster in clusters.values():
            for node in cluster.nodes:
                print(f"--- {node.name} {node.address}\n{node.tail()}")
            cluster.close()


def create(node: Node, peer: str, *addresses: str) -> str:
    area = {"PeerDatacenter": peer, "RetryJoin": addresses}
    status, answer, _ = node.request("POST", "/v1/operator/area", area)
    assert status == 200, answer
    return answer["ID"]


def datacenters(node: Node, *wanted: str) -> None:
    node.eventually("/v1/catalog/datacenters", lambda got: sorted(got) == [*wanted])


def statuses(members: list[dict[str, Any]]) -> dict[str, str]:
    return {one["Name"]: one["Status"] for one in members}


def test_a_hub_and_two_spokes(world: dict[str, Cluster]) -> None:
    hub, (east,), (west,) = (cluster.nodes for cluster in world.values())

    # The other side is asked until it has the area, too.
    to_east = create(hub[0], "east", east.address)
    status, joined, _ = hub[1].request(
        "PUT", f"/v1/operator/area/{to_east}/join", [east.address]
    )
    assert status == 200
    assert joined[0]["Error"] == 'No area with datacenter "hub"'
    from_east = create(east, "hub")
    create(hub[0], "west")
    to_hub = create(west, "hub", hub[1].address)
    for server in hub:
        datacenters(server, "east", "hub", "west")
    datacenters(east, "east", "hub")
    datacenters(west, "hub", "west")
    found = east.get(f"/v1/operator/area/{from_east}/members")
    assert statuses(found) == {
        "s1.hub": "alive",
        "s2.hub": "alive",
        "s11.east": "alive",
    }

    # Neighbours answer, and nobody passes a request on.
    assert hub[0].put("/v1/kv/a?dc=west", b"1") is True
    assert west.put("/v1/kv/b?dc=hub", b"2") is True
    assert east.get("/v1/kv/b?dc=hub&raw") == "2"
    status, text, _ = east.request("GET", "/v1/kv/a?dc=west")
    assert (status, text) == (500, "No path to datacenter")
    west.put(
        "/v1/catalog/register",
        {"Node": "n", "Address": "1.2.3.4", "Service": {"Service": "shop"}},
    )
    shop = {"Name": "shop", "Service": {"Service": "shop", "Failover": {"NearestN": 2}}}
    for node, where in ((hub[1], "west"), (east, "hub")):
        assert node.request("POST", "/v1/query", shop)[0] == 200
        assert node.get("/v1/query/shop/execute")["Datacenter"] == where

    # The records outlive all servers, and are in snapshots.
    archive = hub[0].connection()
    archive.request("GET", "/v1/snapshot")
    saved = archive.getresponse().read()
    archive.close()
    for server in hub:
        server.kill()
    assert west.request("GET", "/v1/kv/b?dc=hub")[0] == 500
    for server in hub:
        server.start()
    for server in hub:
        datacenters(server, "east", "hub", "west")
    assert hub[1].eventually("/v1/kv/a?dc=west&raw", lambda got: got == "1")

    # Who leaves an area is gone from it at once, and touches no other.
    assert hub[0].request("DELETE", f"/v1/operator/area/{to_east}")[0] == 200
    datacenters(east, "east")
    datacenters(hub[1], "hub", "west")
    gone = statuses(east.get(f"/v1/operator/area/{from_east}/members"))
    assert (gone["s1.hub"], gone["s2.hub"]) == ("left", "left")
    assert west.get("/v1/kv/b?dc=hub&raw") == "2"

    hub[0].put("/v1/snapshot", saved)
    hub[1].eventually(
        "/v1/operator/area",
        lambda got: {one["PeerDatacenter"] for one in got} == {"east", "west"},
    )
    # The deletion erased the members, and a restored RetryJoin is not dialed.
    [joined] = hub[1].put(f"/v1/operator/area/{to_east}/join", [east.address])
    assert joined["Joined"]
    datacenters(east, "east", "hub")
    assert west.request("DELETE", f"/v1/operator/area/{to_hub}")[0] == 200
    datacenters(hub[0], "east", "hub")
