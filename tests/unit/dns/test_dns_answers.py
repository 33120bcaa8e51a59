"""Questions in, sections out: over a small catalog, read back by dnslib."""

from __future__ import annotations

import asyncio
import struct
from random import Random
from typing import Any

import msgspec
import pytest
from dns_fakes import OPTIONS, Catalog, ask, asking
from dnslib import CLASS, EDNS0, QTYPE, RCODE, DNSRecord, EDNSOption
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from system_features import needs_loopback_range

from pyconsul.dns import codec, recursor
from pyconsul.dns.codec import FormatError, Packing, parse_query
from pyconsul.dns.names import Lookup, parse_name, parse_reverse
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.dns.server import DnsResponseCache, DnsServer
from pyconsul.types.messages import QuerySource, Reply, Row
from pyconsul.types.prepared_queries import QueryDns, QueryResult
from pyconsul.types.records import (
    CheckServiceNode,
    Node,
    NodeService,
    NodeServices,
    ServiceAddress,
    Weights,
)


@pytest.fixture
def catalog() -> Catalog:
    catalog = Catalog()
    catalog.add("foo", "10.0.0.1", node_meta={"rfc1035-x": "y", "key": "value"})
    catalog.add("bar", "10.0.0.2", "web", tags=["Prim.ary"], port=80)
    catalog.add(
        "baz",
        "10.0.0.3",
        "web",
        "warning",
        own="10.0.1.3",
        port=81,
        weights=Weights(passing=7, warning=3),
    )
    catalog.add("qux", "10.0.0.4", "web", "critical", port=82)
    catalog.add("alias", "bar.node.consul", "named", own="ext.example.com", port=5)
    catalog.add("loop", "loop.node.consul")
    return catalog


def lines(section: list[Any], *, ordered: bool = False) -> list[str]:
    found = [
        f"{r.rname} {r.ttl} {CLASS[r.rclass]} {QTYPE[r.rtype]} {r.rdata}"
        for r in section
        if r.rtype != QTYPE.OPT
    ]
    return found if ordered else sorted(found)


def test_only_instances_without_critical_checks_answer(catalog: Catalog) -> None:
    reply = ask(catalog, "web.service.consul")
    assert lines(reply.rr) == [
        "web.service.consul. 0 IN A 10.0.0.2",
        "web.service.consul. 0 IN A 10.0.1.3",
    ]


def test_the_ingress_gateways_of_a_service(catalog: Catalog) -> None:
    assert ask(catalog, "web.ingress.consul").header.rcode == RCODE.NXDOMAIN
    # As the servers answer, whatever the gateway's own name is.
    catalog.add("edge", "10.0.0.9", "web", kind="ingress-gateway", port=8080)
    assert lines(ask(catalog, "web.ingress.dc1.consul").rr) == [
        "web.ingress.dc1.consul. 0 IN A 10.0.0.9"
    ]
    assert len(ask(catalog, "web.service.consul").rr) == 2


def test_a_tag_with_dots_and_other_case_matches(catalog: Catalog) -> None:
    reply = ask(catalog, "prim.ary.WEB.service.dc1.consul")
    assert lines(reply.rr) == ["prim.ary.WEB.service.dc1.consul. 0 IN A 10.0.0.2"]


def test_srv_targets_and_weights_follow_address_and_health(catalog: Catalog) -> None:
    reply = ask(catalog, "_web._tcp.service.consul", "SRV")
    assert lines(reply.rr) == [
        "_web._tcp.service.consul. 0 IN SRV 1 1 80 bar.node.dc1.consul.",
        "_web._tcp.service.consul. 0 IN SRV 1 3 81 0a000103.addr.dc1.consul.",
    ]
    assert lines(reply.ar) == [
        "0a000103.addr.dc1.consul. 0 IN A 10.0.1.3",
        "bar.node.dc1.consul. 0 IN A 10.0.0.2",
    ]


@pytest.mark.parametrize(
    ("own", "found"),
    [
        ("", ["n7.node.dc1.consul. 0 IN A 10.0.0.7"]),
        ("10.7.7.7", ["0a070707.addr.dc1.consul. 0 IN A 10.7.7.7"]),
        ("tea.example.org", []),
    ],
)
def test_srv_has_the_node_meta_by_the_nodes_name(
    catalog: Catalog, own: str, found: list[str]
) -> None:
    catalog.add("n7", "10.0.0.7", "tea", own=own, node_meta={"rack": "r7"})
    reply = ask(catalog, "tea.service.consul", "SRV")
    assert lines(reply.ar) == [*found, 'n7.node.dc1.consul. 0 IN TXT "rack=r7"']


