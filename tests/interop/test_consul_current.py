"""Clusters and federations with Consul 1.20 or later."""

import contextlib
import json
import subprocess

import polling
import pytest
from captured_consul import SNAPSHOT
from certificates import server_files
from differential.servers import is_consul_1_22
from mesh_proxies.real_envoy import ENVOY, Application, envoys, fetch, wait_for_response
from polling import eventually
from real_consul import NewConsul, needs_new_consul, save_and_restore
from running_agent import RunningAgent, free_port

pytestmark = [pytest.mark.interop, needs_new_consul]


def test_a_changed_intention_reaches_a_consul_secondary(agents):
    path = "/v1/connect/intentions/exact?source=web&destination=only-intention-a"
    entry = "/v1/config/service-intentions/only-intention-a"
    primary = agents("-dev", '-hcl=primary_datacenter = "dc1"', node="primary")
    assert primary.run("snapshot", "restore", str(SNAPSHOT)).returncode == 0
    secondary = agents(
        "-dev",
        "-datacenter=dc2",
        '-hcl=primary_datacenter = "dc1"',
        f"-retry-join-wan=127.0.0.1:{primary.ports['serf_wan']}",
        node="secondary",
        kind=NewConsul,
    )

    def wait_for(action):
        return secondary.eventually(
            entry, lambda seen: seen["Sources"][0]["Action"] == action
        )

    secondary.eventually(
        "/v1/config/service-intentions", lambda seen: "only-intention-a" in str(seen)
    )
    allowed = wait_for("allow")
    primary.put(path, {"Action": "deny"})
    wait_for("deny")
    secondary.put("/v1/config", allowed)
    wait_for("allow")


def test_consuls_cli_keeps_an_omitted_route_weight(agents, tmp_path):
    agent, file = agents("-dev"), tmp_path / "route.json"
    rule = {"Services": [{"Name": "web", "Weight": 9}, {"Name": "canary"}]}
    file.write_text(json.dumps({"Kind": "http-route", "Name": "a", "Rules": [rule]}))
    address = f"-http-addr=127.0.0.1:{agent.ports['http']}"
    subprocess.run([*NewConsul.PROGRAM, "config", "write", address, file], check=True)
    [rule] = agent.get("/v1/config/http-route/a")["Rules"]
    assert [service["Weight"] for service in rule["Services"]] == [9, 1]


def test_a_consul_secondary_gets_the_entries_of_an_api_gateway(agents, tmp_path):
    source = agents("-dev", node="source", kind=NewConsul)
    listener = {"Name": "tcp", "Port": 1, "Protocol": "tcp"}
    route = {"Parents": [{"Name": "edge"}], "Services": [{"Name": "db"}]}
    entries = {"api-gateway": {"Listeners": [listener]}, "tcp-route": route}
    for kind, fields in entries.items():
        source.put("/v1/config", {"Kind": kind, "Name": "edge", **fields})
    source.eventually("/v1/config/tcp-route", lambda seen: "Bound" in str(seen))
    archive = str(tmp_path / "saved.snap")
    assert source.run("snapshot", "save", archive).returncode == 0
    federated = "-dev", '-hcl=primary_datacenter = "dc1"'
    primary = agents(*federated, node="primary")
    assert primary.run("snapshot", "restore", archive).returncode == 0
    joining = (
        "-datacenter=dc2",
        f"-retry-join-wan=127.0.0.1:{primary.ports['serf_wan']}",
    )
    secondary = agents(*federated, *joining, node="secondary", kind=NewConsul)
    for kind, fields in entries.items():
        [entry] = secondary.eventually(f"/v1/config/{kind}", bool)
        assert contains(entry, fields)


def join(agents, server, *flags, node="client", kind=NewConsul):
    return agents(
        f"-data-dir={server.log.parent / node}",
        f"-retry-join=127.0.0.1:{server.ports['serf_lan']}",
        "-retry-interval=1s",
        "-hcl=leave_on_terminate = false",
        *flags,
        node=node,
        kind=kind,
    )


