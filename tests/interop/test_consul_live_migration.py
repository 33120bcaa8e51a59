"""Replace every agent of two Consul datacenters under load, and then go back.

The test takes about five minutes. ``pytest -s`` shows its steps.
"""

import base64
import contextlib
import itertools

import pytest
from mesh_proxies.real_envoy import ENVOY, wait_for_response
from migrating_cluster import Datacenter, Network, until
from migrating_mesh import (
    ENTRIES,
    MESH_RESPONSES,
    start_client,
    wait_for_healthy_mesh,
    web_proxy,
)
from migration_traffic import Traffic, any_agent, virtual_ip
from real_consul import needs_new_consul
from running_agent import free_port

pytestmark = [
    pytest.mark.interop,
    needs_new_consul,
    pytest.mark.skipif(not ENVOY.exists(), reason="envoy is missing"),
]

EXTERNAL = {"Node": "external", "Address": "127.0.0.2"}
RECORDS = [
    "acl/policies",
    "acl/roles",
    "acl/tokens",
    "catalog/service/legacy",
    "config/api-gateway",
    "config/mesh",
    "config/proxy-defaults",
    "config/service-defaults/db",
    "config/service-intentions/db",
    "config/service-resolver",
    "config/terminating-gateway",
    "connect/ca/roots",
    "health/checks/legacy",
    "kv/fixed?recurse",
    "peerings",
    "query",
    "session/list",
]


def fill_primary(server):
    for entry in ENTRIES:
        server.put("config", entry)
    # pyconsul lacks these features, and must keep their records for the rollback.
    server.put("peering/token", {"PeerName": "east"}, "POST")
    listener = {"Name": "tcp", "Port": 1, "Protocol": "tcp"}
    server.put(
        "config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]}
    )
    server.put("acl/policy", {"Name": "app", "Rules": 'key "a" { policy = "read" }'})
    template = {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "a"}}
    links = {"Policies": [{"Name": "app"}], "TemplatedPolicies": [template]}
    server.put("acl/role", {"Name": "app", **links})


def fill(server):
    service = {"Service": "legacy", "Port": 1, "Locality": {"Region": "north"}}
    check = {"Name": "up", "ServiceID": "legacy", "Status": "warning"}
    server.put("catalog/register", EXTERNAL | {"Service": service, "Check": check})
    server.put("kv/fixed/binary?flags=7", bytes(range(256)))
    session = server.put("session/create", {"Node": "external", "NodeChecks": []})
    assert server.put(f"kv/fixed/lock?acquire={session['ID']}", b"held")
    server.put("query", {"Name": "q", "Service": {"Service": "db"}}, "POST")


def start_watches(traffic, dc1, dc2):
    def set_key(number):
        any_agent(dc1.clients, "PUT", "kv/watched", b"%d" % number)

    def set_instance(number):
        service = {"Service": "watched", "Meta": {"number": str(number)}}
        any_agent(
            dc1.clients, "PUT", "catalog/register", EXTERNAL | {"Service": service}
        )

    def set_intention(number):
        path = "connect/intentions/exact?source=web&destination=watched"
        body = {"Action": ("allow", "deny")[number % 2], "Description": str(number)}
        any_agent(dc1.clients, "PUT", path, body)

    clients = dc1.clients + dc2.clients
    traffic.watch(
        "key",
        set_key,
        lambda body: int(base64.b64decode(body[0]["Value"])),
        *((client, "kv/watched?dc=dc1") for client in clients),
    )
    traffic.watch(
        "health",
        set_instance,
        lambda body: int(body[0]["Service"]["Meta"]["number"]),
        *((client, "health/service/watched?dc=dc1") for client in clients),
    )
    traffic.watch(
        "replicated intention",
        set_intention,
        lambda body: int(body["Sources"][0]["Description"]),
        (dc2.clients[0], "config/service-intentions/watched?dc=dc2"),
    )


def has_central_settings(datacenter):
    """Consul's agent can register a sidecar first, and add its protocol much later."""
    return all(
        "protocol" in instance["ServiceProxy"].get("Config", {})
        for name in ("web", "db")
        for instance in datacenter.servers[0].get(
            f"catalog/service/{name}-sidecar-proxy"
        )
    )


