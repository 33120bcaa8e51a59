"""A slow query delays only the resources that need its result."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from xds_fakes import Agent, cluster, envoy_of, gateway, instance, sidecar, simulated

from pyconsul.mesh.envoy import gateways
from pyconsul.types.config_entries import GatewayService


def never_answer(servers, matches):
    call = servers.call
    servers.call = lambda method, args: (
        asyncio.Future() if matches(method, args) else call(method, args)
    )


def has_public_listener(envoy):
    return any(name.startswith("public") for name in envoy.resources["listeners"])


@simulated
async def test_an_unreachable_datacenter_does_not_delay_the_other_resources(servers):
    servers.instances["api", "dc1"] = [instance("10.0.0.1")]
    never_answer(servers, lambda _, args: args.datacenter == "dc2")
    far = {"DestinationName": "db", "Datacenter": "dc2"}
    envoy = await envoy_of(servers, sidecar("api", far))
    assert has_public_listener(envoy)
    assert envoy.hosts(cluster("api")) == [["10.0.0.1"]]


@simulated
async def test_a_slow_prepared_query_does_not_delay_the_other_resources(servers):
    never_answer(servers, lambda method, _: method == "PreparedQuery.Execute")
    query = {"DestinationName": "db", "DestinationType": "prepared_query"}
    assert has_public_listener(await envoy_of(servers, sidecar(query)))


@simulated
async def test_a_slow_local_upstream_does_not_delay_the_other_resources(servers):
    servers.instances["api", "dc1"] = [instance("10.0.0.1")]
    never_answer(servers, lambda _, args: getattr(args, "name", "") == "db")
    envoy = await envoy_of(servers, sidecar("api", "db"))
    assert has_public_listener(envoy)
    assert any(
        "tls_certificate" in envoy.get("secrets", name)
        for name in envoy.resources["secrets"]
    )
    assert envoy.hosts(cluster("api")) == [["10.0.0.1"]]


@simulated
async def test_a_reconnected_envoy_gets_endpoints_before_its_new_certificate(servers):
    servers.instances["api", "dc1"] = [instance("10.0.0.1")]
    envoy = await envoy_of(servers, sidecar("api"))
    servers.instances["api", "dc1"] = [instance("10.0.0.2")]
    never_answer(servers, lambda method, _: method == "ConnectCA.Sign")
    await envoy.connect(Agent(servers, sidecar("api")), 1)
    assert envoy.hosts(cluster("api")) == [["10.0.0.2"]]


@simulated
async def test_a_terminating_gateway_builds_each_chain_only_a_few_times(servers):
    count, call, signed = 150, servers.call, []
    servers.gateway_services = [GatewayService(service=f"s{n}") for n in range(count)]

    async def sign(method, args):
        signed.append(args)
        await asyncio.sleep(len(signed) / 10)  # The CA has a rate limit.
        return call(method, args)

    servers.call = lambda method, args: (
        asyncio.ensure_future(sign(method, args))
        if method == "ConnectCA.Sign"
        else call(method, args)
    )

    async def directly(function, *args):
        return function(*args)

    build = gateways._service_chains
    with (
        patch("asyncio.to_thread", directly),
        patch.object(gateways, "_service_chains", side_effect=build) as builds,
    ):
        envoy = await envoy_of(servers, gateway("terminating"))
        assert 50 <= len(signed) <= 60  # Others also need the CA's queue.
        await asyncio.sleep(60)
    chains = envoy.get("listeners", "default:0.0.0.0:1")["filter_chains"]
    assert len(chains) == count + 1
    assert builds.call_count < 15 * count
