"""Weighted address records, and NODATA for resolvers that minimise query names."""

import asyncio
from collections import Counter
from random import Random

import pytest
from dns_fakes import OPTIONS, WEIGHTED, Catalog, ask, asking, weighted_catalog
from dnslib import QTYPE, RCODE, DNSRecord
from msgspec.structs import replace

from pyconsul.calls.weights import WeightedOrder
from pyconsul.dns import codec
from pyconsul.dns.codec import Packing, parse_query
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.dns.server import DnsResponseCache
from pyconsul.types.records import Weights

MINIMISED = replace(OPTIONS, enable_qname_minimisation=True, alt_domain="corp.test")


def responses(catalog, count, packing=None, *, qtype="A", options=WEIGHTED, tcp=False):
    """Return the addresses in ``count`` responses; UDP responses are cache hits."""
    data = asking("web.service.consul", qtype)
    query, random, packing = parse_query(data), Random(1), packing or Packing()
    resolver = Resolver(catalog, options, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    cache = DnsResponseCache(packing, random)
    cache.put(data, query, resolved, 0.0)
    wires = [
        codec.pack(query, resolved.answer, packing, random, tcp=True)
        if tcp
        else cache.get(data, 0.0)
        for _ in range(count)
    ]
    parsed = {
        wire: [str(r.rdata) for r in DNSRecord.parse(wire).rr] for wire in {*wires}
    }
    return [parsed[wire] for wire in wires]


@pytest.mark.parametrize(
    ("weights", "packing", "tcp"),
    [
        ([5, 95], Packing(), False),
        ([5, 50, 45], Packing(), True),
        ([10, *[19] * 10], Packing(udp_answer_limit=2, enable_truncate=True), False),
        ([10, *[1] * 190], Packing(a_record_limit=1), False),
    ],
)
def test_a_canary_comes_first_as_often_as_its_share(weights, packing, tcp):
    firsts = [
        r[0] for r in responses(weighted_catalog(weights), 2000, packing, tcp=tcp)
    ]
    for start in (0, 1000):  # The share also holds for a part of the cache hits.
        assert 30 <= firsts[start : start + 1000].count("10.0.0.0") <= 70


def test_aaaa_records_are_weighted():
    catalog = weighted_catalog([5, 95], "fd00::1:{}")
    firsts = Counter(r[0] for r in responses(catalog, 1000, qtype="AAAA"))
    assert 30 <= firsts["fd00::1:0"] <= 70


def test_weights_are_ignored_by_default():
    orders = responses(weighted_catalog([5, 95]), 1000, options=OPTIONS, tcp=True)
    assert 400 <= sum(order[0] == "10.0.0.0" for order in orders) <= 600


def test_without_weights_each_instance_of_an_address_counts():
    catalog = weighted_catalog([1, 50])
    for name in "ab":
        catalog.add("n0", "10.0.0.0", "web", id=name)
    options = replace(WEIGHTED, enable_weights=False)
    orders = responses(catalog, 1000, options=options)
    assert 700 <= sum(order[0] == "10.0.0.0" for order in orders) <= 800


def test_an_address_has_the_sum_of_its_weights_and_zero_comes_last():
    catalog = weighted_catalog([10, 20])
    catalog.add("n0", "10.0.0.0", "web", id="second", weights=Weights(passing=70))
    catalog.add("slow", "10.0.0.9", "web", "warning", weights=Weights(warning=0))
    orders = responses(catalog, 1000)
    assert 760 <= sum(order[0] == "10.0.0.0" for order in orders) <= 840
    assert {order[2] for order in orders} == {"10.0.0.9"}


def test_the_places_after_a_dominant_weight_are_also_weighted():
    order, random = WeightedOrder([65535, 18, *[1] * 18]), Random(1)
    draws = [order.draw(random, 3) for _ in range(1000)]
    assert {len(set(draw)) for draw in draws} == {3}
    assert 440 <= sum(draw[1] == 1 for draw in draws) <= 560


@pytest.fixture
def catalog():
    catalog = Catalog()
    catalog.add("bar", "10.0.0.2", "web", tags=["V1.2"], port=80)
    return catalog


@pytest.mark.parametrize("qtype", ["A", "NS", "SRV"])
@pytest.mark.parametrize(
    "name",
    [
        "2.web.service.consul",
        "service.dc1.dc.consul",
        "service.east.peer.consul",
        "virtual.east.consul",
        "node.dc1.corp.test",
        "addr.dc1.consul",
        "service.http.port.dc1.consul",
        "service.query.port.consul",
        "_tcp.service.consul",
        "_tcp.query.consul",
        "_tcp.dc1.consul",
    ],
)
def test_every_end_of_a_valid_name_exists(catalog, name, qtype):
    labels = name.split(".")
    domain = "consul." if name.endswith("consul") else "corp.test."
    for start in range(len(labels) - domain.count(".")):
        partial = ".".join(labels[start:])
        reply = ask(catalog, partial, qtype, options=MINIMISED)
        assert reply.header.rcode == RCODE.NOERROR, partial
        if not reply.rr:
            assert [(r.rtype, r.rname) for r in reply.auth] == [(QTYPE.SOA, domain)]
        assert not reply.rr or (partial == "web.service.consul" and qtype != "NS")


@pytest.mark.parametrize("qtype", ["A", "NS", "SRV"])
@pytest.mark.parametrize(
    "name",
    [
        "nobody.service.consul",
        "3.web.service.consul",
        "web.service.nowhere.consul",
        "web.service.http.port.consul",
        "www.example.consul",
    ],
)
def test_a_name_without_longer_names_does_not_exist(catalog, name, qtype):
    assert ask(catalog, name, qtype, options=MINIMISED).header.rcode == RCODE.NXDOMAIN


def test_partial_names_do_not_exist_by_default(catalog):
    for name, rcode in ("A", RCODE.NOERROR), ("SOA", RCODE.NOERROR):
        reply = ask(catalog, "consul", name, options=MINIMISED)
        assert (reply.header.rcode, len(reply.rr)) == (rcode, name == "SOA")
    for name in "consul", "service.consul", "2.web.service.consul":
        assert ask(catalog, name).header.rcode == RCODE.NXDOMAIN