def records(datacenter):
    server = datacenter.servers[0]
    stored = {path: server.get(path) for path in RECORDS}
    if datacenter.name != datacenter.network.primary:
        # A Consul secondary copies an entry again if the hashes are not the same.
        for path in filter(lambda path: path.startswith("config/"), RECORDS):
            for entry in [stored[path]] if "Kind" in stored[path] else stored[path]:
                entry.update(ModifyIndex=0, Hash=0)
    for entry in stored["config/api-gateway"]:  # Each Consul leader can rewrite this.
        entry.update(ModifyIndex=0, Hash=0, Status=None)
    for service in ("web", "web-sidecar-proxy", "db", "db-sidecar-proxy"):
        # An agent that left registers its services again, at a new index.
        stored[service] = [
            {key: value for key, value in instance.items() if "Index" not in key}
            for instance in server.get(f"catalog/service/{service}")
        ]
    return stored


def check_writes(datacenter, confirmed):
    keys = datacenter.servers[0].get(f"kv/{datacenter.name}/?recurse&consistent")
    stored = {key["Key"]: base64.b64decode(key["Value"]) for key in keys}
    for number in range(1, confirmed + 1):
        assert stored.get(f"{datacenter.name}/{number}") == b"%d" % number


@pytest.fixture
def network(tmp_path):
    network = Network(tmp_path, "dc1", "dc2")
    with network.stack:
        yield network


@pytest.fixture
def traffic(network):
    """Traffic that stops before the agents do."""
    with contextlib.closing(Traffic()) as traffic:
        yield traffic


@pytest.mark.timeout(1800)
def test_two_datacenters_migrate_and_roll_back_under_load(network, traffic):
    # New servers replay the whole log in dc1, and install a snapshot in dc2.
    dc1 = Datacenter(network, "dc1", 3)
    fill_primary(dc1.servers[0])
    compaction = {"raft_trailing_logs": 200, "raft_snapshot_threshold": 100}
    dc2 = Datacenter(network, "dc2", 1, raft_snapshot_interval="5s", **compaction)
    ports = {"mesh in dc1": free_port(), "mesh from dc2": free_port()}
    start_client(dc1, "a", {"db": {}, "web": web_proxy(ports["mesh in dc1"])})
    start_client(dc1, "b", {"db": {}})
    start_client(dc2, "c", {"web": web_proxy(ports["mesh from dc2"])})
    wait_for_healthy_mesh(dc1, dc2)

    for (name, port), datacenter in zip(ports.items(), (dc1, dc2), strict=True):
        wait_for_response(port, "/rows", "localhost", "db /rows")
        traffic.call_mesh(name, datacenter.clients[0], port, MESH_RESPONSES)
    for datacenter in (dc1, dc2):
        fill(datacenter.servers[0])
        traffic.write_keys(datacenter.name, datacenter.clients)
        traffic.resolve(datacenter.clients[0], "web")
    start_watches(traffic, dc1, dc2)
    until(lambda: all(map(has_central_settings, (dc1, dc2))), "the sidecars' protocol")
    traffic.check()
    before = {datacenter: records(datacenter) for datacenter in (dc1, dc2)}

    addresses, actions, numbers = {}, set(), itertools.count()
    for target, datacenter in itertools.product(("pyconsul", "consul"), (dc2, dc1)):
        for report in datacenter.migrate(target):
            actions.add((target, report["NextStep"]["Action"]))
            assert report["Rollback"]["Message"].startswith("Possible")
            wait_for_healthy_mesh(dc1, dc2)
            # Every combination of programs assigns a virtual IP, which must then last.
            name = f"service{next(numbers)}"
            dc1.clients[0].put("config", {"Kind": "service-defaults", "Name": name})
            for client in (dc1.clients[0], dc2.clients[0]):
                addresses[client, name] = until(
                    lambda client=client, name=name: virtual_ip(client, name), name
                )
            traffic.check()
        check_writes(datacenter, traffic.counts[datacenter.name])
        assert {key: virtual_ip(*key) for key in addresses} == addresses

    traffic.close()
    print(dict(traffic.counts))
    assert not traffic.failures
    for datacenter in (dc1, dc2):
        check_writes(datacenter, traffic.counts[datacenter.name])
        after = records(datacenter)
        for path, expected in before[datacenter].items():
            assert after[path] == expected, (datacenter.name, path)
    assert {("pyconsul", "transfer-leader"), ("consul", "transfer-leader")} <= actions