def test_one_odd_record_does_not_cost_the_others(catalog: Catalog) -> None:
    # All of these came with a snapshot, or from servers that took them.
    catalog.add("n1", "10.0.0.1", "tea", port=80)
    catalog.add("n2", "10.0.0.2", "tea", port=99999)
    catalog.add("büro", "10.0.0.3", "tea", port=81)
    catalog.add("n4", "10.0.0.4", "tea", own="kännchen", port=82)
    catalog.add("n5", "10.0.0.5", "tea", own="http://n5:83/", port=83)
    options = replace(OPTIONS, service_ttl={"tea": 1 << 40})
    reply = ask(catalog, "tea.service.consul", "SRV", tcp=True, options=options)
    head = "tea.service.consul. 2147483647 IN SRV 1 1"
    assert lines(reply.rr) == [
        f"{head} 80 n1.node.dc1.consul.",
        f"{head} 81 0a000003.addr.dc1.consul.",
        f"{head} 82 xn--knnchen-5wa.",
    ]
    assert ask(catalog, "tea.service.consul").rr


def test_an_odd_host_does_not_stand_before_a_good_one(catalog: Catalog) -> None:
    catalog.add("n1", "10.0.0.1", "tea", own="10.0.0.1:80")
    catalog.add("n2", "10.0.0.2", "tea", own="pot.example.com")
    [alias] = lines(ask(catalog, "tea.service.consul").rr)
    assert alias == "tea.service.consul. 0 IN CNAME pot.example.com."


def test_an_alternative_domain_is_a_zone_of_its_own(catalog: Catalog) -> None:
    catalog.add("s1", "10.0.0.1", "consul", port=8300)
    options = replace(OPTIONS, alt_domain="example.org")
    reply = ask(catalog, "example.org", "SOA", options=options)
    [soa] = lines(reply.rr)
    assert soa.startswith("example.org. 0 IN SOA ns.example.org. hostmaster.example.")
    assert lines(reply.auth) == ["example.org. 0 IN NS s1.node.dc1.example.org."]
    assert lines(reply.ar) == ["s1.node.dc1.example.org. 0 IN A 10.0.0.1"]
    missing = ask(catalog, "no.service.example.org", options=options)
    assert lines(missing.auth)[0].startswith("example.org. 0 IN SOA")


@pytest.mark.parametrize("zone", ["example.org", "x.consul", "consul"])
def test_srv_targets_are_in_the_queried_domain(catalog: Catalog, zone: str) -> None:
    catalog.add("n1", "10.0.0.1", "tea", port=1)
    catalog.add("n2", "10.0.0.2", "tea", port=2, own="10.0.0.7")
    catalog.add("n3", "10.0.0.3", "tea", port=3, own="host.example.net")
    options = replace(OPTIONS, alt_domain="example.org" if zone == "consul" else zone)
    reply = ask(catalog, f"tea.service.{zone}", "SRV", options=options)
    hosts = [f"0a000007.addr.dc1.{zone}.", f"n1.node.dc1.{zone}."]
    assert {str(rr.rdata.target) for rr in reply.rr} == {*hosts, "host.example.net."}
    assert sorted({str(rr.rname) for rr in reply.ar}) == hosts


def test_a_domain_may_lie_in_the_other(catalog: Catalog) -> None:
    catalog.add("n1", "10.0.0.1", "tea")
    for domain, alternative in [("consul", "x.consul"), ("x.consul", "consul")]:
        options = replace(OPTIONS, domain=domain, alt_domain=alternative)
        for zone in ("consul", "x.consul"):
            assert ask(catalog, f"tea.service.{zone}", options=options).rr, zone


def test_a_later_version_of_edns_is_told_which_we_know() -> None:
    question = DNSRecord.question("web.service.consul", "A")
    question.add_ar(EDNS0(version=1, udp_len=1232))
    with pytest.raises(FormatError) as refused:
        parse_query(bytes(question.pack()))
    reply = DNSRecord.parse(refused.value.reply)
    [options] = reply.ar
    # BADVERS is 16: its upper bits stand beside the version that we know.
    assert (options.edns_rcode, reply.header.rcode, options.edns_ver) == (1, 0, 0)
    assert reply.questions == question.questions


def test_nodata_has_soa_for_services_and_none_for_nodes(catalog: Catalog) -> None:
    service = ask(catalog, "web.service.consul", "AAAA")
    assert service.header.rcode == RCODE.NOERROR
    assert len(service.auth) == 1
    node = ask(catalog, "bar.node.consul", "AAAA")
    assert (node.header.rcode, node.rr, node.auth) == (RCODE.NOERROR, [], [])


