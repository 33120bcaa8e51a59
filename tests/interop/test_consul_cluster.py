"""A client agent of Consul with our server, and ours with a server of Consul.

Each fact holds for both pairs, so that neither program can tell whom it talks to.
"""

from __future__ import annotations

import base64
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import polling
import pytest
from dnslib import QTYPE, DNSRecord
from real_consul import RealConsul, needs_consul
from running_agent import RunningAgent

pytestmark = [pytest.mark.interop, needs_consul]

ANY_EXEC = "-hcl=disable_remote_exec = false"


class Pair(NamedTuple):
    """A cluster of two agents."""

    server: RunningAgent
    client: RunningAgent


@pytest.fixture(
    scope="module",
    params=[(RunningAgent, RealConsul), (RealConsul, RunningAgent)],
    ids=["consul as client", "consul as server"],
)
def pair(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Pair]:
    folder = tmp_path_factory.mktemp("pair")
    of_server, of_client = request.param
    server = of_server(folder, "-dev", ANY_EXEC, node="server")
    client = None
    try:
        client = of_client(
            folder,
            f"-data-dir={folder / 'data'}",
            f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
            "-retry-interval=1s",
            "-hcl=leave_on_terminate = false",
            ANY_EXEC,
            node="client",
        )
        yield Pair(server, client)
    finally:
        if client is not None:
            client.stop()
        server.stop()


def question(agent: RunningAgent, name: str, kind: str) -> DNSRecord:
    packet = DNSRecord.question(name, kind)
    answer = packet.send("127.0.0.1", agent.ports["dns"], timeout=30)
    return DNSRecord.parse(answer)


def test_both_list_the_same_members(pair: Pair) -> None:
    def seen(agent: RunningAgent) -> list[tuple[Any, ...]]:
        members = agent.get("/v1/agent/members")
        return sorted(
            (m["Name"], m["Status"], m["Port"], m["Tags"]["id"]) for m in members
        )

    assert [name for name, *_ in seen(pair.server)] == ["client", "server"]
    assert seen(pair.client) == seen(pair.server)


def test_the_client_becomes_a_healthy_node(pair: Pair) -> None:
    (check,) = pair.server.eventually("/v1/health/node/client", bool)
    assert (check["CheckID"], check["Status"]) == ("serfHealth", "passing")
    itself = pair.client.get("/v1/agent/self")["Config"]["NodeID"]
    node = pair.server.eventually(
        "/v1/catalog/node/client", lambda found: found["Node"]["TaggedAddresses"]
    )
    assert node["Node"]["ID"] == itself


def test_its_services_and_checks_reach_the_catalog(pair: Pair) -> None:
    service = {
        "Name": "web",
        "Port": 80,
        "Tags": ["v1"],
        "Meta": {"a": "b"},
        "Check": {"CheckID": "alive", "TTL": "1h", "Status": "passing"},
    }
    pair.client.put("/v1/agent/service/register", service)
    (found,) = pair.server.eventually("/v1/health/service/web?passing", bool)
    assert found["Node"]["Node"] == "client"
    assert found["Service"]["Port"] == 80
    assert found["Service"]["Tags"] == ["v1"]
    assert found["Service"]["Meta"] == {"a": "b"}
    pair.client.put("/v1/agent/check/fail/alive?note=gone")
    (check,) = pair.server.eventually(
        "/v1/health/checks/web", lambda checks: checks[0]["Status"] == "critical"
    )
    assert check["Output"] == "gone"
    assert pair.client.get("/v1/health/service/web?passing") == []
    pair.client.put("/v1/agent/service/deregister/web")
    pair.server.eventually("/v1/health/service/web", lambda found: found == [])


def test_health_is_watched_without_subscriptions(pair: Pair) -> None:
    def register(port: int) -> None:
        service = {"Service": "watched", "Port": port}
        body = {"Node": "outside", "Address": "127.0.0.9", "Service": service}
        pair.server.put("/v1/catalog/register", body)

    path = "/v1/health/service/watched"
    register(1)
    (first,) = pair.client.get(f"{path}?cached")
    with ThreadPoolExecutor(1) as pool:
        index = first["Service"]["ModifyIndex"]
        waiting = pool.submit(pair.client.get, f"{path}?index={index}&wait=15s")
        register(2)
        assert waiting.result()[0]["Service"]["Port"] == 2
    pair.client.eventually(
        f"{path}?cached", lambda found: found[0]["Service"]["Port"] == 2
    )
    assert "cannot subscribe" not in pair.client.output()
    pair.server.put("/v1/catalog/deregister", {"Node": "outside"})


