"""Patroni with the settings of ``integrations.md`` never has two writable primaries."""

from __future__ import annotations

import contextlib

import pytest
from cluster import Namespaces
from foreign import needs
from real_patroni import Site, can_leave_root

pytestmark = [
    needs("postgres"),
    pytest.mark.skipif(not can_leave_root(), reason="root needs a user namespace"),
    pytest.mark.timeout(600),
]
repetition = pytest.mark.repetition(of="test_restarts_and_stops_of_the_primarys_agent")


def restart_without_failover(site, agents, primary):
    session, failed_writes = site.leader_key()["Session"], primary.failed_writes
    for agent in agents:
        site.stop(agent)
        site.start(agent)
    site.wait_for_service("primary", primary)
    site.wait_for_writes(primary, 30)  # This takes longer than Patroni's loop_wait.
    assert site.leader_key()["Session"] == session
    assert primary.failed_writes == failed_writes


def test_restarts_and_stops_of_the_primarys_agent(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path)
        first, second = site.on_client, site.on_server
        restart_without_failover(site, [first.agent], first)
        assert site.primaries == [first.name]

        site.stop(first.agent)
        site.wait_until_left(first.agent)
        site.wait_for_writes(second)
        site.start(first.agent)
        site.wait_for_replica(first)
        restart_without_failover(site, [second.agent], second)
        assert site.primaries == [first.name, second.name]

        site.stop(second.agent)
        site.wait_until_left(second.agent)  # Autopilot removes the server.
        site.wait_for_writes(first)
        site.wait_for_service("primary", first)
        assert site.primaries == [first.name, second.name, first.name]


@repetition
@pytest.mark.skipif(not Namespaces.possible(), reason="may not make network namespaces")
def test_rolling_restarts_and_partitions_of_the_primarys_host(tmp_path):
    with contextlib.ExitStack() as stack:
        network = Namespaces()
        site = Site(stack, tmp_path, network)
        first, second, nodes = site.on_client, site.on_server, site.cluster.nodes
        for old, new in ((first, second), (second, first)):
            restart_without_failover(site, nodes, old)
            network.isolate(old.agent, nodes)
            site.wait_for_writes(new)
            network.rejoin(old.agent, nodes)
            site.wait_for_agent(old.agent)
            site.wait_for_replica(old)
            site.wait_for_service("primary", new)
        assert site.primaries == [first.name, second.name, first.name]


@repetition
def test_without_keep_leases_a_stopped_agent_causes_two_primaries(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path, server_settings="keep_leases = false")
        site.stop(site.on_client.agent)
        site.wait_for_writes(site.on_server)
        assert site.primaries.count(site.on_client.name) > 1
