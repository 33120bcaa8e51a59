"""Overrides in running clusters: ACLs, restarts, elections, peers and the CLI."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random

import anyio
import peered_agents
import polling
import pytest
from cluster import Cluster
from dnslib import DNSRecord
from scale import scaled

from pyconsul.agent.api.drains import PAUSE_S
from pyconsul.testing import run_cluster
from pyconsul_client import ApiError, Read

ROOT = "6f1d2c3b-4a5e-4f60-8172-93a4b5c6d7e8"
READ_NODES = 'node_prefix "" { policy = "read" }\n'


@pytest.fixture(scope="module")
def shared_cluster():
    with run_cluster(3, 2, token=ROOT, election_timeout=2.0) as cluster:
        rules = READ_NODES + 'service "web" { policy = "read" }'
        policy = {"Name": "dns", "Rules": rules}
        cluster.leader.request("PUT", "/v1/acl/policy", policy)
        anonymous = "/v1/acl/token/00000000-0000-0000-0000-000000000002"
        cluster.leader.request("PUT", anonymous, {"Policies": [{"Name": "dns"}]})
        for port, agent in enumerate(cluster.clients, 1):
            register(agent, port)
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    wait_for_ports(shared_cluster, [1, 2])
    yield shared_cluster
    agent = shared_cluster.leader
    for rule in agent.request("GET", "/v1/overrides"):
        agent.request("DELETE", f"/v1/override/{rule['Name']}")


def register(agent, port):
    service = {"Name": "web", "ID": "web1", "Port": port, "EnableTagOverride": True}
    service["Tags"] = ["blue" if port == 1 else "green"]
    agent.request("PUT", "/v1/agent/service/register", service)


def seen_ports(agent):
    """Return the healthy ports in a query, in the agent's streamed view and in DNS."""
    found = [
        [entry["Service"]["Port"] for entry in agent.request("GET", path)]
        for path in (f"/v1/health/service/web?passing&{p}" for p in ("stale", "cached"))
    ]
    question = DNSRecord.question("web.service.consul", "SRV")
    answer = DNSRecord.parse(question.send(*agent.dns_address, timeout=30))
    return [*found, sorted(record.rdata.port for record in answer.rr)]


def wait_for_ports(cluster, ports):
    for agent in (*cluster.servers, *cluster.clients):
        polling.until(lambda a=agent: seen_ports(a) == [ports] * 3, agent.name, 60)


def cli(agent, line, token=ROOT):
    environ = os.environ | agent.environ | {"CONSUL_HTTP_TOKEN": token}
    done = subprocess.run(
        [Path(sys.executable).with_name("pyconsul"), *line.split()],
        env=environ,
        capture_output=True,
        text=True,
    )
    return done.returncode, done.stdout + done.stderr


def test_a_token_needs_write_access_for_the_old_and_the_new_rule(cluster):
    agent = cluster.clients[0]
    web, upper, db, node = (
        cluster.leader.create_token(f'{target} {{ policy = "write" }}')
        for target in (
            'service "web"',
            'service "WEB"',
            'service "db"',
            'node_prefix ""',
        )
    )

    def write(token, name, **selectors):
        method, rule = "PUT" if selectors else "DELETE", selectors | {"Drain": True}
        return agent.request(method, f"/v1/override/{name}", rule, token=token)

    result = write(web, "w", Service="web")
    assert (result["Changed"], result["Override"]["Matches"]) == (0, 0)
    assert result["Changes"] == []
    result = write(node, "n", Node=agent.name)
    assert (result["Changed"], result["Override"]["Matches"]) == (0, 0)
    assert result["Changes"] == result["Unavailable"] == []
    for token, name, selectors in (
        (db, "W", {"Service": "db"}),
        (db, "w?dry-run", {}),
        (web, "w", {"Service": "db"}),
        (web, "n", {}),
        (web, "new", {"Node": agent.name}),
        (node, "new", {"Node": agent.name, "Service": "web"}),
        (upper, "new", {"Service": "WEB"}),
    ):
        with pytest.raises(ApiError, match="Permission denied"):
            write(token, name, **selectors)
    with pytest.raises(ApiError, match="share one set of names"):
        write(db, "w", Service="db")
    with pytest.raises(ApiError, match=r"'service:write'\)$"):
        write(web, "w", Service="db")
    for token, names in (web, ["w"]), (node, ["n"]), (db, []):
        rules = agent.request("GET", "/v1/overrides", token=token)
        assert [rule["Name"] for rule in rules] == names
        changes = agent.request("GET", "/v1/internal/ui/changes", token=token)[
            "Changes"
        ]
        assert {"w", "n"} & {change["Name"] for change in changes} == {*names}
    with pytest.raises(ApiError, match=r"400.*needs both"):
        write(web, "new", Service="web", ServiceID="web1")


