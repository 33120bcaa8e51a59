"""Coordinates, the Raft configuration, prepared queries, UI data and page."""

from __future__ import annotations

import asyncio
import json

import pytest
from http_fakes import FakeCaller, ask, make_http_app, opened

from pyconsul.http.bodies.encoding import stored_service_dict
from pyconsul.http.routes.ui.data import summaries
from pyconsul.http.routing import Response
from pyconsul.types.coordinates import Coordinate, DatacenterMap, RttStats, origin
from pyconsul.types.errors import BadRequestError, ConsulError, NotFoundError
from pyconsul.types.internal import NodeInfo, RaftConfiguration, RaftServer
from pyconsul.types.messages import QuerySource, Reply, Row
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    QueryDns,
    QueryResult,
    ServiceQuery,
)
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService


def instance(service_id: str, status: str) -> Row:
    node = Node(node="n1", datacenter="dc1", meta={"external-source": "k8s"})
    service = NodeService(id=service_id, service="web", tags=[service_id])
    checks = [
        HealthCheck(node="n1", check_id="serfHealth", status="passing"),
        HealthCheck(node="n1", check_id=service_id, service_id="x", status=status),
    ]
    return Row(CheckServiceNode(node=node, service=service, checks=checks))


def test_coordinates() -> None:
    caller = FakeCaller()
    found = [Coordinate(node="a", coord=origin()), Coordinate(node="a", segment="s")]
    caller.answers["Coordinate.ListNodes"] = Reply(found, 7)
    caller.answers["Coordinate.Node"] = Reply([], 7)
    caller.answers["Coordinate.ListDatacenters"] = Reply(
        [DatacenterMap(datacenter="dc1", coordinates=found[:1])]
    )
    caller.answers["Coordinate.Update"] = Reply(True)
    app = make_http_app(caller)
    answer = ask(app, "GET /v1/coordinate/nodes?segment=")
    assert [one["Segment"] for one in json.loads(answer.body)] == [""]
    assert b"X-Consul-Index: 7\r\n" in answer.headers
    assert len(json.loads(ask(app, "GET /v1/coordinate/nodes").body)) == 2
    unknown = ask(app, "GET /v1/coordinate/node/b")
    assert (unknown.status, unknown.body) == (404, b"")
    (area,) = json.loads(ask(app, "GET /v1/coordinate/datacenters").body)
    assert (area["AreaID"], area["Coordinates"][0]["Coord"]["Error"]) == ("wan", 1.5)
    body = b'{"Node": "a", "Coord": {"Vec": [1, 0.5], "Height": 2}}'
    assert ask(app, "PUT /v1/coordinate/update", body).status == 200
    sent = caller.calls[-1][1]
    assert (sent.coord.vec, sent.coord.height) == ([1.0, 0.5], 2.0)
    bad = ask(app, "PUT /v1/coordinate/update", b'{"Coord": {"Vec": ["x"]}}')
    assert bad.status == 400


def test_the_round_trip_of_two_servers_is_that_of_whoever_measured_it() -> None:
    caller = FakeCaller()
    place = [Coordinate(node="s", coord=origin())]
    servers = [
        DatacenterMap(datacenter=name, coordinates=place) for name in ("dc1", "b")
    ]
    caller.answers["Coordinate.ListDatacenters"] = Reply(servers)
    trips = RttStats(samples=100, median=0.02, p99=0.05)
    caller.answers["Coordinate.RoundTrips"] = Reply(trips)
    app = make_http_app(caller)

    async def asked(query: str) -> Response:
        path = f"GET /v1/coordinate/round-trip?{query}"
        answer = app.handle(opened(app, path))
        return answer if isinstance(answer, Response) else await answer

    async def main() -> None:
        found = json.loads((await asked("from=s.dc1&to=S.b")).body)
        calls = [args for method, args in caller.calls if "RoundTrips" in method]
        assert [(one.datacenter, one.peer) for one in calls] == [
            ("dc1", "S.b"),
            ("b", "s.dc1"),
        ]
        assert found["Estimate"] == pytest.approx(2e-5)
        assert (found["Median"], found["P99"], found["Samples"]) == (0.02, 0.05, 100)
        assert found["MeasuredBy"] == "s.dc1"
        caller.answers["Coordinate.RoundTrips"] = ConsulError("can't find method")
        found = json.loads((await asked("from=s.dc1&to=s.b")).body)
        assert (found["P99"], found["Samples"], found["MeasuredBy"]) == (None, 0, "")
        with pytest.raises(NotFoundError, match=r"s\.c"):
            await asked("from=s.dc1&to=s.c")
        with pytest.raises(BadRequestError, match="to=NODE"):
            await asked("from=s.dc1")

    asyncio.run(main())


