"""A planned restart of all servers fails no request that a client agent sends."""

import contextlib

import pytest
from cluster import Cluster, running
from planned_restart import DEFAULT_TIMINGS
from rolling_restart import Load, application_token, restart, secured_cluster
from scale import scaled


def restart_under_load(cluster, load):
    with load:
        for server in cluster.servers * scaled(2, 20, quick=1):
            restart(cluster, server)
    assert not load.failures
    assert load.requests.keys() == {"write", "read", "query", "lock"}


def test_no_request_fails_with_acls_and_tls(tmp_path):
    with secured_cluster(tmp_path) as cluster:
        [client] = cluster.clients
        token = application_token(client)
        load = Load(client, token, writers=32, queries=100, rate=5)
        restart_under_load(cluster, load)


@pytest.mark.repetition(of="test_no_request_fails_with_acls_and_tls")
def test_no_request_from_another_datacenter_fails(tmp_path):
    with running(tmp_path, settings=DEFAULT_TIMINGS) as remote:
        remote.wait_voters(3)
        settings = {"datacenter": "dc2"}
        local = Cluster(
            tmp_path, 1, 1, network=remote.network, settings=settings, first=11
        )
        with contextlib.closing(local):
            server, client = local.start().nodes
            for other in remote.servers:
                server.put(f"/v1/agent/join/{other.address}?wan=1")
            load = Load(client, writers=8, queries=12, rate=20, datacenter="dc1")
            client.eventually("/v1/status/leader?dc=dc1", bool)
            restart_under_load(remote, load)
