"""A failed node's old tags never count again before its agent has synced."""

import socket
import time

import pytest
from polling import eventually

from pyconsul.agent.checks.freezes import FROZEN_S, TICK_S
from pyconsul.gossip.codec import encode_alive
from pyconsul.gossip.messages import VERSIONS_DEFAULT, Alive
from pyconsul.serf.tags import encode_tags
from pyconsul.testing import run_cluster

PRIMARIES = "/v1/health/service/db?tag=primary&passing"
WAIT_S = 50


def register(agent, tag):
    body = {"Name": "db", "Tags": [tag]}
    agent.request("PUT", "/v1/agent/service/register", body)


def member(server, client):
    members = server.request("GET", "/v1/agent/members")
    return next(one for one in members if one["Name"] == client.name)


def deliver_old_removal(server, client):
    """Deliver the gossip message that removed the tag before the partition."""
    tags = member(server, client)["Tags"]
    tags.pop("unsynced", None)
    address = "127.0.0.1", client.ports["serf_lan"]
    alive = Alive(1000, client.name, *address, encode_tags(tags), VERSIONS_DEFAULT)
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(encode_alive(alive), ("127.0.0.1", server.ports["serf_lan"]))


@pytest.mark.parametrize("outage", ["restart", "partition", "delayed gossip"])
def test_a_former_primary_returns_as_a_replica(outage):
    settings = {"performance": {"rpc_hold_timeout": "100ms"}}
    with run_cluster(1, 1, settings=settings, process=True) as cluster:
        server, client = cluster.agents
        register(client, "primary")
        server.wait_for(PRIMARIES, seconds=WAIT_S)
        cluster.partition(client)
        server.wait_for(PRIMARIES, lambda rows: not rows, WAIT_S)
        register(client, "replica")
        if outage == "restart":
            client.kill()
            client.launch()
        client.wait_for("/v1/agent/self", lambda me: "unsynced" in me["Member"]["Tags"])

        # Only gossip returns, which keeps the window before the sync open.
        client._update(blocked_ports=frozenset([server.ports["server"]]))
        server.cut_off([])
        if outage == "delayed gossip":
            deliver_old_removal(server, client)
        join = f"/v1/agent/join/127.0.0.1:{server.ports['serf_lan']}"
        client.request("PUT", join)
        server.wait_for(
            "/v1/agent/members", lambda _: member(server, client)["Status"] == 1, WAIT_S
        )
        for _ in range(3):  # The leader's own write would precede one of these.
            server.request("PUT", "/v1/kv/barrier", b"")
            assert server.request("GET", PRIMARIES) == []

        cluster.heal()
        [row] = server.wait_for("/v1/health/service/db?passing", seconds=WAIT_S)
        assert row["Service"]["Tags"] == ["replica"]
        assert "unsynced" not in member(server, client)["Tags"]


def test_a_server_returns_without_its_old_check_result():
    settings = {"performance": {"rpc_hold_timeout": "100ms"}}
    settings["autopilot"] = {"min_quorum": 3}
    healthy = "/v1/health/service/db?passing"
    with run_cluster(3, 0, settings=settings, process=True) as cluster:
        returning, other, _ = cluster.agents
        body = {"Name": "db", "Check": {"TTL": "1h", "Status": "passing"}}
        returning.request("PUT", "/v1/agent/service/register", body)
        other.wait_for(healthy, seconds=WAIT_S)
        cluster.partition(returning)
        other.wait_for(healthy, lambda rows: not rows, WAIT_S)
        returning.request("PUT", "/v1/agent/check/fail/service:db")
        returning.wait_for(
            "/v1/agent/self", lambda me: "unsynced" in me["Member"]["Tags"], WAIT_S
        )
        cluster.heal()

        def statuses(checks):
            return {check["CheckID"]: check["Status"] for check in checks}

        checks = other.wait_for(
            f"/v1/health/node/{returning.name}",
            lambda checks: statuses(checks)["serfHealth"] == "passing",
            WAIT_S,
        )
        assert statuses(checks)["service:db"] == "critical"


def test_an_agent_without_services_whose_sync_is_denied_still_returns():
    with run_cluster(1, 1, token="root") as cluster:
        server, client = cluster.agents
        path = f"/v1/health/node/{client.name}"
        tokens = {
            "acl": {"enable_token_persistence": False, "tokens": {"agent": "gone"}}
        }
        client.kill()
        server.wait_for(path, lambda rows: rows[0]["Status"] == "critical", WAIT_S)
        client.restart(settings=tokens)
        server.wait_for(path, lambda rows: rows[0]["Status"] == "passing", WAIT_S)


@pytest.mark.parametrize("rules", ["", 'node_prefix "" { policy = "write" }', None])
def test_a_node_stays_critical_while_acls_keep_its_old_tags(rules):
    def settings(tag, token):
        service = {"name": "db", "tags": [tag], "token": token}
        return {"services": [service], "acl": {"tokens": {"agent": token}}}

    with run_cluster(1, 1, token="root") as cluster:
        server, client = cluster.agents
        client.restart(settings=settings("primary", "root"))
        server.wait_for(PRIMARIES, seconds=WAIT_S)
        client.kill()
        server.wait_for(PRIMARIES, lambda rows: not rows, WAIT_S)
        token = "deleted" if rules is None else server.create_token(rules)
        client.restart(settings=settings("replica", token))
        eventually(lambda: "blocked by ACLs: service: service=db" in client.log)
        server.wait_for(
            "/v1/agent/members", lambda _: member(server, client)["Status"] == 1, WAIT_S
        )
        for _ in range(20):
            server.request("PUT", "/v1/kv/barrier", b"")
            assert (
                "unsynced" in client.request("GET", "/v1/agent/self")["Member"]["Tags"]
            )
            assert server.request("GET", PRIMARIES) == []
        register(client, "replica")
        [row] = server.wait_for("/v1/health/service/db?passing", seconds=WAIT_S)
        assert row["Service"]["Tags"] == ["replica"]


def test_a_frozen_agent_repeats_its_check_before_it_returns(tmp_path):
    role = tmp_path / "role"
    role.write_text("set-tags=primary")
    check = {"args": ["sh", "-c", f"sleep 1; cat {role}"], "interval": "1s"}
    check |= {"timeout": "1m", "allowed_tags": ["primary", "replica"]}
    settings = {"enable_local_script_checks": True}
    with run_cluster(1, 1, process=True) as cluster:
        server, client = cluster.agents
        client.restart(settings=settings | {"service": {"name": "db", "check": check}})
        server.wait_for(PRIMARIES, seconds=WAIT_S)
        client.pause()
        server.wait_for(PRIMARIES, lambda rows: not rows, WAIT_S)
        time.sleep(FROZEN_S + TICK_S)  # Test clusters detect a failure much sooner.
        role.write_text("set-tags=replica")
        client.resume()
        [row] = server.wait_for("/v1/health/service/db?passing", seconds=WAIT_S)
        assert row["Service"]["Tags"] == ["replica"]