@pytest.mark.parametrize(
    "name",
    [
        "consul",
        "service.consul",
        "nope.service.consul",
        "web.service.nowhere.consul",
        "web.service.a.b.consul",
        "x.query.consul",
        "none.query.consul",
        "zz500001.addr.consul",
        "0x500001.addr.consul",
        "0a5000012.addr.consul",
        "a.0a500001.addr.consul",
    ],
)
def test_what_does_not_exist_is_nxdomain_with_soa(catalog: Catalog, name: str) -> None:
    reply = ask(catalog, name)
    assert reply.header.rcode == RCODE.NXDOMAIN
    assert "SOA ns.consul. hostmaster.consul. 1000 3600" in lines(reply.auth)[0]


@pytest.mark.parametrize(
    ("name", "qtype"),
    [
        ("0a500001.addr.consul", "AAAA"),
        ("20010db8000000000000000000000001.addr.consul", "A"),
        ("web.service.consul", "TXT"),
    ],
)
def test_no_record_of_another_type_answers(
    catalog: Catalog, name: str, qtype: str
) -> None:
    # Observed: BIND makes SERVFAIL of such answers, as Consul gives them.
    reply = ask(catalog, name, qtype)
    assert (reply.header.rcode, lines(reply.rr)) == (RCODE.NOERROR, [])
    assert "SOA ns.consul." in lines(reply.auth)[0]


def test_node_meta_is_txt_in_the_additional_section(catalog: Catalog) -> None:
    reply = ask(catalog, "FOO.node.consul")
    assert lines(reply.rr) == ["FOO.node.consul. 0 IN A 10.0.0.1"]
    assert lines(reply.ar) == [
        'FOO.node.consul. 0 IN TXT "key=value"',
        'FOO.node.consul. 0 IN TXT "y"',
    ]


def test_all_of_a_nodes_meta_comes_by_udp_as_far_as_there_is_room(
    catalog: Catalog,
) -> None:
    meta = {f"key{number}": "value" for number in range(10)}
    catalog.add("n8", "10.0.0.8", "tea", node_meta=meta)
    assert len(ask(catalog, "n8.node.consul", "TXT").rr) == 10
    reply = ask(catalog, "n8.node.consul", "ANY")
    assert (len(reply.rr), reply.rr[0].rtype) == (11, QTYPE.A)
    catalog.add("n9", "10.0.0.9", "tea", node_meta=dict.fromkeys(meta, "v" * 100))
    assert len(ask(catalog, "n9.node.consul", "ANY").rr) == 4


def test_a_cname_is_chased_in_our_zone_and_loops_end(catalog: Catalog) -> None:
    assert lines(ask(catalog, "alias.node.consul").rr) == [
        "alias.node.consul. 0 IN CNAME bar.node.consul.",
        "bar.node.consul. 0 IN A 10.0.0.2",
    ]
    assert len(ask(catalog, "loop.node.consul").rr) >= 1


def test_reverse_prefers_a_node_then_a_service(catalog: Catalog) -> None:
    assert lines(ask(catalog, "1.0.0.10.in-addr.arpa", "PTR").rr) == [
        "1.0.0.10.in-addr.arpa. 0 IN PTR foo.node.dc1.consul."
    ]
    assert lines(ask(catalog, "3.1.0.10.in-addr.arpa", "PTR").rr) == [
        "3.1.0.10.in-addr.arpa. 0 IN PTR web.service.dc1.consul."
    ]
    unknown = ask(catalog, "9.9.9.10.in-addr.arpa", "PTR")
    assert unknown.header.rcode == RCODE.NXDOMAIN
    assert [record.rtype for record in unknown.auth] == [QTYPE.SOA]
    assert lines(ask(catalog, "1.0.0.10.in-addr.arpa", "A").rr) == [
        "1.0.0.10.in-addr.arpa. 0 IN PTR foo.node.dc1.consul."
    ]


def test_what_a_service_leads_to_has_its_ttl_and_is_short(catalog: Catalog) -> None:
    for at in range(8):
        catalog.add(f"m{at}", f"10.1.0.{at}", "many", id=f"m{at}")
    catalog.add("to", "10.2.0.1", "leads", own="many.service.consul")
    options = DnsOptions(
        datacenter="dc1", node_name="n1", service_ttl={"leads": 7, "many": 3}
    )
    found = lines(ask(catalog, "leads.service.consul", tcp=True, options=options).rr)
    assert "leads.service.consul. 7 IN CNAME many.service.consul." in found
    assert (
        len([line for line in found if line.startswith("many.service.consul. 7")]) == 5
    )
    reply = ask(catalog, "leads.service.consul", tcp=True, edns=1232, options=options)
    assert len(lines(reply.rr)) == 9
    reply = ask(catalog, "leads.service.consul", "SRV", tcp=True, options=options)
    assert len(lines(reply.ar)) == 5


