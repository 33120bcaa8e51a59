"""A fake catalog, and DNS queries that it answers."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from dnslib import EDNS0, DNSRecord, EDNSOption
from msgspec.structs import replace

from pyconsul.dns import codec
from pyconsul.dns.codec import Packing, parse_query
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.types.errors import NoPathToDatacenterError
from pyconsul.types.messages import Reply, Row
from pyconsul.types.prepared_queries import QueryDns, QueryResult
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    NodeServices,
    ServiceInstance,
    Weights,
)


class FakeCell:
    def __init__(self) -> None:
        self.waiters: list[Any] = []

    def subscribe(self, waiter: Any) -> None:
        self.waiters.append(waiter)

    def unsubscribe(self, waiter: Any) -> None:
        if waiter in self.waiters:
            self.waiters.remove(waiter)

    def fire(self) -> None:
        waiters, self.waiters = self.waiters, []
        for waiter in waiters:
            waiter.fire()


class Catalog:
    """A ``Caller`` over a list of instances."""

    def __init__(self) -> None:
        self.instances: list[CheckServiceNode] = []
        self.nodes: dict[str, Node] = {}
        self.cell = FakeCell()
        self.executed: Any = None

    def add(
        self,
        node: str,
        address: str,
        service: str = "",
        status: str = "passing",
        **fields: Any,
    ) -> None:
        meta = fields.pop("node_meta", None)
        fields["address"] = fields.pop("own", "")
        record = Node(node=node, address=address, datacenter="dc1", meta=meta)
        self.nodes[node] = record
        if service:
            fields.setdefault("id", service)
            self.instances.append(
                CheckServiceNode(
                    node=record,
                    service=NodeService(service=service, **fields),
                    checks=[HealthCheck(status=status)],
                )
            )

    def call(self, method: str, args: Any) -> Reply:
        if args.datacenter not in ("", "dc1"):
            raise NoPathToDatacenterError
        return Reply(getattr(self, method.replace(".", "_"))(args), 1, [self.cell])

    def Health_ServiceNodes(self, args: Any) -> list[Row]:
        tags: list[str] = args.service_tags or []
        wanted = [t.lower() for t in tags]
        kind = "ingress-gateway" if args.ingress else ""
        return [
            Row(i)
            for i in self.instances
            if i.service.kind == kind
            and i.service.service.lower() == args.service_name
            and all(w in [t.lower() for t in i.service.tags or []] for w in wanted)
        ]

    def PreparedQuery_Execute(self, args: Any) -> QueryResult | None:
        """The query ``pq``: everything, in the order of the nodes' names."""
        self.executed = args
        if args.query_id_or_name not in ("pq", "p.q", "none"):
            return None
        found = [i for i in self.instances if i.service.service == "web"]
        return QueryResult(
            service="web",
            nodes=[] if args.query_id_or_name == "none" else found,
            dns=QueryDns(ttl="9s" if args.query_id_or_name == "pq" else ""),
            datacenter="dc1",
        )

    def Catalog_NodeServices(self, args: Any) -> NodeServices | None:
        node = self.nodes.get(args.node)
        return NodeServices(node=node, services=[]) if node else None

    def Catalog_ListNodes(self, args: Any) -> list[Row]:
        return [Row(n) for n in self.nodes.values()]

    def Catalog_ServiceNodes(self, args: Any) -> list[Row]:
        return [
            Row(ServiceInstance(node=i.node, service=i.service))
            for i in self.instances
            if i.service.address == args.service_address
        ]


OPTIONS = DnsOptions(datacenter="dc1", node_name="n1")


def asking(name: str, kind: str, *, edns: int = 0, subnet: bytes = b"") -> bytes:
    question = DNSRecord.question(name, kind)
    if edns:
        options = [EDNSOption(8, subnet)] if subnet else None
        question.add_ar(EDNS0(udp_len=edns, opts=options))
    return bytes(question.pack())


def ask(
    catalog: Catalog,
    name: str,
    rtype: str = "A",
    *,
    tcp: bool = False,
    edns: int = 0,
    packing: Packing | None = None,
    options: DnsOptions = OPTIONS,
) -> DNSRecord:
    query = parse_query(asking(name, rtype, edns=edns))
    resolver = Resolver(catalog, options, Recursor((), 1.0), lambda: 1000.0)

    async def run() -> bytes:
        resolved = await resolver.resolve(query, "10.9.9.9")
        assert resolved is not None
        return codec.pack(
            query, resolved.answer, packing or Packing(), Random(1), tcp=tcp
        )

    wire = asyncio.run(run())
    limit = 65523 if tcp else max(edns, 512)
    assert len(wire) <= limit
    return DNSRecord.parse(wire)


WEIGHTED = replace(OPTIONS, enable_weights=True)


def weighted_catalog(weights, address="10.0.0.{}"):
    catalog = Catalog()
    for number, weight in enumerate(weights):
        given = Weights(passing=weight, warning=0)
        catalog.add(f"n{number}", address.format(number), "web", weights=given)
    return catalog
