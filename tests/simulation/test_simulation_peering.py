"""Peered clusters converge after random writes, cut links, elections and CA changes.

Each cluster has one log. An election stops and restarts the leader's routines while
their proposals are in flight.
"""

import asyncio
from random import Random

import pytest
from endpoints_fakes import run
from peering_world import peered, until
from scale import scaled

from pyconsul.endpoints.peering.exports import local_trust_bundle
from pyconsul.mesh.certificates import make_key
from pyconsul.mesh.settings import Settings
from pyconsul.state import commands
from pyconsul.state.tables.peerings import TRUST_BUNDLES
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.mesh import CAConfiguration
from pyconsul.types.messages import DeregisterRequest

NAMES, NODES, IDS = "abcde", ("n1", "n2", "n3"), ("i1", "i2", "i3", "i4")


async def disturb(random, site, peer, network, exported):
    choice = random.random()
    if choice < 0.45:  # An ID can move to another service.
        status = random.choice(("passing", "warning", "critical"))
        where = random.choice(NAMES), random.choice(NODES), random.choice(IDS)
        site.register(*where, status, port=random.randrange(3))
    elif choice < 0.6:
        request = DeregisterRequest(
            node=random.choice(NODES), service_id=random.choice((*IDS, ""))
        )
        site.apply(commands.encode_deregister(request))
    elif choice < 0.75:
        exported[peer] = random.sample(NAMES + "*", random.randrange(4))
        site.export(peer, "stable", *exported[peer])
    elif choice < 0.82:
        network.is_down = random.random() < 0.3
        network.cut()
    elif choice < 0.86:
        network.silence(random.random() < 0.5)
    elif choice < 0.93:
        site.log.lead(False)
        await asyncio.sleep(random.choice((0, 0.01, 2)))
        site.log.lead(True)
    elif choice < 0.97:
        site.log.failures = 1
    else:
        site.log.failures = 0
        config = {"PrivateKey": make_key(Settings())}
        await site.server.ca.configure(
            CAConfiguration(provider="consul", config=config)
        )


@pytest.mark.parametrize("seed", range(scaled(3, 500, quick=1)))
def test_peers_converge(seed):
    async def main():
        random = Random(seed)
        east, west, network = await peered(seed)
        sides = [(east, "west", west, "east"), (west, "east", east, "west")]
        exported = {"west": [], "east": []}
        for site, peer, _, _ in sides:
            site.register("stable", "stable-node")
            site.export(peer, "stable")
        await until(lambda: west.instances("east") and east.instances("west"))

        def has_converged(site, peer, other, name):
            names = exported[peer]
            wanted = {
                row
                for row in site.instances()
                if "*" in names or row[0] in (*names, "stable")
            }
            nodes = {
                row.record.node for row in other.state.nodes(None, Scope(name)).value
            }
            bundle = other.state.table(TRUST_BUNDLES).find(name)
            return (
                other.instances(name) == wanted
                and nodes == {row[1] for row in wanted}
                and bundle.root_pems == local_trust_bundle(site.state).value.root_pems
            )

        for _ in range(4):
            for _ in range(40):
                site, peer, other, name = random.choice(sides)
                await disturb(random, site, peer, network, exported)
                await asyncio.sleep(random.choice((0, 0, 0.005, 0.05, 0.5, 20)))
                assert any(row[0] == "stable" for row in other.instances(name))
            network.is_down = False
            network.silence(False)
            await until(lambda: all(has_converged(*side) for side in sides))
        for site in (east, west):
            site.server.stop()

    run(main)
