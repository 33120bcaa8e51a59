"""Query parameters and RPC fields that Consul added after version 1.10."""

import asyncio
from itertools import count
from types import SimpleNamespace

import pytest
from catalog_api import proxy, with_api
from endpoints_fakes import settle
from rpc_arguments import args_reader

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level, Rule
from pyconsul.dns.names import Lookup, parse_name
from pyconsul.endpoints.catalog import list_services
from pyconsul.lib import timeslice
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import DCSpecificRequest, ServiceSpecificRequest


async def rpc(api, method, **wire):
    """Call a method with the arguments that a Consul agent sends."""
    return (await api.ask(method, args_reader(METHODS[method])(wire))).value


async def register_web(api):
    for status in ("critical", "passing", "warning"):
        await api.register(
            status,
            NodeMeta={"stage": status},
            Service={"Service": "web", "Tags": ["all", status]},
            Check={"Name": "c", "ServiceID": "web", "Status": status},
        )


def test_the_server_applies_the_health_filter_type():
    @with_api
    async def _(api):
        async def nodes(kind):
            wire = {"ServiceName": "web", "HealthFilterType": kind}
            rows = await rpc(api, "Health.ServiceNodes", **wire)
            return [row.record.node.node for row in rows]

        await register_web(api)
        assert await nodes(0) == ["critical", "passing", "warning"]
        assert await nodes(1) == ["passing", "warning"]
        assert await nodes(2) == ["passing"]
        with pytest.raises(ConsulError, match="HealthFilterType must be 0, 1 or 2"):
            await nodes(3)


@pytest.mark.parametrize(
    "method",
    [
        *("Catalog.ListNodes", "Catalog.ListServices", "Catalog.ServiceList"),
        *("Catalog.NodeServices", "Catalog.NodeServiceList", "Catalog.ServiceNodes"),
        *("Health.ChecksInState", "Health.NodeChecks", "Health.ServiceChecks"),
        *("Health.ServiceNodes", "Internal.NodeDump", "Internal.NodeInfo"),
    ],
)
def test_a_query_for_a_peer_gets_no_local_data(method):
    @with_api
    async def _(api):
        await register_web(api)
        wire = {"ServiceName": "web", "Node": "passing", "State": "any"}
        assert await rpc(api, method, **wire)
        assert not await rpc(api, method, **wire, PeerName="east")


def test_a_deregistration_for_a_peer_leaves_the_local_node():
    @with_api
    async def _(api):
        await api.register()
        with pytest.raises(ConsulError, match="with PeerName in them"):
            await rpc(api, "Catalog.Deregister", Node="n1", PeerName="east")
        assert len(await api.get("catalog/nodes")) == 1


def test_the_service_list_has_the_tags_of_matching_instances_only():
    @with_api
    async def _(api):
        await register_web(api)
        await api.register(Service={"Service": "db"})
        path = "catalog/services?filter=NodeMeta.stage==warning"
        assert await api.get(path) == {"web": ["all", "warning"]}
        assert await api.get(f"{path}&node-meta=stage:passing") == {}
        status, text = await api.request("GET catalog/services?filter=Nope==1")
        assert (status, 'Selector "Nope" is not valid' in text) == (500, True)
        # A change of a node changes the result, so it must end a blocking query.
        index = api.state.all_instances().index
        waiting = asyncio.ensure_future(api.get(f"{path}&index={index}"))
        await settle()
        assert not waiting.done()
        await api.register(NodeMeta={"stage": "warning"})
        assert await waiting == {"db": [], "web": ["all", "warning"]}


def test_the_service_filter_cannot_probe_unreadable_nodes():
    @with_api
    async def _(api):
        await register_web(api)
        rules = [
            Rule("service", "web", Level.READ),
            Rule("node", "passing", Level.READ),
        ]
        authz = Authorizer(rules, default_allow=False)
        args = DCSpecificRequest(filter="ServiceName == web")
        found = list_services(api.server, args, authz).value
        assert timeslice.run_to_end(found.work) == {"web": ["all", "passing"]}


@pytest.mark.parametrize(
    ("path", "pick"),
    [
        ("catalog/service/web-proxy", lambda found: found[0]["ServiceProxy"]),
        ("catalog/connect/web", lambda found: found[0]["ServiceProxy"]),
        ("catalog/node-services/n1", lambda found: found["Services"][0]["Proxy"]),
        ("health/service/web-proxy", lambda found: found[0]["Service"]["Proxy"]),
        ("health/connect/web", lambda found: found[0]["Service"]["Proxy"]),
    ],
)
def test_merge_central_config_follows_config_entries(path, pick):
    @with_api
    async def _(api):
        entry = {"Kind": "proxy-defaults", "Name": "global", "Config": {"a": 1, "b": 1}}
        await api.ok("PUT config", entry)
        await api.register(Service=proxy(Config={"b": 2}))
        merged = f"{path}?merge-central-config"
        assert pick(await api.get(merged))["Config"] == {"a": 1, "b": 2}
        assert pick(await api.get(path))["Config"] == {"b": 2}
        index = api.log.applied_index
        waiting = asyncio.ensure_future(api.get(f"{merged}&index={index}"))
        await settle()
        assert not waiting.done()
        entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
        await api.ok("PUT config", entry)
        await settle()
        assert pick(waiting.result())["Config"]["protocol"] == "http"


