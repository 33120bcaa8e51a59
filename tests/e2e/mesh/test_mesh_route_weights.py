"""A route's weight of 0 depends on whether the client can omit a weight."""

import httpx

from pyconsul.testing import run_cluster

GO = "Go-http-client/1.1"


def write(agent, user_agent, *weights):
    """Write a route, and return the stored weights."""
    rule = {"Services": [{"Name": "web", "Weight": weight} for weight in weights]}
    httpx.put(
        f"http://127.0.0.1:{agent.ports['http']}/v1/config",
        json={"Kind": "http-route", "Name": agent.name, "Rules": [rule]},
        headers={"User-Agent": user_agent},
        timeout=60,
        trust_env=False,
    ).raise_for_status()
    [rule] = agent.request("GET", f"/v1/config/http-route/{agent.name}")["Rules"]
    return [service["Weight"] for service in rule["Services"]]


def test_a_go_clients_0_is_omitted_until_the_route_has_one():
    with run_cluster(1, 1) as cluster:
        for agent in cluster.agents:
            assert write(agent, GO, 9, 0) == [9, 1]
            assert write(agent, "curl/8.0", 9, 0) == [9, 0]
            assert write(agent, GO, 0, 9) == [0, 9]
