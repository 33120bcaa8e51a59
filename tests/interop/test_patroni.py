"""Patroni with the settings of ``integrations.md`` never has two writable primaries."""

from __future__ import annotations

import contextlib
import time

import pytest
import yaml
from cluster import Namespaces
from foreign import needs
from real_patroni import PATIENCE_S, Site, guide_block
from real_postgres import can_leave_root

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


def stop_with_failover(site, old, new):
    session, began = site.leader_key()["Session"], time.monotonic()
    site.stop(old.agent)
    site.observer.eventually(
        f"/v1/session/info/{session}", lambda found: not found, PATIENCE_S
    )
    # Patroni can retry twice before it demotes the primary. Without keep_leases, the
    # session ends sooner, and only Patroni's REST API prevents a second primary.
    dcs = yaml.safe_load(guide_block("yaml", "retry_timeout"))["bootstrap"]["dcs"]
    assert time.monotonic() - began > 2 * dcs["retry_timeout"]
    site.wait_until_left(old.agent)  # A client leaves, and autopilot removes a server.
    site.wait_for_writes(new)


def test_restarts_and_stops_of_the_primarys_agent(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path)
        first, second = site.on_client, site.on_server
        restart_without_failover(site, [first.agent], first)
        assert site.primaries == [first.name]

        stop_with_failover(site, first, second)
        site.start(first.agent)
        site.wait_for_replica(first)
        restart_without_failover(site, [second.agent], second)
        assert site.primaries == [first.name, second.name]

        stop_with_failover(site, second, first)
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
