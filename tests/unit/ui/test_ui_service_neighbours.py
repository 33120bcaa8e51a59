"""A service's page gets the same facts from its neighbours as from the catalog."""

from random import Random
from types import SimpleNamespace

import pytest
from endpoints_fakes import Cluster, run
from scale import scaled

from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.state.service_neighbours import read_neighbours
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.records import NodeService
from pyconsul.ui.models.health import services, upstreams_by_service

NAMES = ["a", "A", "b", "c", "d", "e", "a-proxy", "b-proxy"]


def facts(rows, authz, name):
    rows = [row for row in rows if can_read_instance(authz, row.record)]
    by_name = services(rows)
    called = upstreams_by_service(by_name)
    callers = [caller for caller, some in called.items() if name in some]
    return [row.record for row in rows if row.record.service.service == name], [
        (each, [(one.row, one.sidecar) for one in by_name[each].instances])
        for each in (name, *callers, *called.get(name, ()))
        if each in by_name
    ]


def random_services(random):
    for own in random.sample(NAMES[:6], 3):
        if random.random() < 0.8:
            yield NodeService(id=own.lower(), service=own)
        for number in range(random.choice([0, 1, 1, 2])):
            proxy = {
                "DestinationServiceID": own.lower(),
                "DestinationServiceName": random.choice([own, own, own, "c"]),
                "Upstreams": [
                    {"DestinationName": random.choice(NAMES), "LocalBindPort": 1}
                ],
            }
            yield NodeService(
                kind="connect-proxy",
                id=f"{own}-proxy-{number}",
                service=random.choice([f"{own}-proxy", "a-proxy"]),
                port=2,
                proxy=proxy,
            )


@pytest.mark.parametrize("seed", range(scaled(60, 2000)))
def test_the_neighbours_give_the_same_instances_callers_and_upstreams(seed):
    random = Random(seed)
    hidden = random.choice(["", "n1", "b", "b-proxy"]).__ne__
    authz = SimpleNamespace(allows_all=False, node_read=hidden, service_read=hidden)

    async def main():
        cluster = Cluster()
        for node in "n1", "n2", "n3":
            for service in random_services(random):
                request = RegisterRequest(
                    node=node, address="127.0.0.1", service=service
                )
                await cluster.ask("Catalog.Register", request)
        every = cluster.state.service_dump().value
        for name in NAMES:
            rows = read_neighbours(cluster.state.catalog(LOCAL), name, authz).value
            assert facts(rows, authz, name) == facts(every, authz, name), name

    run(main)