@pytest.mark.parametrize("leader", [RunningAgent, NewConsul])
def test_a_mixed_cluster_has_the_same_gateway_and_jwt_entries(agents, leader, tmp_path):
    other = NewConsul if leader is RunningAgent else RunningAgent
    data = f"-data-dir={tmp_path}/"
    server = agents("-server", "-bootstrap", data + "a", node="leader", kind=leader)
    follower = join(agents, server, "-server", data + "b", node="follower", kind=other)
    client = join(agents, server, data + "c", kind=other)
    server.eventually("/v1/operator/raft/configuration", lambda c: c["Servers"][1:])
    server.eventually("/v1/connect/ca/roots", lambda roots: roots["Roots"])
    kinds = {"bound-api-gateway"}
    for name in ("api-gateway", "jwt-intentions"):
        scenario = json.loads(SNAPSHOT.with_name(f"xds-{name}.json").read_text())
        for _, path, body in scenario["requests"]:
            if path == "/v1/config":
                client.put(path, body)
                kinds.add(body["Kind"])
    server.eventually("/v1/config/bound-api-gateway", lambda seen: "'db'" in str(seen))

    def content(agent, path):
        entries = [{**entry, "Hash": 0} for entry in agent.get(f"{path}?stale")]
        for entry in entries:  # A Consul leader reorders its own copy.
            (entry.get("Status", {}).get("Conditions") or []).sort(key=str)
        return entries

    for path in (*(f"/v1/config/{kind}" for kind in kinds), "/v1/connect/intentions"):
        for agent in (follower, client):
            eventually(
                lambda agent=agent, path=path: (
                    content(agent, path),
                    content(server, path),
                ),
                lambda both: both[0] == both[1],
            )


PROXY = {
    "DestinationServiceName": "web",
    "Mode": "transparent",
    "Config": {"a": [1.5, "", False, {"b": 0}]},
    "Upstreams": [
        {
            "DestinationName": "db",
            "LocalBindPort": 9,
            "Config": {"protocol": "http"},
            "MeshGateway": {"Mode": "remote"},
        }
    ],
    "MeshGateway": {"Mode": "local"},
    "TransparentProxy": {"OutboundListenerPort": 15002, "DialedDirectly": True},
    "Expose": {
        "Checks": True,
        "Paths": [
            {"ListenerPort": 1, "Path": "/a", "LocalPathPort": 2, "Protocol": "http2"}
        ],
    },
    "AccessLogs": {
        "Enabled": True,
        "DisableListenerLogs": True,
        "Type": "file",
        "Path": "/a",
        "TextFormat": "b",
    },
}


def test_a_consul_agent_streams_the_same_instances_that_it_reads(agents):
    server = agents("-dev", node="server")
    definition = {"TCP": "127.0.0.2:1", "TCPUseTLS": True}
    service = {"Kind": "connect-proxy", "Service": "proxy", "Port": 1, "Proxy": PROXY}
    server.put(
        "/v1/catalog/register",
        {
            "Node": "external",
            "Address": "127.0.0.2",
            "Locality": {"Region": "r", "Zone": "a"},
            "Service": service | {"Locality": {"Region": "r", "Zone": "b"}},
            "Check": {"Name": "up", "Definition": definition},
        },
    )
    client = join(agents, server)
    for path in ("/v1/health/service/proxy", "/v1/health/connect/web"):
        [read] = client.get(path)
        [streamed] = client.get(f"{path}?index=1")
        assert streamed["Node"] == read["Node"]
        assert streamed["Service"] == read["Service"]
        assert streamed["Checks"][0]["Definition"]["TCPUseTLS"]
    assert client.get(f"{path}?index=1&wait=100ms&peer=east") == []


@pytest.mark.parametrize(
    "kinds", [(RunningAgent, NewConsul), (NewConsul, RunningAgent)]
)
def test_every_agent_saves_and_restores_snapshots_over_tls(agents, tmp_path, kinds):
    [files] = server_files(tmp_path, "dc1")
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "verify_outgoing": True,
    }
    tls = "-hcl=" + json.dumps({"tls": {"internal_rpc": settings}})
    # With -dev, Consul steps down if its follower is silent for 20 ms.
    durable = "-server", "-bootstrap", f"-data-dir={tmp_path / 'leader'}"
    leader = agents(*durable, tls, node="leader", kind=kinds[0])
    others = [
        join(agents, leader, tls, node=kind.__name__, kind=kind) for kind in kinds
    ]
    others.append(join(agents, leader, tls, "-server", node="follower", kind=kinds[1]))
    for agent in others:
        save_and_restore(agent, leader, tmp_path / f"{agent.node}.snap")


LIMITS = {"EnforcingConsecutive5xx": 5, "MaxEjectionPercent": 6}
TLS = {"TLSMinVersion": "TLSv1_2", "TLSMaxVersion": "TLSv1_3"}
ENTRIES = [
    {
        "Kind": "mesh",
        "AllowEnablingPermissiveMutualTLS": True,
        "ValidateClusters": True,
        "HTTP": {"SanitizeXForwardedClientCert": True},
        "TLS": {"Incoming": TLS, "Outgoing": TLS},
    },
    {
        "Kind": "service-defaults",
        "Name": "new",
        "MaxInboundConnections": 1,
        "LocalConnectTimeoutMs": 2,
        "LocalRequestTimeoutMs": 3,
        "UpstreamConfig": {
            "Defaults": {
                "BalanceOutboundConnections": "exact_balance",
                "PassiveHealthCheck": LIMITS | {"BaseEjectionTime": 7},
            }
        },
    },
    {"Kind": "service-resolver", "Name": "new", "RequestTimeout": "1s"},
    {
        "Kind": "terminating-gateway",
        "Name": "new",
        "Services": [{"Name": "new", "DisableAutoHostRewrite": True}],
    },
]


