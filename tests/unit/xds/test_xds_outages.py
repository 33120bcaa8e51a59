"""Proxies keep their last good configuration when servers fail or are slow."""

from __future__ import annotations

import asyncio

from xds_fakes import (
    DOMAIN,
    Agent,
    Envoy,
    cluster,
    gateway,
    instance,
    sidecar,
    simulated,
)

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.xds.streams import IDLE_S
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import AclNotFoundError, PermissionDeniedError

API, REMOTE_API = cluster("api"), cluster("api", "dc2")
REMOTE = {"DestinationName": "api", "Datacenter": "dc2"}
QUERY = {"DestinationName": "api", "DestinationType": "prepared_query"}
UPSTREAM_LISTENER, PUBLIC_LISTENER = "api:127.0.0.1:9000", "public_listener:0.0.0.0:1"


async def start(servers, proxy):
    servers.instances.setdefault(("api", "dc1"), [instance("127.0.1.1")])
    servers.instances.setdefault(("api", "dc2"), [instance("127.0.2.1")])
    agent = Agent(servers, proxy)
    return agent, await Envoy().connect(agent)


@simulated
async def test_an_outage_changes_nothing_and_updates_resume(servers):
    _, envoy = await start(servers, sidecar("api", REMOTE, QUERY))
    envoy.responses.clear()
    servers.failing = {"dc1", "dc2"}
    await servers.changed(600)
    assert envoy.responses == []
    servers.failing = set()
    servers.instances["api", "dc1"] = [instance("127.0.1.2")]
    await servers.changed(25)
    assert envoy.hosts(API) == [["127.0.1.2"]]


@simulated
async def test_an_agent_that_restarts_in_an_outage_changes_nothing(servers):
    servers.central = {"protocol": "grpc"}
    proxy = sidecar("api", QUERY)
    _, envoy = await start(servers, proxy)
    envoy.responses.clear()
    servers.failing = {"dc1"}
    await envoy.connect(Agent(servers, proxy))
    # Without its central protocol, the proxy would get a TCP listener.
    servers.failing = {"ConfigEntry.ResolveServiceConfig"}
    await servers.changed()
    assert envoy.responses == []
    servers.failing = {"Health.ServiceNodes", "PreparedQuery.Execute"}
    await servers.changed()
    changes = [response for response in envoy.responses if any(response[1:])]
    assert changes == [("secrets", ["leaf/web"], [])]
    servers.failing = set()
    await servers.changed()
    assert [kind for kind, names, _ in envoy.responses if API in names] == [
        "clusters",
        "endpoints",
    ]
    assert not any(removed for _, _, removed in envoy.responses)


@simulated
async def test_an_unknown_chain_removes_nothing(servers):
    _, envoy = await start(servers, sidecar("api"))
    servers.failing = {"DiscoveryChain.Get"}
    await envoy.connect(Agent(servers, sidecar("api")))
    assert UPSTREAM_LISTENER in envoy.resources["listeners"]
    assert envoy.hosts(API) == [["127.0.1.1"]]


@simulated
async def test_an_upstream_that_was_revoked_during_a_restart_is_removed(servers):
    _, envoy = await start(servers, sidecar("api"))
    servers.chain_errors["api"] = AclNotFoundError()  # The token is being replaced.
    await envoy.connect(Agent(servers, sidecar("api")))
    assert envoy.hosts(API) == [["127.0.1.1"]]
    # An agent that has lost its default token cannot read the proxy's own data either.
    servers.chain_errors["api"] = PermissionDeniedError()
    servers.failing = {"Intention.Match"}
    await envoy.connect(Agent(servers, sidecar("api")))
    await servers.changed(70)
    assert envoy.hosts(API) == [["127.0.1.1"]]
    servers.failing = set()
    await servers.changed(70)
    assert [*envoy.resources["listeners"]] == [PUBLIC_LISTENER]
    assert API not in envoy.resources["clusters"]
    servers.chain_errors.clear()
    await servers.changed(70)
    assert UPSTREAM_LISTENER in envoy.resources["listeners"]
    assert envoy.hosts(API) == [["127.0.1.1"]]


@simulated
async def test_a_remote_outage_does_not_stop_local_updates(servers):
    _, envoy = await start(servers, sidecar("api", REMOTE, "db"))
    servers.failing = {"dc2"}
    servers.instances["api", "dc1"] = [instance("127.0.1.2")]
    agent = Agent(servers, sidecar("api", REMOTE))
    await envoy.connect(agent)
    assert envoy.hosts(API) == [["127.0.1.2"]]
    assert envoy.hosts(REMOTE_API) == [["127.0.2.1"]]
    assert cluster("db") not in envoy.resources["clusters"]
    new = await Envoy().connect(agent)
    assert new.hosts(REMOTE_API) == [[]]
    assert new.resources["listeners"].keys() == envoy.resources["listeners"].keys()


