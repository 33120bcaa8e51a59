"""Cached responses spread load as evenly as a new shuffle for each response."""

import asyncio
import math
from collections import Counter
from random import Random

import pytest
from dns_fakes import OPTIONS, WEIGHTED, Catalog, ask, asking, weighted_catalog
from dnslib import DNSRecord

from pyconsul.dns import codec
from pyconsul.dns.codec import Packing, parse_query
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.dns.server import DnsResponseCache


def cached(catalog, qtype, edns=0, packing=None, seed=1):
    """Return a function that hits the cache, and an uncached response."""
    data, packing = asking("web.service.consul", qtype, edns=edns), packing or Packing()
    query, random = parse_query(data), Random(seed)
    resolver = Resolver(catalog, WEIGHTED, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    cache = DnsResponseCache(packing, random)
    cache.put(data, query, resolved, 0.0)
    fresh = codec.pack(query, resolved.answer, packing, random, tcp=False)
    return lambda: cache.get(data, 0.0), fresh


def instances(wire):
    """Return the numbers of the instances in a response."""
    texts = [str(record.rdata) for record in DNSRecord.parse(wire).rr]
    return [
        int(text.split(" n")[1].split(".")[0] if " " in text else text.split(".")[-1])
        for text in texts
    ]


def orders(hit, count):
    wires = [hit() for _ in range(count)]
    parsed = {wire: instances(wire) for wire in set(wires)}
    return [parsed[wire] for wire in wires]


def assert_binomial(count, trials, share, sigmas=4.5):
    assert abs(count - trials * share) <= sigmas * math.sqrt(
        trials * share * (1 - share)
    )


@pytest.mark.parametrize("qtype", ["A", "SRV"])
@pytest.mark.parametrize(
    "weights", [[1, 1], [1] * 40, [5, 95], [100, *[1] * 20, *[10] * 8]], ids=len
)
def test_the_first_record_has_its_share_in_every_window(qtype, weights):
    hit, _ = cached(weighted_catalog(weights), qtype)
    for _ in range(4):
        firsts = Counter(order[0] for order in orders(hit, 500))
        for number, weight in enumerate(weights):
            assert_binomial(firsts[number], 500, weight / sum(weights))


@pytest.mark.parametrize("qtype", ["A", "SRV"])
def test_clients_that_take_turns_each_see_both_instances(qtype):
    hit, _ = cached(weighted_catalog([1, 1]), qtype)
    assert_binomial(sum(order[0] for order in orders(hit, 1000)[::2]), 500, 0.5)


@pytest.mark.parametrize("qtype", ["A", "SRV"])
def test_equal_instances_survive_truncation_equally_often(qtype):
    hit, _ = cached(weighted_catalog([1] * 40), qtype)
    kept = Counter(number for order in orders(hit, 2000) for number in order)
    assert len(kept) == 40
    assert max(kept.values()) < 2.5 * min(kept.values())


def test_srv_records_survive_truncation_by_weight():
    hit, _ = cached(weighted_catalog([*[1000] * 3, *[1] * 30, 0]), "SRV")
    kept = Counter(number for order in orders(hit, 2000) for number in order)
    assert min(kept[number] for number in range(3)) > 1800
    assert not kept[33]


@pytest.mark.parametrize("seed", range(40))
def test_a_cached_response_has_the_shape_of_an_uncached_one(seed):
    random, catalog = Random(seed), Catalog()
    for number in range(random.choice((2, 3, 4, 9, 60))):
        address = random.choice(("10.0.0.{}", "fd00::1:{}")).format(number)
        catalog.add(f"n{number:02}", address, "web", node_meta={"rack": "a"})
    for family in "10.1.0.", "fd01::":
        catalog.add(f"x{family[:2]}", f"{family}1", "web")
    packing = Packing(
        udp_answer_limit=random.choice((1, 3, 8)),
        a_record_limit=random.choice((0, 1, 5)),
        enable_truncate=random.random() < 0.5,
        compress=random.random() < 0.5,
    )
    qtype, edns = random.choice(("A", "AAAA")), random.choice((0, 600, 1232))
    hit, fresh = cached(catalog, qtype, edns, packing, seed)
    expected = DNSRecord.parse(fresh)
    known = {instance.node.address for instance in catalog.instances}
    for _ in range(20):
        wire = hit()
        reply = DNSRecord.parse(wire)
        assert (len(wire), wire[:12]) == (len(fresh), fresh[:12])
        assert reply.ar == expected.ar
        addresses = {str(record.rdata) for record in reply.rr}
        assert len(addresses) == len(reply.rr)
        assert addresses <= known


def test_instances_with_host_names_take_turns():
    catalog = weighted_catalog([1, 1, 1], "db{}.example.com")
    names = {str(ask(catalog, "web.service.consul").rr[0].rdata) for _ in range(60)}
    assert len(names) == 3


def test_a_prepared_query_asks_for_weights_only_if_they_are_enabled():
    catalog = weighted_catalog([5, 95])
    for options in OPTIONS, WEIGHTED:
        ask(catalog, "pq.query.consul", options=options)
        assert catalog.executed.weighted == options.enable_weights