def test_keys_are_written_and_read_through_the_client(pair: Pair) -> None:
    client = pair.client
    value = bytes(range(256))
    assert client.put("/v1/kv/a/one?flags=7", value)
    (entry,) = pair.server.get("/v1/kv/a/one")
    assert (base64.b64decode(entry["Value"]), entry["Flags"]) == (value, 7)
    assert client.get("/v1/kv/a/one") == [entry]
    assert not client.put("/v1/kv/a/one?cas=1", b"late")
    assert client.put(f"/v1/kv/a/one?cas={entry['ModifyIndex']}", b"")
    two = {"Verb": "set", "Key": "a/two", "Value": base64.b64encode(b"2").decode()}
    client.put("/v1/txn", [{"KV": two}, {"KV": {"Verb": "get", "Key": "a/one"}}])
    assert client.get("/v1/kv/a/?keys") == ["a/one", "a/two"]
    assert client.request("DELETE", "/v1/kv/a?recurse") == (200, True)
    assert client.request("GET", "/v1/kv/a?recurse")[0] == 404


def test_a_session_of_the_client_locks_a_key(pair: Pair) -> None:
    pair.server.eventually("/v1/health/node/client", bool)
    ours = pair.client.put("/v1/session/create", {"TTL": "60s", "LockDelay": "0s"})
    other = pair.server.put("/v1/session/create", {"LockDelay": "0s"})
    session = ours["ID"]
    assert pair.client.put(f"/v1/kv/lock?acquire={session}", b"held")
    assert not pair.server.put(f"/v1/kv/lock?acquire={other['ID']}", b"no")
    (renewed,) = pair.client.put(f"/v1/session/renew/{session}")
    assert (renewed["Node"], renewed["TTL"]) == ("client", "60s")
    pair.client.put(f"/v1/session/destroy/{session}")
    assert pair.server.put(f"/v1/kv/lock?acquire={other['ID']}", b"yes")


def index(agent: RunningAgent, path: str) -> str:
    url = f"http://127.0.0.1:{agent.ports['http']}{path}"
    with urllib.request.urlopen(url, timeout=30) as answer:
        return answer.headers["X-Consul-Index"]


@pytest.mark.parametrize("options", ["", "&cached"], ids=["direct", "cached"])
def test_a_blocking_query_of_the_client_waits_and_wakes(
    pair: Pair, options: str
) -> None:
    name = f"late{len(options)}"
    path = f"/v1/health/service/{name}?passing{options}"
    path += f"&index={index(pair.client, path)}"
    began = time.monotonic()
    assert pair.client.get(f"{path}&wait=300ms") == []
    assert time.monotonic() - began >= 0.3
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(pair.client.get, f"{path}&wait=60s")
        pair.server.put("/v1/agent/service/register", {"Name": name})
        (found,) = waiting.result(30)
    assert found["Service"]["Service"] == name


def test_events_reach_each_other(pair: Pair) -> None:
    for one, other in (pair, pair[::-1]):
        fired = one.put(f"/v1/event/fire/from-{one.node}", b"payload")
        (event,) = other.eventually(f"/v1/event/list?name=from-{one.node}", bool)
        assert event["ID"] == fired["ID"]
        assert base64.b64decode(event["Payload"]) == b"payload"


def test_commands_run_on_both(pair: Pair) -> None:
    pair.server.eventually("/v1/health/node/client", bool)
    for asked in pair:
        done = asked.run("exec", "-wait=1s", "echo hi; exit 3")
        assert done.returncode == 2, done
        for node in pair:
            assert f"{node.node}: hi" in done.stdout
            assert f"{node.node}: finished with exit code 3" in done.stdout