@simulated
async def test_failover_survives_an_outage_of_the_failover_datacenter(servers):
    servers.put_entry(
        "service-resolver", "api", Failover={"*": {"Datacenters": ["dc2"]}}
    )
    servers.instances["api", "dc1"] = [instance("127.0.1.1", "critical")]
    _, envoy = await start(servers, sidecar("api"))
    servers.failing = {"dc2"}
    await envoy.connect(Agent(servers, sidecar("api")))
    assert envoy.hosts(API) == [["!127.0.1.1"], ["127.0.2.1"]]
    for status, expected in (("passing", "127.0.1.1"), ("critical", "!127.0.1.1")):
        servers.instances["api", "dc1"] = [instance("127.0.1.1", status)]
        await servers.changed()
        assert envoy.hosts(API) == [[expected], []]


@simulated
async def test_failover_through_a_gateway_keeps_its_target_in_an_outage(servers):
    servers.put_entry(
        "service-resolver", "api", Failover={"*": {"Datacenters": ["dc2"]}}
    )
    servers.instances["api", "dc1"] = []
    servers.instances["mesh-gateway", "dc1"] = [instance("127.0.1.9")]
    proxy = sidecar("api", MeshGateway={"Mode": "local"})
    _, envoy = await start(servers, proxy)
    servers.failing = {"dc2"}
    await envoy.connect(Agent(servers, proxy))
    (name,) = envoy.resources["endpoints"]
    assert envoy.hosts(name) == [["127.0.1.9"]]
    socket = envoy.get("clusters", name)["transport_socket"]
    assert socket["typed_config"]["sni"] == REMOTE_API


@simulated
async def test_a_mesh_gateway_keeps_its_route_to_another_datacenter(servers):
    servers.datacenters = ["dc1", "dc2"]
    servers.instances["mesh-gateway", "dc2"] = [instance("lb.example")]
    _, envoy = await start(servers, gateway("mesh"))
    servers.failing = {"dc2"}
    await envoy.connect(Agent(servers, gateway("mesh")))
    servers.datacenters = ["dc1"]  # A restarted server is not in the WAN pool yet.
    await servers.changed()
    assert envoy.hosts(f"dc2.internal.{DOMAIN}") == [["lb.example"]]


@simulated
async def test_an_envoy_can_restart_in_an_outage(servers):
    agent, envoy = await start(servers, sidecar("api"))
    servers.failing = {"dc1"}
    envoy.stream.close()
    await servers.changed()
    new = await Envoy().connect(agent)
    assert new.resources == envoy.resources
    new.stream.close()
    await asyncio.sleep(IDLE_S + 1)
    assert agent.sources.known == {}


@simulated
async def test_listeners_wait_for_the_clusters_that_need_a_slow_certificate(servers):
    servers.put_entry("service-defaults", "api", Protocol="http")
    servers.failing = {"ConnectCA.Sign"}
    _, envoy = await start(servers, sidecar("api"))
    assert envoy.responses == [("clusters", ["local_app"], [])]
    servers.failing = set()
    await servers.changed()
    order = [
        kind
        for kind, names, _ in envoy.responses
        if {API, UPSTREAM_LISTENER} & {*names}
    ]
    assert order == ["clusters", "endpoints", "listeners"]


@simulated
async def test_a_route_waits_for_its_new_cluster_before_the_old_one_goes(servers):
    servers.put_entry("proxy-defaults", "global", Config={"protocol": "http"})
    servers.put_entry(
        "service-splitter", "api", Splits=[{"Weight": 100, "Service": "a"}]
    )
    _, envoy = await start(servers, sidecar("api"))
    envoy.responses.clear()
    servers.put_entry(
        "service-splitter", "api", Splits=[{"Weight": 100, "Service": "b"}]
    )
    await servers.changed()
    assert envoy.responses[:4] == [
        ("clusters", [cluster("b")], []),
        ("endpoints", [cluster("b")], []),
        ("routes", ["api"], []),
        ("clusters", [], [cluster("a")]),
    ]


@simulated
async def test_a_rejected_listener_is_sent_again(servers):
    envoy = Envoy()
    envoy.rejects = {UPSTREAM_LISTENER}  # as if its port were in use
    await envoy.connect(Agent(servers, sidecar("api")), 600)
    assert list(envoy.resources["listeners"]) == [PUBLIC_LISTENER]
    envoy.rejects = set()
    await asyncio.sleep(31)
    assert UPSTREAM_LISTENER in envoy.resources["listeners"]
    envoy.responses.clear()
    await asyncio.sleep(600)
    assert envoy.responses == []


@simulated
async def test_a_stream_ends_with_its_permission(servers):
    agent, envoy = await start(servers, sidecar())
    agent.tokens["envoy"] = Authorizer((), default_allow=False)
    new = await Envoy().connect(agent, 0.001)
    assert (new.outcome, new.responses) == ((7, "permission denied"), [])
    await asyncio.sleep(1)
    assert envoy.outcome == (7, "permission denied")


@simulated
async def test_a_new_envoy_gets_no_certificate_that_a_clock_jump_expired(servers):
    agent, envoy = await start(servers, sidecar())
    servers.clock_offset = 100 * HOUR
    servers.failing = {"ConnectCA.Sign"}
    new = await Envoy().connect(agent, 1)
    assert new.resources["listeners"] == {}
    old = envoy.resources["secrets"]["leaf/web"]
    servers.failing = set()
    await servers.changed()
    assert new.resources == envoy.resources
    assert envoy.resources["secrets"]["leaf/web"] != old