def test_soa_and_ns_answer_at_any_name(catalog: Catalog) -> None:
    catalog.add("s1", "10.9.0.1", "consul", port=8300)
    reply = ask(catalog, "whatever.consul", "SOA")
    assert lines(reply.auth) == ["consul. 0 IN NS s1.node.dc1.consul."]
    assert lines(reply.ar) == ["s1.node.dc1.consul. 0 IN A 10.9.0.1"]
    assert lines(ask(catalog, "consul", "NS").rr) == [
        "consul. 0 IN NS s1.node.dc1.consul."
    ]


def big(catalog: Catalog, count: int = 50) -> None:
    for i in range(count):
        catalog.add(f"t{i:02d}", f"10.1.0.{i}", "big", port=i)


@pytest.mark.parametrize(
    ("rtype", "tcp", "edns", "answers", "cut"),
    [
        ("A", False, 0, 3, True),
        ("SRV", False, 0, 3, True),
        ("A", True, 0, 50, False),
        ("SRV", True, 0, 50, False),
        ("A", False, 4096, 50, False),
        ("A", False, 512, 3, True),
    ],
)
def test_limits_by_transport(
    catalog: Catalog, rtype: str, tcp: bool, edns: int, answers: int, cut: bool
) -> None:
    big(catalog)
    packing = Packing(enable_truncate=True)
    name = "big.service.consul"
    reply = ask(catalog, name, rtype, tcp=tcp, edns=edns, packing=packing)
    assert len(reply.rr) == answers
    assert bool(reply.header.tc) is cut


@pytest.mark.parametrize("edns", [600, 800, 1232])
def test_a_cut_reply_keeps_the_glue_of_what_is_left(
    catalog: Catalog, edns: int
) -> None:
    big(catalog)
    reply = ask(catalog, "big.service.consul", "SRV", edns=edns)
    answers = len(reply.rr)
    assert 1 < answers < 50
    assert len(lines(reply.ar)) == answers
    assert not reply.header.tc


def test_service_ttl_takes_the_exact_then_the_longest_prefix() -> None:
    options = DnsOptions(
        datacenter="dc1",
        node_name="n",
        service_ttl={"*": 5, "ma*": 6, "tagd": 7},
    )
    found = [options.ttl_for_service(s) for s in ("six", "many", "tagd", "m")]
    assert found == [5, 6, 7, 5]


@pytest.mark.parametrize(
    ("prefix", "srv", "expected"),
    [
        ("a.b.node", False, Lookup("node", "a.b")),
        ("web.service.dc2", False, Lookup("service", "web", "", "dc2")),
        ("dotted.svc.service", False, Lookup("service", "svc", "dotted")),
        ("_tagd._tcp.dc1", True, Lookup("service", "tagd", "", "dc1")),
        ("_tagd._tcp", False, Lookup("none")),
        ("_web._v2.service", False, Lookup("service", "web", "v2")),
        ("_web", True, Lookup("service", "_web")),
        ("s1.node.a.b", False, Lookup("none")),
        ("service", False, Lookup("none")),
    ],
)
def test_names_are_read_from_the_right(
    prefix: str, srv: bool, expected: Lookup
) -> None:
    assert parse_name(prefix, is_srv=srv) == expected


def test_reverse_names() -> None:
    assert str(parse_reverse("1.0.80.10.in-addr.arpa")) == "10.80.0.1"
    nibbles = ".".join(reversed("20010db8" + "0" * 23 + "1"))
    assert str(parse_reverse(nibbles + ".ip6.arpa")) == "2001:db8::1"
    assert parse_reverse("x.ip6.arpa") is None


