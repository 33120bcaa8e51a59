"""A new proxy waits for its whole configuration, but not for a slow query."""

from __future__ import annotations

import asyncio

from xds_fakes import Agent, Envoy, cluster, envoy_of, instance, sidecar, simulated

from pyconsul.agent.xds.streams import FIRST_RESPONSE_S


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
async def test_a_slow_local_query_delays_them_only_until_the_timeout(servers):
    never_answer(servers, lambda method, _: method == "Health.ServiceNodes")
    envoy = await envoy_of(servers, sidecar("api"))
    assert not envoy.responses
    await asyncio.sleep(FIRST_RESPONSE_S)
    assert has_public_listener(envoy)


@simulated
async def test_a_deleted_token_ends_a_stream_that_still_waits(servers):
    never_answer(servers, lambda method, _: method == "Health.ServiceNodes")
    agent = Agent(servers, sidecar("api"))
    envoy = await Envoy().connect(agent, 1)
    del agent.tokens["envoy"]
    await asyncio.sleep(2)
    assert envoy.outcome is not None
    await asyncio.sleep(FIRST_RESPONSE_S)
    assert not envoy.responses
