"""Envoy is ready after its first response for listeners, so that must be timely."""

import asyncio

from msgspec.structs import replace
from xds_fakes import Agent, Envoy, gateway, instance, sidecar, simulated

from pyconsul.acl.authorizer import Authorizer

GATEWAYS = [gateway(kind) for kind in ("terminating", "mesh", "ingress", "api")]
LISTS = ("Catalog.GatewayServices", "Catalog.ServiceList", "ConfigEntry.Get")


def answered(envoy):
    return [kind for kind, _, _ in envoy.responses]


def delay(servers, is_slow):
    """Hold the calls that ``is_slow`` selects until ``servers.changed`` is called."""

    def call(method, args):
        if not is_slow(method, args):
            return type(servers).call(servers, method, args)
        future = asyncio.get_running_loop().create_future()
        servers.blocked.append((future, method, args))
        return future

    servers.call = call


@simulated
async def test_a_proxy_without_services_gets_one_response_of_each_type(servers):
    for proxy in GATEWAYS:
        envoy = await Envoy().connect(Agent(servers, proxy))
        await servers.changed()
        assert sorted(answered(envoy)) == ["clusters", "listeners"], proxy.kind


@simulated
async def test_no_proxy_is_ready_without_a_leader(servers):
    for proxy in (*GATEWAYS, sidecar()):
        # The second case has the proxy's registration and central configuration.
        for failing in ({"dc1"}, {*LISTS}):
            servers.failing = failing
            envoy = await Envoy().connect(Agent(servers, proxy))
            assert "listeners" not in answered(envoy), proxy.kind
            servers.failing = set()
            await servers.changed()
            assert "listeners" in answered(envoy), proxy.kind


@simulated
async def test_no_gateway_is_ready_while_its_services_are_loading(servers):
    delay(servers, lambda method, _: method in LISTS)
    for proxy in GATEWAYS:
        assert (await Envoy().connect(Agent(servers, proxy))).responses == []


@simulated
async def test_a_denied_token_gets_no_response(servers):
    for proxy in GATEWAYS:
        agent = Agent(servers, proxy)
        agent.tokens["envoy"] = Authorizer((), default_allow=False)
        assert (await Envoy().connect(agent)).responses == []


@simulated
async def test_a_transparent_proxy_is_not_ready_without_its_certificate(servers):
    servers.failing = {"ConnectCA.Sign"}
    envoy = await Envoy().connect(Agent(servers, sidecar(Mode="transparent")))
    assert "listeners" not in answered(envoy)
    servers.failing = set()
    await servers.changed()
    assert len(envoy.resources["listeners"]) == 2


@simulated
async def test_a_sidecar_is_not_ready_while_its_intentions_are_loading(servers):
    delay(servers, lambda method, _: method == "Intention.Match")
    envoy = await Envoy().connect(Agent(servers, sidecar("api")))
    assert "listeners" not in answered(envoy)
    await servers.changed()
    assert len(envoy.resources["listeners"]) == 2


@simulated
async def test_a_sidecar_whose_public_listener_fails_gets_its_upstreams(servers):
    servers.instances["db", "dc1"] = [instance("127.0.1.1")]
    invalid = sidecar("db", Config={"envoy_public_listener_json": "{"})
    for proxy, failing in ((invalid, set()), (sidecar("db"), {"Intention.Match"})):
        servers.failing = failing
        envoy = await Envoy().connect(Agent(servers, proxy))
        (name,) = envoy.resources["listeners"]
        assert name.startswith("db:")


@simulated
async def test_a_deeply_nested_public_listener_does_not_stop_the_upstreams(servers):
    servers.instances["db", "dc1"] = [instance("127.0.1.1")]
    # Each interpreter can decode, but not encode, some of these depths.
    for depth in (2_000, 20_000, 30_000, 45_000, 80_000):
        nested = '{"a":' * depth + "1" + "}" * depth
        own = f'{{"name":"own","metadata":{{"filter_metadata":{{"a":{nested}}}}}}}'
        proxy = sidecar("db", Config={"envoy_public_listener_json": own})
        envoy = await Envoy().connect(Agent(servers, proxy))
        assert any(name.startswith("db:") for name in envoy.resources["listeners"])


@simulated
async def test_a_slow_datacenter_does_not_delay_the_public_listener(servers):
    delay(servers, lambda _, args: args.datacenter == "dc2")
    proxy = sidecar({"DestinationName": "api", "Datacenter": "dc2"})
    envoy = await Envoy().connect(Agent(servers, proxy), 1)
    assert [*envoy.resources["listeners"]] == ["public_listener:0.0.0.0:1"]


@simulated
async def test_a_running_sidecar_gets_listeners_while_its_intentions_load(servers):
    servers.instances["db", "dc1"] = [instance("127.0.1.1")]
    envoy = await Envoy().connect(Agent(servers, sidecar()))
    delay(servers, lambda method, _: method == "Intention.Match")
    await envoy.connect(Agent(servers, sidecar("db")))
    assert len(envoy.resources["listeners"]) == 2


@simulated
async def test_an_error_is_not_reported_as_an_empty_list_of_listeners(servers):
    invalid = sidecar(Config={"envoy_public_listener_json": "{"})
    for proxy in (invalid, replace(gateway("mesh"), kind="")):
        assert "listeners" not in answered(await Envoy().connect(Agent(servers, proxy)))


@simulated
async def test_no_listener_lacks_an_extension_whose_inputs_are_loading(servers):
    arguments = {"ProxyType": "connect-proxy", "Listener": "inbound"}
    # An extension that mentions its own service is compared with proxy-defaults.
    lua = {"Name": "builtin/lua", "Arguments": arguments | {"Script": "-- web only"}}
    proxy = sidecar(Config={"protocol": "http"}, EnvoyExtensions=[lua])
    running = await Envoy().connect(Agent(servers, proxy))
    delay(servers, lambda _, args: getattr(args, "kind", "") == "proxy-defaults")
    agent = Agent(servers, proxy)
    await running.connect(agent)
    new = await Envoy().connect(agent)
    assert "listeners" not in answered(new)
    (listener,) = running.resources["listeners"].values()
    assert b"web only" in listener.value
    await servers.changed()
    assert new.resources["listeners"] == running.resources["listeners"]
