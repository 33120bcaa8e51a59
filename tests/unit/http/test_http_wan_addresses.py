"""``translate_wan_addrs``: what another datacenter's answers look like."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.types.messages import Reply, Row
from pyconsul.types.prepared_queries import QueryDns, QueryResult
from pyconsul.types.records import (
    CheckServiceNode,
    Node,
    NodeService,
    NodeServices,
    ServiceAddress,
    ServiceInstance,
)
from pyconsul.types.tagged_addresses import wan_node, wan_service

NODE = Node(
    node="far",
    address="10.0.0.9",
    datacenter="dc2",
    tagged_addresses={"lan": "10.0.0.9", "wan": "198.51.100.9"},
)
SERVICE = NodeService(
    id="db",
    service="db",
    address="10.0.0.10",
    port=5432,
    tagged_addresses={"wan": ServiceAddress(address="198.51.100.10", port=443)},
)
CHECKED = CheckServiceNode(node=NODE, service=SERVICE, checks=[])


class Far:
    """Answers as a server of dc2 would."""

    def call(self, method: str, args: Any) -> Reply:
        value: Any = {
            "Catalog.ListNodes": lambda: [Row(NODE)],
            "Catalog.ServiceNodes": lambda: [
                Row(ServiceInstance(node=NODE, service=SERVICE))
            ],
            "Catalog.NodeServices": lambda: NodeServices(node=NODE, services=[SERVICE]),
            "Catalog.NodeServiceList": lambda: NodeServices(
                node=NODE, services=[SERVICE]
            ),
            "Health.ServiceNodes": lambda: [Row(CHECKED)],
            "PreparedQuery.Execute": lambda: QueryResult(
                service="db",
                nodes=[CHECKED],
                dns=QueryDns(),
                datacenter="" if args.query_id_or_name == "peer" else "dc2",
                peer_name="east" if args.query_id_or_name == "peer" else "",
            ),
        }[method]()
        return Reply(value, 1)


def ask(target: str, *, translate: bool) -> tuple[Any, bytes]:
    options = HttpOptions(datacenter="dc1", translate_wan_addrs=translate)
    app = HttpApp(Far(), build_routes(options), options)
    request = app.open("GET", target.encode(), {})
    answer = app.handle(request)
    assert isinstance(answer, Response)
    return json.loads(answer.body), app.render(request, answer)[0]


CASES: list[tuple[str, Callable[[Any], list[Any]], list[Any]]] = [
    ("/v1/catalog/nodes", lambda r: [r[0]["Address"]], ["198.51.100.9"]),
    (
        "/v1/catalog/service/db",
        lambda r: [r[0]["Address"], r[0]["ServiceAddress"], r[0]["ServicePort"]],
        ["198.51.100.9", "198.51.100.10", 443],
    ),
    (
        "/v1/catalog/node/far",
        lambda r: [r["Node"]["Address"], r["Services"]["db"]["Port"]],
        ["198.51.100.9", 443],
    ),
    (
        "/v1/catalog/node-services/far",
        lambda r: [r["Node"]["Address"], r["Services"][0]["Address"]],
        ["198.51.100.9", "198.51.100.10"],
    ),
    (
        "/v1/health/service/db",
        lambda r: [r[0]["Node"]["Address"], r[0]["Service"]["Address"]],
        ["198.51.100.9", "198.51.100.10"],
    ),
    (
        "/v1/query/peer/execute",
        lambda r: [r["Nodes"][0]["Service"]["Port"]],
        [443],
    ),
    (
        "/v1/query/db/execute",
        lambda r: [r["Nodes"][0]["Node"]["Address"]],
        ["198.51.100.9"],
    ),
]


@pytest.mark.parametrize(("path", "shown", "wan"), CASES)
def test_far_addresses_are_the_wans(path: str, shown: Any, wan: list[Any]) -> None:
    body, headers = ask(f"{path}?dc=dc2", translate=True)
    assert shown(body) == wan
    assert b"X-Consul-Translate-Addresses: true\r\n" in headers
    body, headers = ask(f"{path}?dc=dc2", translate=False)
    assert not set(map(str, shown(body))) & set(map(str, wan))
    assert b"Translate" not in headers


def test_near_addresses_stay() -> None:
    for target in ("/v1/catalog/nodes", "/v1/catalog/nodes?dc=dc1"):
        body, _ = ask(target, translate=True)
        assert body[0]["Address"] == "10.0.0.9"


@pytest.mark.parametrize(
    ("tags", "shown"),
    [
        ({"wan_ipv4": "198.51.100.4"}, "198.51.100.4"),
        ({"wan": "198.51.100.9", "wan_ipv4": "198.51.100.4"}, "198.51.100.4"),
        ({"wan_ipv4": "198.51.100.4", "wan_ipv6": "2001:db8::6"}, "2001:db8::6"),
        ({"wan": "198.51.100.9", "wan_ipv4": "10.0.0.9"}, "198.51.100.9"),
        ({"lan_ipv4": "10.0.0.4"}, "10.0.0.9"),
    ],
)
def test_addresses_of_an_ip_version(tags: dict[str, str], shown: str) -> None:
    node = Node(node="far", address="10.0.0.9", tagged_addresses=tags)
    assert wan_node(node).address == shown
    services = {tag: ServiceAddress(address=one, port=1) for tag, one in tags.items()}
    service = NodeService(address="10.0.0.9", port=80, tagged_addresses=services)
    assert wan_service(service).address == shown
    assert wan_service(service).port == (1 if "wan" in tags else 80)
