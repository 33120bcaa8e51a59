"""The cost of a read grows with its result, and not with the tables.

Each read route, UI page and kind of DNS query, and the metrics scrape, runs after a
write to every table, with a state and with ten times that state. The reads ask about
the records named ``mine``. ``scanning_reads.py`` lists those that may cost more in the
large state.
"""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from dnslib import DNSRecord
from endpoints_fakes import run
from line_counter import LineCounter
from msgspec.structs import replace
from named_pages import lock, one_thread, open_page, serve_pages, targets  # noqa: F401
from named_records import id_of, writes
from named_site import ID, TARGETS, Site
from random_writes import ROOT, upsert
from scanning_reads import (
    ENTRIES,
    NOT_MEASURED,
    SCAN_ONLY_ENTRIES,
    SCANS,
    SUMMARY_PAGES,
)

from generators.endpoints import endpoints
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.state_gauges import report_usage
from pyconsul.calls.watch import await_call
from pyconsul.dns.codec import parse_query
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.http.routing import Response
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import acl_write_command
from pyconsul.state.tables.declared import TOKENS
from pyconsul.timeline.change_log import KeyBatch
from pyconsul.types import acl, messages, records
from pyconsul.types.operator import UsageRequest
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryRequest,
    ServiceQuery,
)
from pyconsul.ui.rendering import Library

SMALL, LARGE = 20, 200
"""The numbers of other records in each table."""
MORE_LINES = (LARGE - SMALL) * 3 // 4
"""A scan needs at least one line for each record."""

RACK = "node-meta=rack:mine"
VARIANTS = {
    "/v1/acl/roles": [f"?policy={ID}"],
    "/v1/acl/binding-rules": ["?authmethod=mine"],
    "/v1/acl/tokens": [
        "?servicename=mine",
        "?authmethod=mine",
        f"?policy={ID}",
        f"?role={ID}",
    ],
    "/v1/catalog/node/{node}": ["/v1/catalog/node/db01"],
    "/v1/catalog/nodes": [
        f"?{RACK}",
        f"?node-meta=os:linux&{RACK}",
        "?filter=Node==mine",
    ],
    "/v1/catalog/service/{service}": [
        "?near=mine",
        "?merge-central-config",
        f"/v1/catalog/service/everywhere?{RACK}",
    ],
    "/v1/catalog/services": [f"?{RACK}", f"?{RACK}&filter=ServicePort==0"],
    "/v1/health/checks/{service}": [f"/v1/health/checks/everywhere?{RACK}"],
    "/v1/health/service/{service}": [
        "?passing&tag=v1",
        f"/v1/health/service/everywhere?{RACK}",
        "/v1/health/service/everywhere?tag=mine",
    ],
    "/v1/health/state/{state}": [
        f"/v1/health/state/any?{RACK}",
        f"/v1/health/state/passing?{RACK}",
    ],
    "/v1/query/{id_or_name}/execute": ["?near=_ip"],
}
"""The requests of a route in addition to those in ``TARGETS``."""
NEEDS_QUERY = {
    "/v1/connect/intentions/check": ["?source=mine-caller&destination=mine"],
    "/v1/acl/templated-policy/name/{name}": [
        "/v1/acl/templated-policy/name/builtin/dns"
    ],
}

DNS_QUERIES = {
    "mine.node.consul A": True,
    "mine.node.consul TXT": True,
    "absent.node.consul A": False,
    "mine.service.consul A": True,
    "v1.mine.service.consul SRV": True,
    "_mine._tcp.service.consul SRV": True,
    "mine.connect.consul SRV": True,
    "mine.ingress.consul A": False,
    "mine.virtual.consul A": True,
    "mine.service.mine.peer.consul A": False,
    "mine.service.mine.sg.consul A": True,
    "nearest.query.consul A": True,
    "7f000001.addr.consul A": True,
    "consul SOA": True,
    "consul NS": True,
    "1.0.1.127.in-addr.arpa PTR": True,
    "1.0.2.127.in-addr.arpa PTR": True,
    "1.0.3.127.in-addr.arpa PTR": False,
    f"1{'.0' * 31}.ip6.arpa PTR": True,
    "service.consul A minimised": False,
    "absent.mine.service.consul A minimised": False,
    "absent.node.consul A minimised": False,
}
"""Each query, and whether it has an answer."""