def test_batches_run_once_on_both_although_events_repeat(pair: Pair, tmp_path) -> None:
    pair.server.eventually("/v1/health/node/client", bool)
    ours = next(one for one in pair if not isinstance(one, RealConsul))
    command = f"cd {tmp_path}; echo ran >> log; until [ -e go ]; do sleep 0.1; done"
    seen = base64.b64encode(b"seen").decode()
    flags = ("-node=^(client|server)$", "-wait=10s", "-format=grouped")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(ours.run, "exec", *flags, command)
        try:
            keys = ours.eventually(
                "/v1/kv/_rexec/?recurse",
                lambda found: sum(one["Value"] == seen for one in found) == 2,
            )
            job = {"Prefix": "_rexec", "Session": keys[0]["Key"].split("/")[1]}
            ours.put("/v1/event/fire/_rexec", job)
            ours.put("/v1/event/fire/after-repeat")
            for one in pair:
                one.eventually("/v1/event/list?name=after-repeat", bool)
        finally:
            (tmp_path / "go").touch()
    assert running.result().stdout.endswith("2 node(s): 2 ok\n")
    assert (tmp_path / "log").read_text() == "ran\nran\n"


def test_dns_of_the_client_knows_services_and_nodes(pair: Pair) -> None:
    body = {"Node": "db1", "Address": "10.0.0.9"}
    body |= {"Service": {"Service": "db", "Port": 5432}}
    pair.server.put("/v1/catalog/register", body)
    (found,) = question(pair.client, "db.service.consul", "SRV").rr
    assert (found.rdata.port, str(found.rdata.target)) == (5432, "db1.node.dc1.consul.")
    (address,) = question(pair.client, "db1.node.consul", "A").rr
    assert (QTYPE[address.rtype], str(address.rdata)) == ("A", "10.0.0.9")


def test_prepared_queries_of_the_client_are_answered(pair: Pair) -> None:
    body = {"Node": "q1", "Address": "10.0.0.7", "Service": {"Service": "queried"}}
    pair.server.put("/v1/catalog/register", body)
    query = {"Name": "find", "Service": {"Service": "queried"}}
    status, made = pair.client.request("POST", "/v1/query", query)
    assert status == 200, made
    found = pair.client.get("/v1/query/find/execute")
    assert [node["Node"]["Node"] for node in found["Nodes"]] == ["q1"]


def test_the_client_saves_and_restores_snapshots(pair: Pair, tmp_path: Path) -> None:
    file = str(tmp_path / "state.snap")
    pair.client.put("/v1/kv/kept", b"old")
    done = pair.client.run("snapshot", "save", file)
    assert done.returncode == 0, done
    pair.client.put("/v1/kv/kept", b"new")
    done = pair.client.run("snapshot", "restore", file)
    assert done.returncode == 0, done
    assert pair.client.get("/v1/kv/kept?raw") == "old"


def test_intentions_of_the_client_are_kept_and_followed(pair: Pair) -> None:
    web = {"SourceName": "web", "DestinationName": "db", "Action": "deny"}
    made = pair.client.request("POST", "/v1/connect/intentions", web)[1]["ID"]
    (found,) = pair.server.get("/v1/connect/intentions")
    assert (found["ID"], found["Action"], found["Precedence"]) == (made, "deny", 9)
    asked = {
        "Target": "db",
        "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/web",
        "ClientCertSerial": "01",
    }

    def authorized() -> bool:
        path = "/v1/agent/connect/authorize"
        return pair.client.request("POST", path, asked)[1]["Authorized"]

    assert not authorized()
    pair.client.put(f"/v1/connect/intentions/{made}", web | {"Action": "allow"})
    polling.until(authorized, seconds=10)
    pair.client.request("DELETE", f"/v1/connect/intentions/{made}")
    assert pair.server.get("/v1/connect/intentions") == []


def test_who_leaves_is_taken_out_of_the_catalog(pair: Pair) -> None:
    """The last test: the client is gone after it."""
    pair.server.eventually("/v1/health/node/client", bool)
    done = pair.client.run("leave")
    assert done.returncode == 0, done
    pair.server.eventually("/v1/health/node/client", lambda checks: checks == [])
    members = pair.server.get("/v1/agent/members")
    statuses = {member["Name"]: member["Status"] for member in members}
    assert statuses == {"server": 1, "client": 3}