def contains(stored, written):
    if isinstance(written, dict):
        return all(contains(stored.get(key), item) for key, item in written.items())
    if isinstance(written, list):
        return all(contains(*pair) for pair in zip(stored, written, strict=True))
    return stored == written


def test_a_consul_server_joins_a_restored_cluster_and_stores_newer_fields(agents):
    leader = agents("-dev", node="leader")
    assert leader.run("snapshot", "restore", str(SNAPSHOT)).returncode == 0
    follower = join(agents, leader, "-server", node="follower")
    assert "too old" not in leader.output()
    for entry in ENTRIES:
        leader.put("/v1/config", entry)
        follower.eventually(
            f"/v1/config/{entry['Kind']}?stale",
            lambda seen, entry=entry: any(
                item.get("Name") == entry.get("Name") and contains(item, entry)
                for item in seen
            ),
        )
    node = {"Node": "external", "Address": "127.0.0.2"}
    leader.put("/v1/catalog/register", node | {"Locality": {"Zone": "a"}})
    service = {"Service": "a", "Ports": [{"Name": "a", "Port": 1, "Default": True}]}
    status, text = leader.request(
        "PUT", "/v1/catalog/register", node | {"Service": service}
    )
    if is_consul_1_22():
        (found,) = follower.eventually("/v1/health/service/a?stale", bool)
        assert found["Service"]["Ports"] == service["Ports"]
    else:
        assert (status, 'server "follower"' in text) == (400, True)


def wait_for_listener(port):
    polling.until(lambda: fetch(port, "/") != "ConnectionRefusedError")


GATEWAYS = {
    "in": "ingress-gateway",
    "out": "terminating-gateway",
    "across": "mesh-gateway",
}


@pytest.mark.skipif(not ENVOY.exists(), reason="envoy is missing")
def test_envoy_runs_on_a_consul_client_agent(agents, tmp_path):
    server = agents("-dev", node="server")
    client = join(agents, server)
    upstream, outside, ingress = free_port(), free_port(), free_port()
    address = f"127.0.0.1:{client.ports['http']}"
    with (
        contextlib.closing(Application("db")) as db,
        contextlib.closing(Application("legacy")) as legacy,
        # Current Envoy rejects the bootstrap of Consul 1.20, so pyconsul writes it.
        envoys(tmp_path, address) as start,
    ):
        listener = {"Port": ingress, "Services": [{"Name": "db"}]}
        for kind, name, fields in [
            ("ingress-gateway", "in", {"Listeners": [listener]}),
            ("terminating-gateway", "out", {"Services": [{"Name": "legacy"}]}),
            ("service-resolver", "alias", {"Redirect": {"Service": "db"}}),
        ]:
            client.put("/v1/config", {"Kind": kind, "Name": name, **fields})
        upstreams = [
            {"DestinationName": "alias", "LocalBindPort": upstream},
            {"DestinationName": "legacy", "LocalBindPort": outside},
        ]
        register = "/v1/agent/service/register"
        client.put(register, {"Name": "legacy", "Port": legacy.port})
        for name, port, proxy in [
            ("db", db.port, {}),
            ("web", free_port(), {"Upstreams": upstreams}),
            (
                "cart",
                free_port(),
                {
                    "Mode": "transparent",
                    "TransparentProxy": {"OutboundListenerPort": free_port()},
                },
            ),
        ]:
            client.put(register, {"Name": name, "Port": port})
            proxy["DestinationServiceID"] = name
            proxy |= {"DestinationServiceName": name, "LocalServicePort": port}
            sidecar = {"Kind": "connect-proxy", "Port": free_port(), "Proxy": proxy}
            client.put(
                register, {"Name": f"{name}-proxy", "Address": "127.0.0.1", **sidecar}
            )
        for name, kind in GATEWAYS.items():
            gateway = {"Kind": kind, "Address": "127.0.0.1", "Port": free_port()}
            client.put(register, {"Name": name, **gateway})
        for name in ("db-proxy", "web-proxy", "cart-proxy", *GATEWAYS):
            start(
                f"-proxy-id={name}",
                f"-grpc-addr=127.0.0.1:{client.ports['grpc']}",
            )
        wait_for_response(upstream, "/a", "localhost", "db /a")
        wait_for_response(outside, "/b", "localhost", "legacy /b")
        wait_for_response(ingress, "/c", "localhost", "db /c")
        for name in ("across", "cart-proxy"):
            wait_for_listener(client.get(f"/v1/agent/service/{name}")["Port"])
    assert "can't find method" not in client.output()