CALLS = {
    "Internal.IntentionUpstreams": messages.ServiceSpecificRequest(
        service_name="mine-caller"
    ),
    "Internal.ServiceDump": messages.DCSpecificRequest(
        filter='Service.Kind == "mesh-gateway"'
    ),
    "Operator.Usage": UsageRequest(),
}
"""The reads without a route that proxies and Consul's agents repeat."""

PAGE_STATUSES = {"sso.html": (400,)}


def register(node, **fields):
    request = messages.RegisterRequest(
        node=node, skip_node_update="address" not in fields, **fields
    )
    return commands.encode_register(request)


def host_writes(name, number):
    """Yield what a name needs in addition to ``writes``, such as its own addresses."""
    address = f"127.1.{number // 250}.{number % 250 + 1}"
    meta = {"rack": name, "os": "linux"}
    yield register(name, id=id_of(name), address=address, node_meta=meta)
    service = records.NodeService(
        service="everywhere", tags=[name], address=address.replace("127.1", "127.2")
    )
    check = records.HealthCheck(check_id="e", service_id="everywhere", status="passing")
    yield register(name, service=service, check=check)
    identity = acl.ACLServiceIdentity(service_name=name)
    key = id_of(f"identity of {name}")
    token = acl.ACLToken(accessor_id=key, secret_id=key, service_identities=[identity])
    yield acl_write_command(TOKENS, [token])


def single_writes():
    """Yield the records that exist only once."""
    for service in (
        records.NodeService(service="consul"),
        records.NodeService(service="six", address="0:0:0:0:0:0:0:1"),
        records.NodeService(service="border", kind="mesh-gateway", port=1),
    ):
        yield register("mine", service=service)
    wanted = ServiceQuery(service="mine", near="_ip")
    query = PreparedQuery(id=id_of("nearest"), name="nearest", service=wanted)
    yield commands.encode_prepared_query(PreparedQueryRequest(op="update", query=query))
    members = [{"Partition": "default"}]
    yield upsert("sameness-group", "mine", Members=members, DefaultForFailover=True)


class LinesOutsideAsyncio(LineCounter):
    """The event loop's work depends on the timers that earlier reads have left."""

    def _note(self, frame, event, argument):
        if event == "call" and frame.f_globals.get("__package__") == "asyncio":
            return None
        return super()._note(frame, event, argument)


class SizedSite(Site):
    def __init__(self, size, omitted):
        super().__init__()
        for command in (*host_writes("mine", 0), *single_writes()):
            self.apply(command)
        for number in range(1, size + 1):
            for table, command in writes(f"other-{number}", 1):
                if table not in omitted:
                    self.apply(command)
            for command in host_writes(f"other-{number}", number):
                self.apply(command)
        self.rounds = [
            [*(command for _, command in writes("x", version)), *host_writes("x", 999)]
            for version in (1, 2)
        ]

    def write_to_every_table(self):
        self.rounds.reverse()
        for command in self.rounds[0]:
            self.apply(command)

    async def measure(self, read):
        """Return the work of a read that has run before, but not since a write."""
        self.write_to_every_table()
        await read(self)
        self.write_to_every_table()
        await asyncio.sleep(1)
        with LinesOutsideAsyncio() as lines:
            await read(self)
        return lines.count


class PagesSite(SizedSite):
    """The other keys share one prefix, because the KV tree counts the top level.

    There are no other overrides. Their number has a limit, and their list is scanned.
    """

    def __init__(self, size, omitted):
        super().__init__(size, ("keys", "overrides", *omitted))
        serve_pages(self)
        for number in range(1, size + 1):
            self.apply(lock(f"other-{number}", f"others/{number}/key"))

    def write_to_every_table(self):
        super().write_to_every_table()
        # A timeline reads the logs and the last minute's KV writes, which have limits.
        history = self.cluster.server.history
        history._batch = KeyBatch()
        for log in history.logs.values():
            log.entries.clear()


