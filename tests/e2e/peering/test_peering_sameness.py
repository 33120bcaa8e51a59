"""A service fails over through a sameness group, as a client agent sees it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from dnslib import RCODE, DNSRecord
from peered_agents import establish, peering_port, post, register, wait_for_import
from polling import eventually
from real_consul import NewConsul, needs_new_consul

WEB = "/v1/health/service/web?sameness-group=shop"
TO_GROUP = {"SamenessGroup": "shop"}


def group(agent, *members, **fields):
    entry = {"Kind": "sameness-group", "Name": "shop", "Members": members}
    return agent.request("PUT", "/v1/config", entry | fields)


def use_group(agent):
    services = [{"Name": "web", "Consumers": [TO_GROUP]}]
    sources = [{"Name": "api", "Action": "deny"} | TO_GROUP]
    for entry in (
        {"Kind": "exported-services", "Name": "default", "Services": services},
        {"Kind": "service-intentions", "Name": "web", "Sources": sources},
        {"Kind": "service-resolver", "Name": "web", "Failover": {"*": TO_GROUP}},
    ):
        agent.put("/v1/config", entry)
    post(agent, "/v1/query", {"Name": "web", "Service": {"Service": "web"} | TO_GROUP})


def clusters(rows):
    return [row["Service"].get("PeerName") or "local" for row in rows]


def test_reads_follow_the_first_healthy_member(agents):
    east = agents("-dev", peering_port(), node="east-1")
    west = agents("-dev", node="west-1")
    join = f"-retry-join=127.0.0.1:{west.ports['serf_lan']}"
    client = agents("-dev", "-server=false", join, node="client")
    establish(east, west)
    register(east, "passing", Address="127.0.0.11", Tags=["far"])
    register(west, "passing", Address="127.0.0.12")

    def lookup():
        question = DNSRecord.question("web.service.shop.sg.consul")
        answer = DNSRecord.parse(
            question.send("127.0.0.1", client.ports["dns"], timeout=9)
        )
        return [str(record.rdata) for record in answer.rr] or RCODE[answer.header.rcode]

    assert client.request("GET", WEB) == (
        400,
        'Invalid sameness group: "shop" does not exist',
    )
    assert group(east, {"Peer": "other"})[0] == 200
    use_group(east)
    assert group(east, {"Peer": "west"})[0] == 200
    wait_for_import(west, "east", "passing")
    assert group(client, {"Peer": "east"}, IncludeLocal=True)[0] == 200
    assert "must have DefaultForFailover" in client.request("GET", WEB)[1]
    assert lookup() == "NXDOMAIN"
    group(client, {"Peer": "east"}, IncludeLocal=True, DefaultForFailover=True)
    use_group(client)
    assert (clusters(client.get(WEB)), lookup()) == (["local"], ["127.0.0.12"])
    for selector in ("tag=far", "filter=far+in+Service.Tags"):
        assert clusters(client.get(f"{WEB}&{selector}")) == ["east"]
    for path in (f"{WEB}&peer=east", "/v1/catalog/service/web?sameness-group=shop"):
        assert client.request("GET", path)[0] == 400

    register(west, "warning", Address="127.0.0.12")
    assert clusters(client.get(WEB)) == ["local"]
    assert clusters(client.get(f"{WEB}&passing")) == ["east"]
    register(west, "critical", Address="127.0.0.12")
    assert clusters(client.get(WEB)) == ["east"]
    eventually(lambda: lookup() == ["127.0.0.11"])
    result = client.get("/v1/query/web/execute")
    assert (clusters(result["Nodes"]), result["Failovers"]) == (["east"], 1)

    # A local intention of the same name overrides the group's, and does not replace it.
    check = "/v1/connect/intentions/check?source=api&destination=web"
    exact = "/v1/connect/intentions/exact?source=api&destination=web"
    assert client.get(check) == {"Allowed": False}
    client.put(exact, {"Action": "allow"})
    assert client.get(check) == {"Allowed": True}
    assert client.request("DELETE", exact)[0] == 200
    listed = client.get("/v1/connect/intentions")
    assert [(i.get("SourcePeer"), i["SourceSamenessGroup"]) for i in listed] == [
        (None, "shop"),
        ("east", "shop"),
    ]

    index = client.get("/v1/config/service-intentions/web")["ModifyIndex"]
    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(client.get, f"{WEB}&index={index}")
        group(client, {"Partition": "default"}, DefaultForFailover=True)
        assert clusters(blocked.result()) == ["local"]


@pytest.mark.interop
@needs_new_consul
def test_consul_blocks_groups_and_restores_their_snapshot(agents, tmp_path):
    ours, consul = (
        agents("-dev"),
        agents("-dev", "-datacenter=dc2", node="c", kind=NewConsul),
    )
    assert group(ours, {"Peer": "east"}, DefaultForFailover=True)[0] == 200
    use_group(ours)
    ours.put("/v1/kv/kept", b"yes")
    path = str(tmp_path / "groups.snap")
    assert ours.run("snapshot", "save", path).returncode == 0
    restored = consul.run("snapshot", "restore", path)
    assert restored.returncode == 0, restored.stderr
    assert consul.get("/v1/kv/kept?raw") == "yes"
    assert consul.get("/v1/config/service-intentions") == []
    assert "Failover" not in consul.get("/v1/config/service-resolver/web")

    ours.put(f"/v1/agent/join/127.0.0.1:{consul.ports['serf_wan']}?wan=1")
    status, text = group(ours, {"Peer": "west"})
    assert (status, 'server "c.dc2" runs Consul' in text) == (400, True)
