"""Servers spread agentless proxies, and take over those of a failed server."""

import asyncio
import ssl
from collections import Counter
from contextlib import closing
from functools import partial
from pathlib import Path

import polling
import public_grpc as api
from agentless_cluster import GRPC_PORT, agentless_cluster
from mesh_proxies.light_dataplane import LightDataplane
from public_grpc import Client, pod, repeated, with_status

PROXIES, SHARE = 6, 3
RESOURCE_EXHAUSTED = 8


until = partial(polling.until_async, seconds=api.TIMEOUT_S, pause=0.05)


def addresses_in(message):
    return {server[2].decode() for server in repeated(message, 1)}


def test_proxies_are_spread_and_survive_the_loss_of_the_leader(tmp_path):
    with agentless_cluster(tmp_path) as (cluster, ca_file):
        leader = cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        address = f"{follower.address}:{GRPC_PORT}"
        with closing(Client(address, Path(ca_file).read_bytes())) as client:
            # A follower reports the leader's errors with the same statuses.
            assert client.call(api.LOGIN, {1: "x"})[0] == "INVALID_ARGUMENT"
            assert client.call(api.LOGIN, {1: "m", 2: "x"})[0] == "UNAUTHENTICATED"
            assert client.call(api.LOGOUT, {1: "unknown"})[0] == "OK"
            asyncio.run(scenario(cluster, leader, follower, client, ca_file))


async def scenario(cluster, leader, follower, client, ca_file):
    addresses = [node.address for node in cluster.nodes]
    dataplanes = []
    leader.put("/v1/catalog/register", pod("api"))
    for number in range(PROXIES - 1):
        leader.put("/v1/catalog/register", pod("web", number, upstreams={"api": 9000}))
        _, token = client.login("web")
        dataplanes.append(LightDataplane(f"web-{number}-proxy", token, leader.address))
        # A follower must already know a registration that the leader has confirmed.
        request = {2: "pods", 6: f"web-{number}-proxy"}
        assert client.call(api.BOOTSTRAP, request, token)[0] == "OK"
    servers = client.stream(api.SERVERS, token=token)
    assert addresses_in(next(servers)) == set(addresses)
    tls = ssl.create_default_context(cafile=ca_file)
    tasks = [
        asyncio.create_task(dataplane.run(addresses, GRPC_PORT, tls))
        for dataplane in dataplanes
    ]

    def streams():
        return Counter(item.address for item in dataplanes if item.is_connected)

    await until(lambda: streams()[leader.address] == SHARE and streams().total() == 5)
    await until(lambda: sum(len(item.outcomes) for item in dataplanes) == 2)
    assert [status for item in dataplanes for status in item.outcomes] == [
        RESOURCE_EXHAUSTED
    ] * 2

    def endpoints():
        return [{*item.envoy.versions["endpoints"].values()} for item in dataplanes]

    [before] = endpoints()[0]
    leader.kill()
    await until(lambda: leader.address not in streams() and streams().total() == 5)
    await asyncio.to_thread(cluster.leader)
    follower.put("/v1/catalog/register", with_status(pod("api"), "critical"))
    await until(lambda: all(len(now) == 1 and before not in now for now in endpoints()))
    for dataplane in dataplanes:
        assert len(dataplane.envoy.resources["listeners"]) == 2
    while (listed := addresses_in(next(servers))) != {*addresses} - {leader.address}:
        assert follower.address in listed
    servers.cancel()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