async def show(target, site):
    response = await open_page(target, site)
    assert response.status in PAGE_STATUSES.get(target, (200, 302)), (
        target,
        response.body,
    )
    assert b"This page is incomplete" not in response.body, target


async def request(method, target, site):
    response = site.send(method, target)
    response = response if isinstance(response, Response) else await response
    assert response.status == 200, (target, response.body)


async def resolve(text, site):
    name, qtype, *minimised = text.split()
    options = DnsOptions(datacenter="dc1", node_name="n1", token=ROOT)
    options = replace(options, enable_qname_minimisation=bool(minimised))
    resolver = Resolver(site.cluster.server, options, Recursor((), 1.0), lambda: 1)
    query = parse_query(bytes(DNSRecord.question(name, qtype).pack()))
    resolved = await resolver.resolve(query, "127.1.0.1")
    assert bool(resolved.answer.answers) == DNS_QUERIES[text], text


async def call(method, site):
    args = replace(CALLS[method], token=ROOT)
    assert (await await_call(site.cluster.server, method, args)).value


async def scrape(site):
    """Run the collector that reads the state store."""
    report_usage(Metrics(), site.cluster.state, "dc1")


def read_routes():
    return [
        endpoint
        for endpoint in endpoints()
        if endpoint.method == "GET" or "blocking" in endpoint.shared
    ]


def all_reads():
    reads = {"metrics": scrape}
    for endpoint in read_routes():
        path = endpoint.path
        if not path.startswith(tuple(NOT_MEASURED)):
            targets = TARGETS.get(path) or NEEDS_QUERY.get(path, [""])
            for target in (*targets, *VARIANTS.get(path, ())):
                url = target if target.startswith("/") else path + target
                name = url if endpoint.method == "GET" else f"{endpoint.method} {url}"
                reads[name] = partial(request, endpoint.method, url)
    reads |= {text: partial(resolve, text) for text in DNS_QUERIES}
    return reads | {method: partial(call, method) for method in CALLS}


async def growing_reads(reads, omitted=(), site=SizedSite):
    """Return the additional lines of each read that costs more in the large state."""
    small, large = site(SMALL, omitted), site(LARGE, omitted)
    more = {
        name: await large.measure(read) - await small.measure(read)
        for name, read in reads.items()
    }
    for each in (small, large):
        each.cluster.server.stop()
    return {name: lines for name, lines in more.items() if lines > MORE_LINES}


def test_only_the_listed_reads_cost_more_in_a_larger_state():
    growing = run(lambda: growing_reads(all_reads()))
    assert {name: lines for name, lines in growing.items() if name not in SCANS} == {}
    assert SCANS.keys() - growing.keys() == set(), "these reads no longer scan"


@pytest.mark.usefixtures("one_thread")
def test_only_the_pages_that_summarize_a_table_cost_more_in_a_larger_state():
    pages = {target: partial(show, target) for target in targets(Library().pages)}
    growing = run(lambda: growing_reads(pages, site=PagesSite))
    assert {t: lines for t, lines in growing.items() if t not in SUMMARY_PAGES} == {}
    assert SUMMARY_PAGES.keys() - growing.keys() == set(), "these no longer scan"


def test_the_reads_of_proxies_do_not_grow_with_the_catalog():
    reads = {name: all_reads()[name] for name in SCAN_ONLY_ENTRIES}
    assert run(lambda: growing_reads(reads, ENTRIES)) == {}


def test_every_listed_read_exists_and_has_a_reason():
    paths = {endpoint.path for endpoint in read_routes()}
    assert SCANS.keys() <= all_reads().keys()
    assert VARIANTS.keys() | NEEDS_QUERY.keys() <= paths
    assert all(any(path.startswith(start) for path in paths) for start in NOT_MEASURED)
    assert all((*SCANS.values(), *NOT_MEASURED.values()))
