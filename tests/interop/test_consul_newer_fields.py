"""Newer catalog fields in a cluster that still has a Consul server."""

import pytest
from real_consul import RealConsul, needs_consul

pytestmark = [pytest.mark.interop, needs_consul]


def test_nothing_is_stored_that_consul_would_drop(agents, tmp_path):
    leader = agents("-dev", '-hcl=locality { zone = "a" }', node="leader")
    follower = agents(
        "-server",
        f"-data-dir={tmp_path / 'data'}",
        f"-retry-join=127.0.0.1:{leader.ports['serf_lan']}",
        "-retry-interval=1s",
        node="follower",
        kind=RealConsul,
    )
    ports = [{"Name": "http", "Port": 80, "Default": True}]
    for path, body in [
        ("agent/service/register", {"Name": "web", "Ports": ports}),
        (
            "catalog/register",
            {"Node": "x", "Address": "127.0.0.2", "Locality": {"Zone": "a"}},
        ),
    ]:
        status, text = leader.request("PUT", f"/v1/{path}", body)
        assert (status, 'server "follower"' in text) == (400, True)
    # The agent API has always accepted Locality, so the service must still be synced.
    body = {"Name": "web", "Port": 80, "Locality": {"Zone": "a"}}
    leader.put("/v1/agent/service/register", body)
    [found] = follower.eventually("/v1/catalog/service/web?stale", bool)
    assert found["ServicePort"] == 80
    assert "ServiceLocality" not in leader.get("/v1/catalog/service/web")[0]