def test_the_counts_reveal_no_unreadable_instance(cluster):
    agent, hidden = cluster.clients
    rules = f'node "{agent.name}" {{ policy = "read" }}'
    token = cluster.leader.create_token(rules + ' service "web" { policy = "write" }')
    rule = {"Service": "web", "Weight": 3}
    result = agent.request("PUT", "/v1/override/w", rule, token=token)
    assert (result["Changed"], result["Override"]["Matches"]) == (1, 1)
    for secret, matches in (token, 1), (ROOT, 2):
        assert (
            agent.request("GET", "/v1/override/w", token=secret)["Matches"] == matches
        )
    assert "ACLs hide" not in cli(agent, "override list", token)[1]
    rule |= {"Node": hidden.name}
    listed = agent.request("PUT", "/v1/override/w", rule, token=token)["Override"]
    assert (listed["Matches"], listed["NodeID"]) == (0, "")


def test_a_probe_of_the_agent_sees_a_drain_only_on_request(cluster):
    drained, other = cluster.clients

    def statuses(agent, query):
        found = []
        for path in "id/web1", "name/web":
            try:
                agent.request("GET", f"/v1/agent/health/service/{path}{query}")
                found.append(200)
            except ApiError as error:
                found.append(error.status)
        return found

    for rule in {"Node": drained.name}, {"Service": "web", "Tag": "blue"}:
        other.request("PUT", "/v1/override/out", rule | {"Drain": True})
        polling.until(lambda: statuses(drained, "?drains") == [503] * 2, "the drain")
        for agent, query in (other, "?drains"), (drained, ""), (drained, "?drains=0"):
            assert statuses(agent, query) == [200] * 2
        other.request("DELETE", "/v1/override/out")
        polling.until(lambda: statuses(drained, "?drains") == [200] * 2, "the resume")
    assert statuses(drained, "?drains=maybe") == [400] * 2


def test_a_probe_sees_the_drain_while_the_agent_leaves(tmp_path):
    settings = {
        "leave_on_terminate": True,
        "performance": {"raft_multiplier": 1, "leave_drain_time": "60s"},
    }
    with closing(Cluster(tmp_path, 1, 1, settings=settings)) as own:
        own.start()
        server, client = own.servers[0], own.clients[0]

        def status():
            return client.request("GET", "/v1/agent/health/service/id/web?drains")[0]

        client.put("/v1/agent/service/register", {"Name": "web"})
        server.put("/v1/override/out", {"Node": client.name, "Drain": True})
        polling.until(lambda: status() == 503)
        client.signal(signal.SIGTERM)
        server.eventually(f"/v1/health/node/{client.name}", lambda checks: not checks)
        time.sleep(PAUSE_S + 0.5)  # A running watch would have read the catalog by now.
        assert status() == 503
        client.kill()


def test_an_alias_of_a_drained_node_keeps_passing(cluster):
    drained, other = cluster.clients
    targets = {"of-node": "", "of-web": "web1"}

    def statuses():
        checks = other.request("GET", "/v1/agent/checks")
        return [checks[name]["Status"] for name in targets]

    other.request("PUT", "/v1/override/out", {"Node": drained.name, "Drain": True})
    for server in cluster.servers:
        server.wait_for(f"/v1/overrides?stale&node={drained.name}")
    try:
        for name, service in targets.items():
            check = {"Name": name, "AliasNode": drained.name, "AliasService": service}
            check["Status"] = "warning"
            other.request("PUT", "/v1/agent/check/register", check)
        polling.until(lambda: statuses() == ["passing", "critical"], "both aliases")
    finally:
        for name in targets:
            other.request("PUT", f"/v1/agent/check/deregister/{name}")


