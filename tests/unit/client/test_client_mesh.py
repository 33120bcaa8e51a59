"""Where connections of the mesh go, and whom they find."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from pyconsul_client.mesh.identity import PeerError, check_peer
from pyconsul_client.mesh.routes import Chain, every_target, targets
from pyconsul_client.mesh.upstream import Upstream
from pyconsul_client.records import AgentService, CatalogNode, ServiceEntry


def resolver(service, *, failover=()):
    found = {"Target": f"{service}.default.dc1", "ConnectTimeout": "2s"}
    if failover:
        found["Failover"] = {"Targets": list(failover)}
    return {"Type": "resolver", "Resolver": found}


def chain(start, **nodes):
    names = ("web.default.dc1", "api.default.dc1", "api.default.dc2")
    made = {}
    for name in names:
        service, _, datacenter = name.split(".")
        made[name] = {
            "Service": service,
            "Datacenter": datacenter,
            "SNI": name,
            "Subset": {"Filter": "v==1"} if service == "web" else {},
            "MeshGateway": {"Mode": "local"} if datacenter == "dc2" else {},
        }
    return msgspec.convert({"StartNode": start, "Nodes": nodes, "Targets": made}, Chain)


def test_a_router_ends_at_its_last_route_and_a_splitter_splits_connections():
    found = chain(
        "router",
        router={"Type": "router", "Routes": [{"NextNode": "a"}, {"NextNode": "split"}]},
        split={
            "Type": "splitter",
            "Splits": [
                {"Weight": 90, "NextNode": "w"},
                {"Weight": 10, "NextNode": "a"},
            ],
        },
        w=resolver("web"),
        a=resolver("api"),
    )
    goes = [
        targets(found, "dc1", lambda at=at: at)[0].service for at in (0, 0.89, 0.91)
    ]
    assert goes == ["web", "web", "api"]
    assert {one.service for one in every_target(found, "dc1")} == {"web", "api"}


def test_failover_comes_after_and_gateways_stand_before_other_datacenters():
    found = chain("a", a=resolver("api", failover=["api.default.dc2"]))
    near, far = targets(found, "dc1", lambda: 0.5)
    assert near.query("dc1").target() == "/v1/health/connect/api?dc=dc1"
    assert (near.connect_s, near.gateways, far.gateways) == (2.0, "", "local")
    assert (
        far.query("dc1").target() == "/v1/health/service/mesh-gateway?dc=dc1&passing=1"
    )
    _, far = targets(found, "dc1", lambda: 0.5, "remote")
    assert far.query("dc1").target().endswith("/mesh-gateway?dc=dc2&passing=1")


class Answers:
    """Stands for ``Followed``: answers by path, and who wants to know."""

    def __init__(self, **answers):
        self.answers = answers
        self.wanted = {}

    def _answer(self, query):
        return self.answers.get(query.path.rpartition("/")[2].replace("-", "_"))

    def data(self, query):
        return self._answer(query) if query in self.wanted else None

    async def first(self, query):
        return self._answer(query)

    def follow(self, query, changed):
        assert query not in self.wanted
        self.wanted[query] = changed
        if self._answer(query) is not None:
            changed()

    def unfollow(self, query, changed):
        assert self.wanted.pop(query, changed) == changed

    def change(self, **answers):
        self.answers |= answers
        for changed in list(self.wanted.values()):
            changed()

    def paths(self):
        return sorted(query.path.rpartition("/")[2] for query in self.wanted)


def test_gateways_are_found_by_kind_while_none_has_the_usual_name():
    def gateway(address):
        service = AgentService(service="any", address=address, port=443)
        return [ServiceEntry(node=CatalogNode(datacenter="dc1"), service=service)]

    found = {
        "StartNode": "a",
        "Nodes": {"a": resolver("api")},
        "Targets": {
            "api.default.dc1": {
                "Service": "api",
                "Datacenter": "dc2",
                "MeshGateway": {"Mode": "local"},
            }
        },
    }
    summaries = [{"Name": "edge", "Kind": "mesh-gateway"}, {"Name": "web"}]
    followed = Answers(
        api={"Chain": found}, mesh_gateway=[], services=summaries, edge=gateway("e")
    )
    upstream = Upstream(followed, "api", "dc1")
    asyncio.run(upstream.start())
    assert [place.host for place in upstream.candidates()] == ["e"]
    # Nobody looks through the catalog while a gateway is known.
    assert followed.paths() == ["api", "edge", "mesh-gateway"]
    followed.change(edge=[])
    assert "services" in followed.paths()
    assert upstream.candidates() == []
    followed.change(mesh_gateway=gateway("usual"))
    assert [place.host for place in upstream.candidates()] == ["usual"]
    upstream.stop()
    assert not followed.wanted


@pytest.mark.parametrize("service", ["API", "api"])
def test_a_peer_has_to_be_the_wanted_service(service):
    uri = "spiffe://x.consul/ns/default/dc/dc1/svc/api"
    check_peer(uri, service, "dc1")
    for wanted in (("web", "dc1"), ("api", "dc2")):
        with pytest.raises(PeerError, match="peer certificate mismatch got spiffe://x"):
            check_peer(uri, *wanted)
    with pytest.raises(PeerError):
        check_peer("", service, "dc1")
