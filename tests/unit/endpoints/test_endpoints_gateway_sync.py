"""Mesh gateways between datacenters are known to all of them."""

from __future__ import annotations

import asyncio

from endpoints_fakes import Cluster

from pyconsul.endpoints.context import ConnectOptions
from pyconsul.state.tables.declared import FEDERATION_STATES
from pyconsul.types.messages import DCSpecificRequest, RegisterRequest
from pyconsul.types.records import NodeService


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