def test_an_owner_can_list_and_delete_a_rule_in_another_spelling(cluster):
    agent = cluster.leader
    upper, owner, reader = (
        agent.create_token(f'service "{name}" {{ policy = "{policy}" }}')
        for name, policy in (("API", "write"), ("api", "write"), ("api", "read"))
    )
    rule = {"Service": "API", "Drain": True}
    agent.request("PUT", "/v1/override/a", rule, token=upper)
    agent.request("PUT", "/v1/override/b", rule | {"Tag": "other"}, token=upper)
    node = {"Node": "external", "Address": "127.0.0.9"}
    agent.request("PUT", "/v1/catalog/register", node | {"Service": {"Service": "api"}})
    [listed] = agent.request("GET", "/v1/overrides", token=reader)
    assert listed["Name"] == "a"
    for token, name in (reader, "a"), (owner, "b"):
        with pytest.raises(ApiError, match="Permission denied"):
            agent.request("DELETE", f"/v1/override/{name}", token=token)
    agent.request("DELETE", "/v1/override/a", token=owner)
    assert [rule["Name"] for rule in agent.request("GET", "/v1/overrides")] == ["b"]
    agent.request("PUT", "/v1/catalog/deregister", node)


def test_every_command_names_the_rule(cluster):
    drained, other = cluster.clients
    token = cluster.leader.create_token(
        READ_NODES + 'service "web" { policy = "write" }'
    )
    name, flags = f"maint:{drained.name}:web1", f"-node={drained.name} -service=web1"
    assert cli(other, f"maint -enable {flags} -reason=disk", token)[0] == 0
    wait_for_ports(cluster, [2])
    for line in "override list", "health web", "maint", "changes -service=web":
        assert name in cli(drained, line)[1], line
    assert name not in cli(other, "maint")[1]
    checks = json.loads(cli(other, "doctor -format=json")[1])["Checks"]
    assert checks["anti-entropy"]["Status"] == checks["overrides"]["Status"] == "ok"
    assert name in checks["overrides"]["Findings"][0]["Message"]
    for secret in ROOT, token:
        status, text = cli(drained, "maint -disable -service=web1", secret)
        assert f"override delete {name}" in text if secret == ROOT else name in text
        assert status == (secret == ROOT)
    assert cli(drained, "maint -enable -service=web1")[0] == 0
    status, text = cli(drained, "maint -disable -service=web1")
    assert (status, "Warning: The instance is still drained" in text) == (0, True)
    assert cli(other, "maint -disable -service=web1")[0] == 0
    assert cli(other, f"maint -disable {flags}", token)[0] == 0
    wait_for_ports(cluster, [1, 2])


def test_health_names_the_drain_of_a_node_once(cluster):
    agent = cluster.leader
    assert cli(agent, f"maint -enable -node={cluster.clients[0].name}")[0] == 0
    assert cli(agent, "health web")[1].count("Drained by override") == 1


def test_a_stored_copy_of_a_drain_fails_the_resume(cluster):
    agent, node = cluster.leader, {"Node": "copied", "Address": "127.0.0.9"}
    agent.request("PUT", "/v1/catalog/register", node | {"Service": {"Service": "db"}})
    assert cli(agent, "maint -enable -node=copied -service=db")[0] == 0
    [check] = agent.request("GET", "/v1/health/node/copied")
    agent.request("PUT", "/v1/txn", [{"Check": {"Verb": "set", "Check": check}}])
    status, text = cli(agent, "maint -disable -node=copied -service=db")
    assert (status, "registered copy" in text) == (1, True)
    remedy = json.loads(text[text.index("{") : text.index("}") + 1])
    agent.request("PUT", "/v1/catalog/deregister", remedy)
    assert cli(agent, "maint -disable -node=copied -service=db")[0] == 0
    agent.request("PUT", "/v1/catalog/deregister", node)


def test_a_restore_names_the_rules_that_it_changes(cluster, tmp_path):
    agent, path = cluster.leader, tmp_path / "night.snap"

    def write(**weights):
        for name, weight in weights.items():
            rule = {"Service": "web", "Weight": weight}
            agent.request("PUT", f"/v1/override/{name}", rule)

    write(same=2, old=2, edited=2)
    assert cli(agent, f"snapshot save {path}")[0] == 0
    write(edited=3, new=4)
    agent.request("DELETE", "/v1/override/old")
    status, text = cli(agent, f"snapshot restore {path}")
    assert status == 0
    assert [line.split(":")[0].strip() for line in text.splitlines()[2:]] == [
        'Changed "edited"',
        'Ended "new"',
        'Added "old"',
    ]


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_watcher_always_sees_exactly_one_colour(cluster):
    async with cluster.clients[0].client as client:

        async def switch(colour):
            assert await client.override.set(
                "live", service="web", tag=colour, add_tags=["live"]
            )

        async def watch():
            index = 0
            while True:
                found = await client.health.service(
                    "web", tags=["live"], how=Read(index=index)
                )
                index = found.index
                seen.append([entry.service.port for entry in found.value])

        seen = []
        await switch("blue")
        for agent in (*cluster.servers, *cluster.clients):
            agent.wait_for("/v1/health/service/web?tag=live&stale&cached")
        async with anyio.create_task_group() as group:
            group.start_soon(watch)
            for colour, port in (("green", 2), ("blue", 1)) * scaled(10, 200):
                await switch(colour)
                await polling.until_async(lambda port=port: seen[-1:] == [[port]])
            group.cancel_scope.cancel()
        assert {*map(len, seen)} == {1}
        [rule] = (await client.override.list(service="web")).value
        assert (await client.override.get("live")).value == rule
        assert not await client.override.delete("live", cas=1)
        assert (
            await client.override.delete("live", cas=rule.modify_index)
        ).changed == 1
        assert (await client.override.get("live")).value is None


