"""Datacenters of real processes, each link between their machines apart."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from cluster import Cluster, Namespaces, Node, running

pytestmark = [
    pytest.mark.skipif(
        not Namespaces.possible(), reason="may not make network namespaces"
    ),
    pytest.mark.timeout(300),
]
CUT_S = 15.0
"""A cut delays only the first of six requests, by about five seconds."""


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Cluster]]:
    """``dc1`` and ``dc3`` have a server, ``dc2`` has two."""
    network = Namespaces()
    with contextlib.ExitStack() as stack:
        clusters: dict[str, Cluster] = {}
        for number, (name, servers) in enumerate((("dc1", 1), ("dc2", 2), ("dc3", 1))):
            settings: dict[str, Any] = {
                "datacenter": name,
                "primary_datacenter": "dc1",
                "retry_interval_wan": "1s",
                "gossip_wan": {"probe_interval": "200ms", "probe_timeout": "100ms"},
            }
            if clusters:
                settings["retry_join_wan"] = [clusters["dc1"].nodes[0].address]
            clusters[name] = stack.enter_context(
                running(
                    tmp_path_factory.mktemp(name),
                    servers,
                    network=network,
                    settings=settings,
                    first=1 + 10 * number,
                )
            )
        for cluster in clusters.values():
            for node in cluster.nodes:
                node.eventually("/v1/catalog/datacenters", lambda all_: len(all_) == 3)
        yield clusters


def timed(node: Node, method: str, path: str, body: Any = None) -> tuple[int, float]:
    began = time.monotonic()
    status, _, _ = node.request(method, path, body, timeout=30)
    return status, time.monotonic() - began


def test_a_cut_link_costs_one_request_a_second(world: dict[str, Cluster]) -> None:
    here, there = world["dc1"].nodes[0], world["dc2"].nodes
    assert here.put("/v1/kv/a?dc=dc2", b"1") is True
    for gone in there:
        network = world["dc1"].network
        assert isinstance(network, Namespaces)
        network.isolate(gone, [here])
        times = [timed(here, "GET", "/v1/kv/a?dc=dc2&raw") for _ in range(6)]
        assert {status for status, _ in times} == {200}
        assert sum(took for _, took in times) < CUT_S
        assert timed(here, "GET", "/v1/catalog/nodes?dc=dc3")[0] == 200
        network.rejoin(gone, [here])
        here.eventually("/v1/kv/a?dc=dc2&raw", lambda value: value == "1", 20)
        time.sleep(1)  # until it is asked again


def test_any_two_servers_have_a_round_trip(world: dict[str, Cluster]) -> None:
    ends = [f"{world[name].nodes[-1].name}.{name}" for name in ("dc2", "dc3")]
    found = (
        world["dc1"]
        .nodes[0]
        .eventually(
            f"/v1/coordinate/round-trip?from={ends[0]}&to={ends[1]}",
            lambda found: found["Samples"] > 2,
        )
    )
    assert found["MeasuredBy"] in ends
    assert 0 < found["Median"] <= found["P99"] < 1


def test_a_hung_datacenter_fails_at_once_and_comes_back(
    world: dict[str, Cluster],
) -> None:
    here, there = world["dc1"].nodes[0], world["dc3"].nodes[0]
    assert here.put("/v1/kv/b?dc=dc3", b"1") is True
    there.signal(signal.SIGSTOP)
    try:
        times = [timed(here, "GET", "/v1/kv/b?dc=dc3") for _ in range(6)]
        assert {status for status, _ in times} == {500}
        assert sum(took for _, took in times) < CUT_S
        assert here.put("/v1/kv/b?dc=dc2", b"2") is True
    finally:
        there.signal(signal.SIGCONT)
    here.eventually("/v1/kv/b?dc=dc3&raw", lambda value: value == "1", 20)


def test_a_query_that_waits_sees_a_change_elsewhere(world: dict[str, Cluster]) -> None:
    here, there = world["dc1"].nodes[0], world["dc2"].nodes[0]
    here.put("/v1/kv/c?dc=dc2", b"1")
    _, _, headers = here.request("GET", "/v1/kv/c?dc=dc2")
    index = headers["x-consul-index"]
    with contextlib.closing(here.connection(30)) as connection:
        connection.request("GET", f"/v1/kv/c?dc=dc2&raw&wait=20s&index={index}")
        there.put("/v1/kv/c", b"2")
        # Without the change the answer would be the old value, after 20 s.
        assert connection.getresponse().read() == b"2"


def test_config_entries_are_there_while_the_primary_is_away(
    world: dict[str, Cluster],
) -> None:
    primary, other = world["dc1"].nodes[0], world["dc3"].nodes[0]
    entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
    assert other.put("/v1/config", entry) is True
    path = "/v1/config/service-defaults/web"
    primary.eventually(path, bool)
    other.eventually(path, bool)
    sources = [{"Name": "shop", "Action": "deny"}]
    kind = {"Kind": "service-intentions", "Name": "web", "Sources": sources}
    assert other.put("/v1/config", kind) is True
    who = "/v1/connect/intentions/match?by=destination&name=web"
    other.eventually(who, lambda found: found["web"])
    copies = "/v1/operator/replication?dc=dc3"

    def config_entries(status: Any) -> Any:
        # The status also lists the replicators of the mesh, which is on by default.
        [found] = [one for one in status["Copies"] if one["Name"] == "config entries"]
        return found

    observer = world["dc2"].nodes[0]
    copy = config_entries(observer.get(copies))
    assert (copy["UpToDate"], copy["Index"] > 0, copy["Error"]) == (True, True, "")
    primary.signal(signal.SIGSTOP)
    try:
        behind = observer.eventually(
            copies, lambda found: not config_entries(found)["UpToDate"], 20
        )
        assert config_entries(behind)["Error"]
        assert other.get(path)["Protocol"] == "http"
        assert other.get(who)["web"][0]["Action"] == "deny"
        status, _, _ = other.request("PUT", "/v1/config", entry, timeout=30)
        assert status == 500
    finally:
        primary.signal(signal.SIGCONT)
    primary.eventually("/v1/status/leader", bool)
    assert primary.put("/v1/config", entry | {"Protocol": "grpc"}) is True
    other.eventually(path, lambda found: found["Protocol"] == "grpc", 20)
    assert config_entries(other.get(copies))["UpToDate"]


def test_lan_and_wan_do_not_run_into_each_other(world: dict[str, Cluster]) -> None:
    here, there = world["dc1"].nodes[0], world["dc2"].nodes[0]
    for path, why in (
        (f"/v1/agent/join/{there.address}:8301", "wrong datacenter"),
        (f"/v1/agent/join/{there.address}:8301?wan=1", "part of a LAN pool"),
        (f"/v1/agent/join/{there.address}:8302", "wrong datacenter"),
    ):
        status, text, _ = here.request("PUT", path)
        assert (status, why in text) == (500, True), text
    names = {one["Name"] for one in there.get("/v1/agent/members?wan=1")}
    assert names == {"s1.dc1", "s11.dc2", "s12.dc2", "s21.dc3"}
    assert {one["Name"] for one in there.get("/v1/agent/members")} == {"s11", "s12"}
    assert {one["Name"] for one in here.get("/v1/agent/members")} == {"s1"}