def test_a_kept_answer_falls_with_its_cell_and_orders_vary(catalog: Catalog) -> None:
    wire = asking("web.service.consul", "A")
    query = parse_query(wire)
    resolver = Resolver(catalog, OPTIONS, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    hot = DnsResponseCache(Packing(), Random(2))
    hot.put(wire, query, resolved, 0.0)
    replies = [hot.get(b"%02d" % i + wire[2:], 0.0) for i in range(40)]
    assert all(r is not None and r[:2] == b"%02d" % i for i, r in enumerate(replies))
    assert len({r[2:] for r in replies if r}) == 2
    catalog.cell.fire()
    assert hot.get(wire, 0.0) is None
    assert (len(hot), catalog.cell.waiters) == (0, [])


@pytest.mark.parametrize("changes", [True, False])
def test_an_answer_that_took_turns_is_kept_if_nothing_changed(changes: bool) -> None:
    catalog = Catalog()
    for at in range(3000):
        catalog.add(f"n{at}", f"10.0.{at // 250}.{at % 250}", "web", port=at + 1)
    resolver = Resolver(catalog, OPTIONS, Recursor((), 1.0), lambda: 0.0)
    query = parse_query(asking("web.service.consul", "SRV"))

    async def main() -> None:
        work = asyncio.create_task(resolver.resolve(query))
        while not catalog.cell.waiters:  # noqa: ASYNC110
            await asyncio.sleep(0)
        if changes:
            catalog.cell.fire()
        resolved = await work
        assert resolved is not None
        assert len(resolved.answer.answers) == 3000
        assert (resolved.cells is None) == changes

    asyncio.run(main())
    assert not catalog.cell.waiters


def test_questions_are_counted_kept_or_not(catalog: Catalog) -> None:
    measured: list[tuple[int, bool]] = []

    async def main() -> None:
        server = DnsServer(catalog, OPTIONS)
        server.measure = lambda count, ms, reverse: measured.append((count, reverse))
        await listen(server)
        try:
            for name, kind in (
                ("web.service.consul", "A"),
                ("web.service.consul", "A"),
                ("web.service.consul", "A"),
                ("1.0.0.10.in-addr.arpa", "PTR"),
            ):
                await ask_udp(server.port, name, kind)
        finally:
            await server.stop()
        assert len(server.cache) == 0

    asyncio.run(main())
    names = sum(count for count, reverse in measured if not reverse)
    assert (names, measured[-1]) == (3, (1, True))


async def listen(server: DnsServer, host: str = "127.0.0.1") -> None:
    """Begin on a port that is free for UDP and, as luck has it, for TCP."""
    for _ in range(50):
        try:
            return await server.start(host, 0)
        except OSError:
            continue
    raise AssertionError("no free port")


@pytest.mark.parametrize(
    ("host", "asked"), [("0.0.0.0", "127.7.7.7"), ("::", "127.7.7.7"), ("::", "::1")]
)
@needs_loopback_range
def test_replies_leave_from_the_address_that_was_asked(
    catalog: Catalog, host: str, asked: str
) -> None:
    async def main() -> None:
        server = DnsServer(catalog, OPTIONS)
        await listen(server, host)
        try:
            # Connected sockets take packets of that one peer alone.
            for _ in range(2):  # looked up, then kept
                reply = await ask_udp(server.port, "web.service.consul", "A", asked)
                assert len(reply.rr) == 2
            streams = await asyncio.open_connection(asked, server.port)
            streams[1].close()
        finally:
            await server.stop()

    asyncio.run(main())


async def ask_udp(
    port: int, name: str, kind: str, host: str = "127.0.0.1"
) -> DNSRecord:
    loop = asyncio.get_running_loop()
    answered: asyncio.Future[bytes] = loop.create_future()

    class Answers(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, addr: object) -> None:
            answered.set_result(data)

    transport, _ = await loop.create_datagram_endpoint(
        Answers, remote_addr=(host, port)
    )
    try:
        transport.sendto(asking(name, kind))
        data = await asyncio.wait_for(answered, 20)
    finally:
        transport.close()
    return DNSRecord.parse(data)


def answers_from(
    found: dict[str, Any], name: str, kind: str, options: DnsOptions
) -> list[str]:
    """Ask a resolver whose calls have the answers given, by their method."""

    class Fixed:
        def call(self, method: str, args: Any) -> Reply:
            return Reply(found[method], 1)

    resolver = Resolver(Fixed(), options, Recursor((), 1.0), lambda: 0.0)
    query = parse_query(asking(name, kind))
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    packed = codec.pack(query, resolved.answer, Packing(), Random(1), tcp=True)
    return [str(record.rdata) for record in DNSRecord.parse(packed).rr]


def test_the_wan_addresses_of_another_datacenter(catalog: Catalog) -> None:
    node = Node(
        node="far",
        address="10.0.0.9",
        datacenter="dc2",
        tagged_addresses={
            "lan": "10.0.0.9",
            "wan": "198.51.100.9",
            "wan_ipv6": "2001:db8::9",
        },
    )
    service = NodeService(
        id="db",
        service="db",
        address="10.0.0.10",
        port=5432,
        tagged_addresses={
            "wan": ServiceAddress(address="198.51.100.10", port=443),
            # As agents tag a service's own address.
            "wan_ipv4": ServiceAddress(address="10.0.0.10", port=5432),
            "wan_ipv6": ServiceAddress(address="2001:db8::10", port=5432),
        },
    )
    here = NodeServices(node=node, services=[service])
    instance = CheckServiceNode(node=node, service=service, checks=[])
    found: dict[str, Any] = {
        "Catalog.NodeServices": here,
        "Health.ServiceNodes": [Row(instance)],
        "PreparedQuery.Execute": QueryResult(
            service="db", nodes=[instance], dns=QueryDns(), datacenter="dc2"
        ),
    }

    def asked(name: str, kind: str, *, translate: bool) -> list[str]:
        options = replace(OPTIONS, translate_wan_addrs=translate)
        return answers_from(found, name, kind, options)

    assert asked("far.node.dc2.consul", "A", translate=True) == ["198.51.100.9"]
    assert asked("far.node.dc2.consul", "A", translate=False) == ["10.0.0.9"]
    assert asked("far.node.dc1.consul", "A", translate=True) == ["10.0.0.9"]
    assert asked("db.service.dc2.consul", "A", translate=True) == ["198.51.100.10"]
    assert asked("db.query.consul", "A", translate=True) == ["198.51.100.10"]
    assert asked("db.query.consul", "A", translate=False) == ["10.0.0.10"]
    assert asked("far.node.dc2.consul", "AAAA", translate=True) == ["2001:db8::9"]
    assert asked("db.service.dc2.consul", "AAAA", translate=True) == ["2001:db8::10"]
    assert asked("db.service.dc2.consul", "AAAA", translate=False) == []
    (srv,) = asked("db.service.dc2.consul", "SRV", translate=True)
    assert srv.split()[2] == "443"


@pytest.mark.parametrize(
    "name", ["db.service.east.peer", "db.query", "n.node.east.peer"]
)
@pytest.mark.parametrize("translate", [False, True])
def test_a_peer_is_reached_at_its_wan_address(name: str, translate: bool) -> None:
    tagged = {"wan": "192.0.2.1"}
    node = Node(node="n", address="10.0.0.1", tagged_addresses=tagged, peer_name="east")
    nodes = [CheckServiceNode(node=node, service=NodeService(service="db"), checks=[])]
    found: dict[str, Any] = {
        "Catalog.NodeServices": NodeServices(node=node, services=[]),
        "Health.ServiceNodes": [Row(nodes[0])],
        "PreparedQuery.Execute": QueryResult(
            service="db", nodes=nodes, dns=QueryDns(), datacenter="", peer_name="east"
        ),
    }
    options = replace(OPTIONS, translate_wan_addrs=translate)
    answers = answers_from(found, f"{name}.consul", "A", options)
    assert answers == ["192.0.2.1" if translate else "10.0.0.1"]


def test_an_impossible_port_does_not_break_the_other_srv_records() -> None:
    node = Node(node="n", address="10.0.0.1")
    services = [NodeService(service="db", port=port) for port in (70000, -1, 80)]
    rows = [Row(CheckServiceNode(node=node, service=s, checks=[])) for s in services]
    found = {"Health.ServiceNodes": rows}
    (srv,) = answers_from(found, "db.service.consul", "SRV", OPTIONS)
    assert srv.split()[2] == "80"


def test_addresses_of_both_versions() -> None:
    node = Node(
        node="both",
        address="10.0.0.1",
        tagged_addresses={"lan_ipv4": "10.0.0.1", "lan_ipv6": "2001:db8::1"},
    )
    plain = NodeService(id="web", service="web", port=80)
    own = msgspec.structs.replace(plain, address="10.0.0.2")
    second = ServiceAddress(address="2001:db8::2", port=81)
    tagged = msgspec.structs.replace(own, tagged_addresses={"lan_ipv6": second})

    def asked(service: NodeService, name: str, kind: str) -> list[str]:
        found: dict[str, Any] = {
            "Catalog.NodeServices": NodeServices(node=node, services=[service]),
            "Health.ServiceNodes": [
                Row(CheckServiceNode(node=node, service=service, checks=[]))
            ],
        }
        return answers_from(found, name, kind, OPTIONS)

    # As Consul 1.8.7 answers.
    assert asked(plain, "both.node.consul", "A") == ["10.0.0.1"]
    assert asked(plain, "both.node.consul", "AAAA") == ["2001:db8::1"]
    assert asked(plain, "web.service.consul", "A") == ["10.0.0.1"]
    assert asked(plain, "web.service.consul", "AAAA") == ["2001:db8::1"]
    assert asked(own, "web.service.consul", "AAAA") == []
    assert asked(tagged, "web.service.consul", "AAAA") == ["2001:db8::2"]
    (srv,) = asked(tagged, "web.service.consul", "SRV")
    assert srv == "1 1 80 20010db8000000000000000000000002.addr.dc1.consul."


def test_recursors_in_random_order(monkeypatch: pytest.MonkeyPatch) -> None:
    servers = [("127.0.0.1", port) for port in range(1, 9)]

    def order(random: Random | None) -> list[tuple[str, int]]:
        asked: list[tuple[str, int]] = []

        async def silent(data: bytes, host: str, port: int, *, tcp: bool) -> bytes:
            asked.append((host, port))
            raise OSError

        monkeypatch.setattr(recursor, "exchange", silent)
        recursing = Recursor(servers, 1.0, random)
        assert asyncio.run(recursing.forward(b"", tcp=False)) is None
        return asked

    assert order(None) == servers
    assert order(Random(5)) != servers
    assert sorted(order(Random(5))) == servers


def test_an_answer_with_a_clock_expires(catalog: Catalog) -> None:
    wire = asking("nope.service.consul", "A")
    query = parse_query(wire)
    resolver = Resolver(catalog, OPTIONS, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    hot = DnsResponseCache(Packing(), Random(2))
    hot.put(wire, query, resolved, 10.0)
    assert hot.get(wire, 10.5) is not None
    assert hot.get(wire, 11.5) is None


@pytest.mark.parametrize(
    ("contact_ms", "modes"), [(5000, [True]), (5001, [True, False])]
)
def test_an_answer_too_stale_is_asked_of_the_leader(
    catalog: Catalog, contact_ms: int, modes: list[bool]
) -> None:
    asked: list[bool] = []

    class Follower:
        def call(self, method: str, args: Any) -> Reply:
            asked.append(args.allow_stale)
            reply = catalog.call(method, args)
            reply.last_contact_ms = contact_ms if args.allow_stale else 0
            return reply

    wire = asking("web.service.consul", "A")
    query = parse_query(wire)
    options = replace(OPTIONS, max_stale_s=5.0)
    resolver = Resolver(Follower(), options, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    assert asked == modes
    assert (resolved.cells is None) is (len(modes) == 2)


def test_kept_stale_answers_do_not_outlive_max_stale(catalog: Catalog) -> None:
    wire = asking("web.service.consul", "A")
    query = parse_query(wire)
    resolver = Resolver(catalog, OPTIONS, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    resolved.contact_s = 2.0
    hot = DnsResponseCache(Packing(), Random(2), max_stale_s=5.0)
    hot.put(wire, query, resolved, 100.0)
    assert hot.get(wire, 102.9) is not None
    assert hot.get(wire, 103.1) is None


def test_answers_only_the_leader_may_give_are_not_kept(catalog: Catalog) -> None:
    query = parse_query(asking("web.service.consul", "A"))
    options = replace(OPTIONS, allow_stale=False)
    resolver = Resolver(catalog, options, Recursor((), 1.0), lambda: 0.0)
    resolved = asyncio.run(resolver.resolve(query))
    assert resolved is not None
    assert resolved.answer.answers
    assert resolved.cells is None


def test_an_update_is_not_served_and_a_reply_gets_silence() -> None:
    with pytest.raises(FormatError) as update:
        parse_query(struct.pack("!HHHHHH", 7, 5 << 11, 1, 0, 0, 0))
    assert update.value.reply[3] & 0xF == codec.NOTIMP
    with pytest.raises(FormatError) as reply:
        parse_query(struct.pack("!HHHHHH", 7, codec.QR, 1, 0, 0, 0))
    assert reply.value.reply == b""


HEADER = struct.pack("!HHHHHH", 7, 0, 1, 0, 0, 0)


@pytest.mark.parametrize(
    "name",
    [
        b"\xc0\x0c",
        b"\x02\xc0\x0c\xc0\x0d",  # Two pointers that form a loop.
        b"\x40" + b"a" * 64 + b"\0",
        b"\x01a" * 126 + b"\x02aa\0",
        b"\x3fa",
    ],
)
def test_an_invalid_name_gets_a_format_error(name: bytes) -> None:
    with pytest.raises(FormatError) as error:
        parse_query(HEADER + name + b"\0\1\0\1")
    assert error.value.reply[3] & 0xF == codec.FORMERR


def test_the_longest_name_can_contain_any_bytes() -> None:
    query = parse_query(HEADER + b"\x01\xff" * 127 + b"\0\0\1\0\1")
    assert query.labels == (b"\xff",) * 127


def test_a_long_opt_record_keeps_its_size_and_loses_its_options() -> None:
    subnet = b"\0\1\x18\0\1\2\3"
    for padding, expected in ((468, subnet), (3000, b"")):
        question = DNSRecord.question("web.service.consul")
        options = [EDNSOption(8, subnet), EDNSOption(12, bytes(padding))]
        question.add_ar(EDNS0(udp_len=1232, opts=options))
        edns = parse_query(bytes(question.pack())).edns
        assert edns == codec.Edns(1232, expected, other_options=True)


@given(st.binary(max_size=600))
def test_only_a_format_error_leaves_the_parser(data: bytes) -> None:
    try:
        query = parse_query(data)
    except FormatError as error:
        echoed = error.reply[:2] or data[:2]
    else:
        echoed = data[:2]
        assert data[12:].startswith(query.question)
    assert echoed == data[:2]


@given(st.data())
def test_a_flipped_question_never_breaks_the_parser(data: st.DataObject) -> None:
    wire = bytearray(asking("a.b.c.consul", "SRV", edns=1232))
    for _ in range(data.draw(st.integers(1, 4))):
        wire[data.draw(st.integers(0, len(wire) - 1))] = data.draw(st.integers(0, 255))
    try:
        parse_query(bytes(wire))
    except FormatError:
        return


def test_a_prepared_query_answers_in_its_order_and_with_its_ttl(
    catalog: Catalog,
) -> None:
    options = replace(OPTIONS, segment="alpha", service_ttl={"web": 4})
    for _ in range(5):
        reply = ask(catalog, "PQ.query.consul", options=options)
        assert lines(reply.rr, ordered=True) == [
            "PQ.query.consul. 9 IN A 10.0.0.2",
            "PQ.query.consul. 9 IN A 10.0.1.3",
            "PQ.query.consul. 9 IN A 10.0.0.4",
        ]
    asked = catalog.executed
    assert asked.agent == QuerySource(datacenter="dc1", segment="alpha", node="n1")
    assert asked.source == QuerySource(datacenter="dc1", segment="alpha", ip="10.9.9.9")
    found = ask(catalog, "p.q.query.dc1.consul", options=options).rr
    assert {record.ttl for record in found} == {4}


def test_a_prepared_query_answers_srv_and_nodata(catalog: Catalog) -> None:
    reply = ask(catalog, "pq.query.consul", "SRV", edns=4096)
    assert "pq.query.consul. 9 IN SRV 1 1 80 bar.node.dc1.consul." in lines(reply.rr)
    assert "bar.node.dc1.consul. 9 IN A 10.0.0.2" in lines(reply.ar)
    reply = ask(catalog, "pq.query.consul", "AAAA")
    assert reply.header.rcode == RCODE.NOERROR
    assert not reply.rr
    assert "IN SOA" in lines(reply.auth)[0]


def test_the_subnet_of_the_question_is_where_a_query_comes_from(
    catalog: Catalog,
) -> None:
    for name, scope in (("pq.query.consul", 24), ("web.service.consul", 0)):
        subnet = b"\0\1\x18\0\1\2\3"  # 1.2.3.0/24
        query = parse_query(asking(name, "A", edns=4096, subnet=subnet))
        resolver = Resolver(catalog, OPTIONS, Recursor((), 1.0), lambda: 1000.0)
        resolved = asyncio.run(resolver.resolve(query, "10.9.9.9"))
        assert resolved is not None
        wire = codec.pack(query, resolved.answer, Packing(), Random(1), tcp=False)
        (options,) = [r.rdata for r in DNSRecord.parse(wire).ar if r.rtype == QTYPE.OPT]
        (echoed,) = options
        assert echoed.code == 8
        assert echoed.data == b"\0\1\x18" + bytes([scope]) + b"\1\2\3"
    assert catalog.executed.source.ip == "1.2.3.0"


@pytest.mark.parametrize(
    ("subnet", "client"),
    [
        ("00011800 010203", "1.2.3.0"),
        ("00022000 20010db8", "2001:db8::"),
        ("00012000 0102030405", ""),
        ("00092000 01", ""),
        ("", ""),
    ],
)
def test_the_address_of_a_subnet(subnet: str, client: str) -> None:
    data = bytes.fromhex(subnet)
    assert codec.Edns(512, data).client == client


def test_the_cached_responses_are_bounded_in_bytes(catalog: Catalog) -> None:
    async def main() -> None:
        server = DnsServer(catalog, OPTIONS)
        await listen(server)
        try:
            await ask_udp(server.port, "web.service.consul", "A")
            server.cache.max_bytes = 3 * server.cache.size_bytes
            for name in ("Web", "wEb", "weB", "WEb", "wEB", "WEB"):
                reply = await ask_udp(server.port, f"{name}.service.consul", "A")
                assert len(reply.rr) == 2
            assert len(server.cache) == 3
        finally:
            await server.stop()

    asyncio.run(main())