@pytest.mark.parametrize("seed", range(scaled(2, 20, quick=1)))
def test_a_drained_instance_never_appears_healthy(cluster, seed):
    drained, other = cluster.clients
    rule = {"Service": "web", "Node": drained.name, "Drain": True, "AddTags": ["out"]}
    other.request("PUT", "/v1/override/out", rule)
    wait_for_ports(cluster, [2])

    def register_again():
        drained.request("PUT", "/v1/agent/service/deregister/web1")
        register(drained, 1)

    def toggle_own_maintenance():
        for value in "true", "false":
            drained.request("PUT", f"/v1/agent/service/maintenance/web1?enable={value}")

    steps = [register_again, toggle_own_maintenance, drained.restart]
    steps += cluster.transfer_leadership, lambda: cluster.leader.restart()
    for step in Random(seed).sample(steps, len(steps)):
        step()
        for agent in (*cluster.servers, *cluster.clients):
            agent.wait_for("/v1/catalog/nodes", seconds=60)
            assert not any(1 in ports for ports in seen_ports(agent)), (step, agent)
    other.request("DELETE", "/v1/override/out")
    wait_for_ports(cluster, [1, 2])
    assert other.request("GET", "/v1/catalog/services")["web"] == ["blue", "green"]


def test_a_peer_sees_the_drain_of_an_external_node(agents):
    east, west = (
        agents("-dev", f"-datacenter={name}", peered_agents.peering_port(), node=name)
        for name in ("east", "west")
    )
    peered_agents.establish(east, west)
    peered_agents.register(east, "passing")
    peered_agents.export(east, "west")
    rule = {"Service": "web", "Drain": True}
    west.put("/v1/override/local-only", rule)
    peered_agents.wait_for_import(west, "east", "passing")
    east.put("/v1/override/out", rule)
    peered_agents.wait_for_import(west, "east", "maintenance")
    assert east.request("DELETE", "/v1/override/out")[0] == 200
    peered_agents.wait_for_import(west, "east", "passing")


@pytest.fixture
def register_shop(cluster):
    """Register instances of ``shop``, whose IDs also name their tags and checks."""
    agent, node = cluster.clients[0], {"Node": "odd", "Address": "127.0.0.1"}

    def register_instance(name, status):
        service = {"Service": "shop", "ID": name, "Tags": [name]}
        check = {"CheckID": name, "Name": "up", "ServiceID": name, "Status": status}
        body = node | {"Service": service, "Check": check}
        agent.request("PUT", "/v1/catalog/register", body)

    yield register_instance
    agent.request("PUT", "/v1/catalog/deregister", {"Node": "odd"})


@pytest.mark.parametrize("status", ["critical", "warning"])
def test_no_outage_rejects_a_switch_to_a_colour_that_does_not_pass(
    cluster, register_shop, status
):
    agent = cluster.clients[0]
    register_shop("blue", status)
    register_shop("green", "passing")
    line = "override set -no-outage -service=shop -tag={} -add-tag=live shop-live"
    assert cli(agent, line.format("green"))[0] == 0
    for selector in "blue", "blue -dry-run", "typo":
        code, output = cli(agent, line.format(selector))
        assert (code, "Nothing was changed" in output) == (2, True)
    assert agent.request("GET", "/v1/override/shop-live")["Tag"] == "green"


def test_errors_escape_newlines_from_registrations(cluster, register_shop):
    register_shop("a\nb", "critical")
    for line in (
        "maint -enable -node=odd -service=typo",
        "wait -node=odd -drainable -timeout=3s",
    ):
        code, output = cli(cluster.clients[0], line)
        assert (code, output.count("\n"), r"a\nb" in output) == (1, 1, True)
