"""Mesh gateways between datacenters are known to all of them."""

from __future__ import annotations

import asyncio
from functools import partial

import jumping_time
import polling
from endpoints_fakes import Cluster

from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.state.tables.declared import FEDERATION_STATES
from pyconsul.types.mesh import FederationState, FederationStateRequest
from pyconsul.types.messages import DCSpecificRequest, RegisterRequest
from pyconsul.types.records import HealthCheck, NodeService


def gateway(name, **meta):
    service = NodeService(
        id=name, service=name, port=443, kind="mesh-gateway", meta=meta or None
    )
    return RegisterRequest(node="n", address="10.0.0.1", service=service)


async def told(cluster, index):
    """Return the names of the gateways, once they are others than before."""
    asked = DCSpecificRequest(min_query_index=index)
    reply = cluster.server.call("FederationState.ListMeshGateways", asked)
    reply = await reply if isinstance(reply, asyncio.Future) else reply
    names = [one.service.service for one in reply.value.get("dc1", ())]
    return names, reply.index


def test_the_leader_tells_of_those_that_are_for_it():
    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True))
        cluster.log.lead(True)
        for args in (
            gateway("inner"),
            gateway("outer", **{"consul-wan-federation": "1"}),
        ):
            done = cluster.server.call("Catalog.Register", args)
            if isinstance(done, asyncio.Future):
                await done
        names, index = await told(cluster, 1)
        assert names == ["outer"]
        done = cluster.server.call("Catalog.Register", gateway("outer"))
        if isinstance(done, asyncio.Future):
            await done
        assert (await told(cluster, index))[0] == []
        assert len(cluster.state.table(FEDERATION_STATES).all()) == 1
        cluster.log.lead(False)

    asyncio.run(main())


async def settled(cluster, method, args):
    reply = cluster.server.call(method, args)
    if isinstance(reply, asyncio.Future):
        await reply


until = partial(polling.until_async, seconds=10)


def test_changes_within_the_sync_interval_are_published_together(monkeypatch):
    # The CA creates its root in a thread, which virtual time cannot wait for.
    monkeypatch.setattr(CAManager, "start", lambda _: None)

    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True), federation_sync_s=5)
        cluster.log.lead(True)
        counts = []
        for name in "abc":
            wan = gateway(name, **{"consul-wan-federation": "1"})
            await settled(cluster, "Catalog.Register", wan)
            await asyncio.sleep(2)
            counts.append(len(cluster.server.gateways.directory.published("dc1")))
        assert counts == [1, 1, 3]
        cluster.log.lead(False)

    jumping_time.run(main)


def test_the_state_follows_health_and_is_restored_and_pruned(monkeypatch):
    monkeypatch.setattr("pyconsul.endpoints.federation.gateway_sync.PRUNE_S", 0.01)

    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True))
        cluster.log.lead(True)
        directory = cluster.server.gateways.directory
        outer = gateway("outer", **{"consul-wan-federation": "1"})
        await settled(cluster, "Catalog.Register", outer)
        address = [("10.0.0.1", 443)]
        for status, usable in (("critical", []), ("warning", address)):
            await until(lambda usable=usable: directory.wan_addresses("dc1") != usable)
            check = HealthCheck(
                node="n", check_id="c", name="c", service_id="outer", status=status
            )
            args = RegisterRequest(node="n", address="10.0.0.1", check=check)
            await settled(cluster, "Catalog.Register", args)
            assert directory.local_addresses() == usable
            await until(lambda usable=usable: directory.wan_addresses("dc1") == usable)

        for op, name in (("delete", "dc1"), ("upsert", "left")):
            args = FederationStateRequest(op=op, state=FederationState(datacenter=name))
            await settled(cluster, "FederationState.Apply", args)
        table = cluster.state.table(FEDERATION_STATES)
        await until(lambda: [state.datacenter for state in table.all()] == ["dc1"])
        assert directory.wan_addresses("dc1") == address
        cluster.log.lead(False)

    asyncio.run(main())