def test_coordinates_that_are_disabled() -> None:
    refused = ask(make_http_app(disable_coordinates=True), "GET /v1/coordinate/nodes")
    assert (refused.status, refused.body) == (401, b"Coordinate support disabled")


def test_raft_configuration() -> None:
    caller = FakeCaller()
    server = RaftServer(
        id="i",
        node="n1",
        address="10.0.0.1:8300",
        leader=True,
        protocol_version="3",
        voter=True,
    )
    caller.answers["Operator.RaftGetConfiguration"] = Reply(
        RaftConfiguration(servers=[server], index=4), 1
    )
    answer = ask(make_http_app(caller), "GET /v1/operator/raft/configuration")
    assert json.loads(answer.body) == {
        "Servers": [
            {
                "ID": "i",
                "Node": "n1",
                "Address": "10.0.0.1:8300",
                "Leader": True,
                "ProtocolVersion": "3",
                "Voter": True,
                "LastIndex": 0,
            }
        ],
        "Index": 4,
    }
    assert b"X-Consul-Index" not in answer.headers


def test_summaries_count_a_nodes_checks_once() -> None:
    (summary,) = summaries([instance("a", "warning"), instance("b", "critical")])
    assert summary["Nodes"] == ["n1"]
    assert summary["Tags"] == ["a", "b"]
    assert summary["ExternalSources"] == ["k8s"]
    counts = ("InstanceCount", "ChecksPassing", "ChecksWarning", "ChecksCritical")
    assert [summary[name] for name in counts] == [2, 1, 1, 1]


def test_summaries_are_sorted() -> None:
    (summary,) = summaries([instance("b", "passing"), instance("a", "passing")])
    assert summary["Tags"] == ["a", "b"]


def test_tags_that_were_not_given_are_null_in_queries_and_the_ui() -> None:
    caller = FakeCaller()
    service = NodeService(id="web", service="web")
    check = HealthCheck(node="n1", check_id="c", status="passing")
    found = CheckServiceNode(node=Node(node="n1"), service=service, checks=[check])
    result = QueryResult(service="web", nodes=[found], dns=QueryDns(), datacenter="dc1")
    caller.answers["PreparedQuery.Execute"] = Reply(result, 1)
    info = NodeInfo(node="n1", services=[service], checks=[check])
    caller.answers["Internal.NodeDump"] = Reply([info], 1)
    caller.answers["Health.ServiceNodes"] = Reply([Row(found)], 1)
    app = make_http_app(caller)
    (row,) = json.loads(ask(app, "GET /v1/query/web/execute").body)["Nodes"]
    assert (row["Service"]["Tags"], row["Checks"][0]["ServiceTags"]) == (None, None)
    (node,) = json.loads(ask(app, "GET /v1/internal/ui/nodes").body)
    assert node["Services"][0]["Tags"] is None
    assert node["Checks"][0]["ServiceTags"] is None
    (row,) = json.loads(ask(app, "GET /v1/health/service/web").body)
    assert (row["Service"]["Tags"], row["Checks"][0]["ServiceTags"]) == ([], [])


def test_ui_nodes() -> None:
    caller = FakeCaller()
    info = NodeInfo(node="n1", services=[NodeService(id="w", service="web")])
    caller.answers["Internal.NodeDump"] = Reply([info], 3)
    caller.answers["Internal.NodeInfo"] = Reply([], 3)
    app = make_http_app(caller)
    (view,) = json.loads(ask(app, "GET /v1/internal/ui/nodes").body)
    assert (view["Node"], view["Services"][0]["ID"]) == ("n1", "w")
    assert ask(app, "GET /v1/internal/ui/node/n2").status == 404
    assert ask(app, "GET /v1/internal/ui/node/").status == 400


