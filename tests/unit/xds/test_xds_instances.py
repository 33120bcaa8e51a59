"""Unusual instances and settings affect only themselves."""

from __future__ import annotations

from xds_fakes import (
    DOMAIN,
    Agent,
    Envoy,
    cluster,
    envoy_of,
    gateway,
    instance,
    sidecar,
    simulated,
)

from pyconsul.acl.authorizer import ALLOW_ALL
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.records import ServiceAddress

API = cluster("api")


@simulated
async def test_a_sidecar_omits_the_instances_that_envoy_would_reject(servers):
    odd = ["db.example", "127.0.1.1:80", "127.1", "127.0.0.01", "fe80::1%lo", ""]
    servers.instances["api", "dc1"] = [
        *map(instance, [*odd, "127.0.1.1", "[::1]"]),
        instance("127.0.1.2", port=70000),
        instance("127.0.1.3", port=-1),
        instance("127.0.1.4", socket_path="/" + "x" * 200),
    ]
    envoy = await envoy_of(servers, sidecar("api"))
    assert envoy.hosts(API) == [["127.0.1.1", "::1"]]


@simulated
async def test_a_terminating_gateway_uses_the_healthy_hosts(servers):
    servers.gateway_services = [GatewayService(service="api")]
    envoy = await envoy_of(servers, gateway("terminating"))
    down, up = instance("a.example", "critical"), instance("b.example")
    for instances, kind, hosts in (
        ([down, up], "LOGICAL_DNS", ["b.example"]),
        ([down, instance("127.0.1.1"), instance("c.example:1")], "EDS", ["127.0.1.1"]),
        ([down, up, instance("127.0.1.1")], "STRICT_DNS", ["b.example", "127.0.1.1"]),
        ([down], "LOGICAL_DNS", ["!a.example"]),
    ):
        servers.instances["api", "dc1"] = instances
        await servers.changed(1)
        assert (envoy.get("clusters", API)["type"], envoy.hosts(API)) == (kind, [hosts])


@simulated
async def test_a_terminating_gateway_drops_only_the_service_that_is_denied(servers):
    class OnlyApi:
        last_denied = None

        def service_write(self, name):
            return name == "api"

    servers.gateway_services = [GatewayService(service=one) for one in ("api", "db")]
    agent = Agent(servers, gateway("terminating"))
    envoy = await Envoy().connect(agent, 1)
    for authorizer, served in ((OnlyApi(), [API]), (ALLOW_ALL, [API, cluster("db")])):
        agent.tokens["registrar"] = authorizer
        await servers.changed()
        *chains, _ = envoy.get("listeners", "default:0.0.0.0:1")["filter_chains"]
        assert [
            one["filter_chain_match"]["server_names"][0] for one in chains
        ] == served


@simulated
async def test_an_ingress_gateway_lists_each_domain_once(servers):
    hosts = {
        "a": ["a.test", "a.test:80", "b.test"],
        "b": ["B.test:80"],
        "c": ["A.test"],
    }
    servers.gateway_services = [
        GatewayService(service=name, port=80, protocol="http", hosts=listed)
        for name, listed in hosts.items()
    ]
    envoy = await envoy_of(servers, gateway("ingress"))
    routes = envoy.get("routes", "80")["virtual_hosts"]
    assert [one["domains"] for one in routes] == [hosts["a"], hosts["b"]]


@simulated
async def test_a_transparent_proxy_matches_each_ip_address_once(servers):
    virtual = {"a": "127.9.0.1", "b": "127.9.0.1", "c": "c.test", "d": "127.9.0.2"}
    for name, host in virtual.items():
        tagged = {"virtual": ServiceAddress(address=host)}
        servers.instances[name, "dc1"] = [
            instance("127.0.1.1", tagged_addresses=tagged)
        ]
    envoy = await envoy_of(servers, sidecar(Mode="transparent"))
    listener = envoy.get("listeners", "outbound_listener:127.0.0.1:15001")
    assert [
        one["filters"][0]["typed_config"]["cluster"]
        for one in listener["filter_chains"]
    ] == [cluster("a"), cluster("d"), "original-destination"]


@simulated
async def test_an_instance_cannot_take_the_virtual_ip_of_another_upstream(servers):
    tagged = {"consul-virtual": ServiceAddress(address="127.9.0.1")}
    direct = {"TransparentProxy": {"DialedDirectly": True}}
    servers.instances["a", "dc1"] = [instance("127.0.1.1", tagged_addresses=tagged)]
    servers.instances["b", "dc1"] = [instance("127.9.0.1", proxy=direct)]
    servers.instances["c", "dc1"] = [instance("127.0.1.2")]
    servers.virtual_ips["c"] = ["127.9.0.1"]
    envoy = await envoy_of(servers, sidecar(Mode="transparent"))
    listener = envoy.get("listeners", "outbound_listener:127.0.0.1:15001")
    assert [
        one["filters"][0]["typed_config"]["cluster"]
        for one in listener["filter_chains"]
    ] == [cluster("c"), "original-destination"]


@simulated
async def test_a_query_runs_in_the_datacenter_of_its_upstream(servers):
    query = {"DestinationName": "q", "DestinationType": "prepared_query"}
    servers.instances["q", "dc1"] = [instance("127.0.1.1")]
    servers.instances["q", "dc2"] = [instance("127.0.2.1"), instance("127.0.2.2")]
    envoy = await envoy_of(servers, sidecar(query, query | {"Datacenter": "dc2"}))
    assert envoy.hosts(f"q.default.dc1.query.{DOMAIN}") == [["127.0.1.1"]]
    assert envoy.hosts(f"q.default.dc2.query.{DOMAIN}") == [["127.0.2.1", "127.0.2.2"]]
    envoy.responses.clear()
    servers.instances["q", "dc2"].reverse()
    await servers.changed()
    assert envoy.responses == []


@simulated
async def test_a_request_timeout_of_zero_disables_the_timeout(servers):
    for given, expected in ((0, "0s"), ("0", "0s"), (2000, "2s"), ("soon", None)):
        config = {"protocol": "http", "local_request_timeout_ms": given}
        envoy = await envoy_of(servers, sidecar(Config=config))
        (chain,) = envoy.get("listeners", "public_listener:0.0.0.0:1")["filter_chains"]
        (host,) = chain["filters"][0]["typed_config"]["route_config"]["virtual_hosts"]
        assert host["routes"][0]["route"].get("timeout") == expected