def test_merges_and_service_filters_run_in_time_slices(monkeypatch):
    @with_api
    async def _(api):
        for node in "abcde":
            await api.register(node, Service=proxy() | {"Tags": [node]})
        entry = {"Kind": "proxy-defaults", "Name": "global", "Mode": "direct"}
        await api.ok("PUT config", entry)
        # Each step of a computation now takes a whole time slice.
        clock = SimpleNamespace(perf_counter=count().__next__)
        monkeypatch.setattr(timeslice, "time", clock)
        merged = ServiceSpecificRequest(
            service_name="web-proxy",
            merge_central_config=True,
            filter="Service.Proxy.Mode == direct and Node.Node != c",
        )
        services = DCSpecificRequest(filter="Node != c")
        calls = [
            api.call("Health.ServiceNodes", merged),
            api.call("Catalog.ListServices", services),
            api.call("Catalog.ServiceList", services),
        ]
        assert not any(one.done() for one in calls)
        await api.ok("PUT config", entry | {"Mode": "transparent"})
        await api.register("f", Service=proxy() | {"Tags": ["f"]})
        rows, tags, names = (one.value for one in await asyncio.gather(*calls))
        assert [row.record.node.node for row in rows] == [*"abde"]
        assert (tags, names) == ({"web-proxy": [*"abde"]}, ["web-proxy"])


def test_all_callers_of_a_failed_lazy_value_get_the_error():
    lazy = timeslice.LazyValue(1 / number for number in (1, 0))
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            lazy.make()


def test_only_the_default_partition_is_accepted():
    @with_api
    async def _(api):
        header = {b"x-consul-partition": b"team"}
        status, text = await api.request("GET catalog/nodes", headers=header)
        assert (status, 'Invalid header: "X-Consul-Partition"' in text) == (400, True)
        default = {b"x-consul-partition": b"default"}
        assert await api.request("GET catalog/nodes", headers=default) == (200, [])
        assert await api.request("PUT kv/a?partition=default", 1) == (200, True)
        for request in "PUT kv/a", "DELETE kv/a", "GET kv/a", "PUT session/create":
            assert (await api.request(request, {}, header))[0] == 400
            status, text = await api.request(f"{request}?partition=team", {})
            assert (status, 'parameter: "partition"' in text) == (400, True)
        assert await api.request("GET kv/a?raw", headers=default) == (200, 1)


def test_query_targets_are_stored_rendered_and_validated():
    def query(name, **failover):
        return {"Name": name, "Service": {"Service": "web", "Failover": failover}}

    @with_api
    async def _(api):
        await api.ok("POST query", query("plain", NearestN=1, Targets=None))
        template = query("in-", Targets=[{"Peer": "", "Datacenter": "${name.suffix}"}])
        await api.ok(
            "POST query", template | {"Template": {"Type": "name_prefix_match"}}
        )
        api.restore_own_snapshot()
        found = (await api.get("query/in-dc2/explain"))["Query"]["Service"]["Failover"]
        assert found["Targets"] == [{"Peer": "", "Datacenter": "dc2"}]
        for failover, message in [
            ({"Targets": [{"Peer": "a", "Datacenter": "b"}]}, "cannot have both"),
            (
                {"Targets": [{"Datacenter": "dc2"}], "NearestN": 1},
                "cannot be populated",
            ),
        ]:
            assert (
                message in (await api.request("POST query", query("q", **failover)))[1]
            )


def test_a_transaction_can_have_128_operations():
    @with_api
    async def _(api):
        operations = [{"KV": {"Verb": "set", "Key": f"k{n}"}} for n in range(128)]
        assert len((await api.ok("PUT txn", operations))["Results"]) == 128


def test_the_overview_counts_by_worst_status():
    def row(name, *counts):
        columns = zip(("Passing", "Warning", "Critical"), counts, strict=True)
        return {"Name": name, "Total": sum(counts), **dict(columns)}

    @with_api
    async def _(api):
        await register_web(api)
        await api.register("passing", Check={"Name": "disk", "Status": "warning"})
        assert await api.get("internal/ui/catalog-overview") == {
            "Nodes": [row("", 2, 1, 0)],
            "Services": [row("web", 0, 2, 1)],
            "Checks": [row("c", 1, 1, 1), row("disk", 0, 1, 0)],
        }


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web.service.http.port", Lookup("service", "web", port="http")),
        ("v2.web.service.node.port.dc2", Lookup("service", "web", "v2", "dc2", "node")),
        ("_web._tcp.service.http.port", Lookup("service", "web", port="http")),
        ("web.service.port", Lookup("service", "web", datacenter="port")),
        ("a.service.b.port.node", Lookup("node", "a.service.b.port")),
        ("a.service.b.port.web.service", Lookup("service", "web", "a.service.b.port")),
        ("web.connect.http.port", Lookup("none")),
    ],
)
def test_dns_port_labels(name, expected):
    assert parse_name(name, is_srv=True) == expected