def test_queries() -> None:
    caller = FakeCaller()
    query = PreparedQuery(id="q", name="web", service=ServiceQuery(service="web"))
    caller.answers["PreparedQuery.Apply"] = Reply("q")
    caller.answers["PreparedQuery.Get"] = Reply([], 4)
    caller.answers["PreparedQuery.List"] = Reply([query], 4)
    app = make_http_app(caller)
    body = b'{"Name": "web", "Service": {"Service": "web", "Tags": ["!a"]}}'
    assert json.loads(ask(app, "POST /v1/query", body).body) == {"ID": "q"}
    assert caller.calls[-1][1].query.service.tags == ["!a"]
    assert ask(app, "PUT /v1/query/id1", body).body == b""
    assert caller.calls[-1][1].query.id == "id1"
    bad = ask(app, "POST /v1/query", b'{"name": "x", "snake_case": 1}')
    assert (bad.status, bad.body[:22]) == (400, b"Request decode failed:")
    missing = ask(app, "GET /v1/query/id1")
    assert (missing.status, missing.body) == (404, b"Query not found")
    (view,) = json.loads(ask(app, "GET /v1/query").body)
    assert view["Service"]["Failover"] == {
        "NearestN": 0,
        "Datacenters": None,
        "Targets": None,
    }
    refused = ask(app, "DELETE /v1/query/web/execute")
    assert (refused.status, refused.headers) == (405, b"Allow: GET\r\n")
    caller.answers["PreparedQuery.Execute"] = Reply(None, 1)
    for line, name in (("web", "web"), ("a/b", "a/b"), ("", "execute")):
        path = f"{line}/execute" if line else "execute"
        none = ask(app, f"GET /v1/query/{path}")
        assert (none.status, none.body) == (404, b"Query not found")
        assert b"X-Consul-Effective-Consistency: leader\r\n" in none.headers
        assert caller.calls[-1][1].query_id_or_name == name
    limit = ask(app, "GET /v1/query/web/execute?limit=x")
    assert limit.status == 500
    assert limit.body.startswith(b"Bad limit: ")


@pytest.mark.parametrize(
    ("path", "method"),
    [
        ("catalog/nodes", "Catalog.ListNodes"),
        ("catalog/service/web", "Catalog.ServiceNodes"),
        ("catalog/connect/web", "Catalog.ServiceNodes"),
        ("health/service/web", "Health.ServiceNodes"),
        ("health/connect/web", "Health.ServiceNodes"),
        ("health/checks/web", "Health.ServiceChecks"),
        ("health/state/any", "Health.ChecksInState"),
    ],
)
def test_near_travels_in_the_request(path: str, method: str) -> None:
    caller = FakeCaller()
    caller.answers[method] = Reply([], 4)
    app = make_http_app(caller, segment="alpha")
    for near, node in (("?near=n9", "n9"), ("?near=_agent", "node1"), ("", "")):
        assert ask(app, f"GET /v1/{path}{near}").status == 200
        source = caller.calls[-1][1].source
        assert source.node == node
        assert (source.segment, source.datacenter) == (
            ("alpha", "dc1") if near else ("", "")
        )


def test_where_an_executed_query_comes_from() -> None:
    caller = FakeCaller()
    caller.answers["PreparedQuery.Execute"] = Reply(None, 1)
    app = make_http_app(caller, segment="alpha")
    for forwarded, remote, ip in (
        (b"", "10.0.0.9", "10.0.0.9"),
        (b"", "fe80::1%eth0", "fe80::1"),
        (b"192.0.2.7, 10.0.0.1", "10.0.0.9", "192.0.2.7"),
        (b"unknown, 10.0.0.1", "10.0.0.9", "10.0.0.9"),
    ):
        headers = {b"x-forwarded-for": forwarded} if forwarded else {}
        line = "GET /v1/query/q/execute?near=_ip&dc=dc1"
        assert ask(app, line, headers=headers, remote=remote).status == 404
        args = caller.calls[-1][1]
        assert args.source == QuerySource(
            datacenter="dc1", segment="alpha", node="_ip", ip=ip
        )
        assert args.agent == QuerySource(
            datacenter="dc1", segment="alpha", node="node1"
        )


@pytest.mark.parametrize("pretty", ["", "?pretty"])
def test_nodes_of_the_ui_are_whole_however_many_services_they_have(pretty: str) -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    many = [NodeService(id=f"s{number}", service="web") for number in range(40)]
    infos = [
        NodeInfo(node="empty"),
        NodeInfo(node="one", services=many[:1], checks=[HealthCheck(check_id="c")]),
        NodeInfo(node="many", services=many),
    ]
    caller.answers["Internal.NodeDump"] = Reply(infos, 7)
    found = json.loads(ask(app, "GET /v1/internal/ui/nodes" + pretty).body)
    assert [one["Node"] for one in found] == ["empty", "one", "many"]
    assert (found[0]["Services"], found[0]["Checks"]) == ([], [])
    assert found[1]["Services"] == [stored_service_dict(many[0])]
    assert [check["CheckID"] for check in found[1]["Checks"]] == ["c"]
    assert [one["ID"] for one in found[2]["Services"]] == [one.id for one in many]
    caller.answers["Internal.NodeInfo"] = Reply(infos[1:2], 7)
    assert json.loads(ask(app, "GET /v1/internal/ui/node/one").body) == found[1]