def test_a_consul_agent_streams_a_proxy_with_a_null_in_a_list(agents):
    server = agents("-dev", node="server")
    proxy = {"DestinationServiceName": "web", "Config": {"a": [1, None]}}
    service = {"Kind": "connect-proxy", "Service": "proxy", "Port": 1, "Proxy": proxy}
    node = {"Node": "external", "Address": "127.0.0.2"}
    server.put("/v1/catalog/register", node | {"Service": service})
    [streamed] = join(agents, server).get("/v1/health/service/proxy?index=1")
    assert streamed["Service"]["Proxy"]["Config"] == {"a": [1]}


def test_a_consul_agent_calls_the_operator_and_peering_methods(agents):
    client = join(agents, agents("-dev", node="server"))
    assert client.get("/v1/operator/usage?global")["Usage"]["dc1"]["Nodes"] >= 1
    assert client.get("/v1/internal/ui/catalog-overview")["Nodes"][0]["Total"] >= 1
    for path in (
        "peerings",
        "exported-services",
        "internal/ui/exported-services?peer=a",
    ):
        assert client.get(f"/v1/{path}") == []
    assert client.request("GET", "/v1/peering/east")[0] == 404
    _, text = client.request("POST", "/v1/operator/raft/transfer-leader?id=a")
    assert "was not found in the Raft configuration" in text


@pytest.mark.parametrize("via", ["follower", "client"])
def test_a_pyconsul_agent_transfers_the_leadership_of_a_consul_leader(
    agents, tmp_path, via
):
    root = "11111111-2222-4333-8444-555555555555"
    tokens = {"initial_management": root, "agent": root}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    settings = {"acl": acl, "autopilot": {"server_stabilization_time": "1s"}}
    (tmp_path / "acl.json").write_text(json.dumps(settings))
    config = f"-config-file={tmp_path / 'acl.json'}"
    # With -dev, a leader steps down if a follower is a few milliseconds late.
    flags = "-server", "-bootstrap", f"-data-dir={tmp_path / 'leader-data'}"
    leader = agents(*flags, config, node="leader", kind=NewConsul)
    # The client's first server runs Consul.
    client = join(agents, leader, config, kind=RunningAgent)
    follower = join(agents, leader, config, "-server", node="next", kind=RunningAgent)
    peers = f"/v1/operator/raft/configuration?token={root}"
    servers = leader.eventually(
        peers, lambda seen: sum(s["Voter"] for s in seen["Servers"]) == 2, 60
    )["Servers"]
    [target] = [server["ID"] for server in servers if not server["Leader"]]
    agent = follower if via == "follower" else client
    path = "/v1/operator/raft/transfer-leader"
    assert agent.request("POST", path)[0] == 403
    status, text = agent.request("POST", f"{path}?token={root}&dc=elsewhere")
    assert (status, "datacenter" in text) == (500, True)
    command = "operator", "raft", "transfer-leader", f"-token={root}"
    assert agent.run(*command, "-id=unknown").returncode == 1
    result = agent.run(*command, f"-id={target}")
    assert result.returncode == 0, result.stderr
    follower.eventually(
        peers,
        lambda seen: [s["ID"] for s in seen["Servers"] if s["Leader"]] == [target],
    )


@pytest.mark.parametrize(
    "kinds", [(NewConsul, RunningAgent), (RunningAgent, NewConsul)]
)
def test_both_kinds_of_servers_store_the_same_check_and_federation_state(agents, kinds):
    leader = agents("-dev", node="leader", kind=kinds[0])
    follower = join(agents, leader, "-server", node="follower", kind=kinds[1])
    check = {"Node": "EXTERNAL", "Name": "up"}
    node = {"Node": "External", "Address": "127.0.0.2", "Check": check}
    leader.put("/v1/catalog/register", node)

    def read(path, *fields):
        rows = [
            agent.eventually(f"{path}?stale", bool)[0] for agent in (leader, follower)
        ]
        return [[row[field] for field in fields] for row in rows]

    written, applied = read("/v1/health/node/external", "Node", "ModifyIndex")
    assert written == applied
    if kinds[0] is NewConsul:
        written, applied = read("/v1/internal/federation-states", "PrimaryModifyIndex")
        assert written == applied != [0]
