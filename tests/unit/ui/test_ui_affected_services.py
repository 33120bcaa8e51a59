"""The overview gets the same facts from the affected instances as from the catalog."""

from random import Random
from types import SimpleNamespace

import pytest
from endpoints_fakes import Cluster, run
from rpc_arguments import args_reader
from scale import scaled

from pyconsul.endpoints.catalog import can_read_instance
from pyconsul.lib.timeslice import LazyValue, run_to_end
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.state.affected_instances import affected_dump
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.messages import DCSpecificRequest, RegisterRequest
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul.ui.models.failure_causes import causes
from pyconsul.ui.models.health import Impact, services

AFFECTED = DCSpecificRequest(only_affected=True)


async def register(cluster, node, service=None, status="passing"):
    own = service.id if service else ""
    check = HealthCheck(node=node, check_id=f"c{own}", service_id=own, status=status)
    request = RegisterRequest(
        node=node, address="127.0.0.1", service=service, check=check
    )
    await cluster.ask("Catalog.Register", request)


def sidecar(name, destination):
    proxy = {"DestinationServiceID": name, "DestinationServiceName": destination}
    own = f"{name}-sidecar-proxy"
    return NodeService(kind="connect-proxy", id=own, service=own, port=1, proxy=proxy)


def facts(rows, failing):
    found = services(rows)
    impacts = {
        name: (one.impact, one.states[-1] == "maintenance")
        for name, one in found.items()
        if one.impact != Impact.NONE
    }
    return impacts, causes(failing, found)


@pytest.mark.parametrize("seed", range(scaled(40, 1000)))
def test_the_affected_instances_give_the_same_impacts_and_causes(seed):
    random = Random(seed)
    statuses = ["passing"] * random.choice([2, 12]) + ["critical", "warning"]
    hidden = random.choice(["", "n1", "a", "b-sidecar-proxy"]).__ne__
    authz = SimpleNamespace(allows_all=False, node_read=hidden, service_read=hidden)

    async def main():
        cluster = Cluster()
        for node in "n1", "n2", "n3":
            await register(cluster, node, None, random.choice(statuses))
            for name in "abcd":
                proxy = sidecar(name, random.choice([name, name, "other"]))
                for service in NodeService(id=name, service=name), proxy:
                    if random.random() < 0.6:
                        await register(cluster, node, service, random.choice(statuses))
        state = cluster.state
        checks = state.checks_not_passing(None, LOCAL).value
        dump = run_to_end(affected_dump(state.catalog(LOCAL), checks, authz))
        every = state.service_dump().value
        every = [row for row in every if can_read_instance(authz, row.record)]
        failing = [row.record for row in checks]
        failing = [
            c for c in failing if hidden(c.node) and hidden(c.service_name or "-")
        ]
        assert dump.service_count == len(services(every))
        assert facts(dump.rows, failing) == facts(every, failing)

    run(main)


def test_a_client_agent_receives_two_of_600_instances():
    async def main():
        cluster = Cluster()
        for number in range(600):
            service = NodeService(id="s", service=f"s{number % 3}")
            status = "passing" if number else "critical"
            await register(cluster, f"n{number}", service, status)
        codec = METHODS["Internal.ServiceDump"]
        args = args_reader(codec)(unpack(pack(codec.args_to_plain(AFFECTED))))
        plain = codec.reply_to_plain(
            await cluster.ask("Internal.ServiceDump", args), args
        )
        dump = codec.reply_from_plain(unpack(pack(plain)), args).value
        assert (len(dump.rows), dump.service_count) == (2, 3)

        # The whole catalog is read in time slices.
        for read in cluster.state.service_dump(), cluster.state.node_dump():
            assert isinstance(read.value, LazyValue)
        whole = await cluster.ask("Internal.ServiceDump", DCSpecificRequest())
        nodes = await cluster.ask("Internal.NodeDump", DCSpecificRequest())
        assert len(whole.value.rows) == len(nodes.value) == 600

    run(main)
