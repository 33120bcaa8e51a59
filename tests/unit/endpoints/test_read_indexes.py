"""Every change of a result raises its index, wakes its query and clears its caches.

The index never falls, and a query that arrives after the change does not wait.

A server applies random writes, and each read method is checked after each write.
``--scale`` runs more seeds, and ``INDEX_SEED=7`` repeats one.

Two changes keep the index, for the reasons in ``docs/design/state.md``: other
permissions of the request's token, and another order of a ``?near`` result.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections import Counter
from functools import partial
from random import Random
from typing import Any, NamedTuple

import msgspec
import pytest
from dnslib import EDNS0, DNSRecord
from endpoints_fakes import Cluster, run
from msgspec.structs import replace
from random_writes import NARROW, ROOT, RandomWrites
from read_variants import DNS_NAMES, EXEMPT, URLS, VARIANTS
from scale import scaled

from pyconsul.calls.method_spec import Flag
from pyconsul.calls.methods import METHODS, READ_METHODS
from pyconsul.calls.query_cache import UNWATCHED_TTL_S, CacheResult, QueryCache
from pyconsul.calls.watch import await_call
from pyconsul.dns.codec import Packing, pack, parse_query
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.resolver import Resolver
from pyconsul.dns.server import DnsResponseCache
from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.http.routing import Response
from pyconsul.net.rpc.reply_cache import ReplyCache
from pyconsul.state import commands
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.internal import ServiceDump
from pyconsul.types.messages import Reply, Row, TombstoneRequest

SEEDS = range(scaled(8, 200))
if "INDEX_SEED" in os.environ:
    SEEDS = [int(os.environ["INDEX_SEED"])]
WRITES = 80
_SHUFFLED = ("PreparedQuery.Execute", "PreparedQuery.ExecuteRemote")
_NOT_FOUND_IF_EMPTY = ("PreparedQuery.Explain", "PreparedQuery.Get")
"""The methods whose empty result is an error on the wire."""
_CANNOT_BLOCK = Flag.NON_BLOCKING | Flag.LOCAL


_ENCODER = msgspec.json.Encoder(enc_hook=int, order="deterministic")


def records_in(value):
    """Replace rows, which also hold cached encodings, with their records."""
    if isinstance(value, list):
        return [item.record if isinstance(item, Row) else item for item in value]
    if isinstance(value, ServiceDump):
        return records_in(value.rows), value.gateways, value.service_count
    return value.record if isinstance(value, Row) else value


def encode(value):
    return _ENCODER.encode(records_in(value))


class Outcome(NamedTuple):
    """What a client sees: the encoded result, or an error message without an index."""

    content: Any
    index: int = 0
    reply: Reply | None = None


class OverNetwork:
    """Answers as a server answers a client agent: later, and without watch cells."""

    def __init__(self, server):
        self.server = server

    def call(self, method, args):
        return asyncio.ensure_future(self._call(method, args))

    async def _call(self, method, args):
        reply = await await_call(self.server, method, args)
        return Reply(reply.value, reply.index, filtered=reply.filtered)


class World:
    """A server with each of the caches that can stand between it and a client."""

    def __init__(self):
        self.cluster = Cluster(
            acl=AclOptions(enabled=True, default_allow=False),
            connect=ConnectOptions(enabled=True),
        )
        server = self.server = self.cluster.server
        server.history.on_leader_change(server.address, 0, 1)
        clock = asyncio.get_running_loop().time
        self.server_cache = QueryCache(server, server.resolver, clock)
        self.client_cache = QueryCache(OverNetwork(server), server.resolver, clock)
        self.rpc_cache = ReplyCache()
        self.rpc_cache.has_lease = self.cluster.log.has_lease
        options = HttpOptions(node_name="n1", datacenter="dc1")
        self.http = HttpApp(server, build_routes(options, ui_path="/ui/"), options)
        self.http.agent_cache = self.server_cache
        dns = DnsOptions(datacenter="dc1", node_name="n1", token=ROOT)
        self.dns = Resolver(server, dns, Recursor((), 1.0), clock)
        self.dns_cache = DnsResponseCache(Packing(), Random(1))
        self.failures: dict[str, str] = {}
        self.counts = Counter()
        self.step = ""

    def apply(self, command):
        log = self.cluster.log
        log.index = log.applied_index = log.index + 1
        self.cluster.state.apply(log.index, command)

    def restart(self):
        """Replace the state with its snapshot, as a server does when it starts."""
        state = self.cluster.state
        state.restore(list(state.snapshot().chunks()))

    def reap_tombstones(self):
        request = TombstoneRequest(reap_index=self.cluster.log.index)
        self.apply(commands.encode_tombstone(request))

    def expect(self, holds, probe, problem):
        if not holds:
            self.failures.setdefault(f"{probe}: {problem}", self.step)

    def close(self):
        self.client_cache.clear()
        self.server.stop()


class MethodProbe:
    """Follows one request through direct calls, a blocking query and the caches."""

    def __init__(self, world, method, fields, token):
        self.world, self.method = world, method
        self.name = f"{method} {fields} {'root' if token == ROOT else 'narrow'}"
        self.args = METHODS[method].args(token=token, **fields)
        self.can_block = method == "Area.List" or not (
            METHODS[method].flags & _CANNOT_BLOCK
        )
        self.is_sorted_by_rtt = "source" in fields
        self.last = self.authorizer = self.blocked = None
        self.highest_index = self.outdated_index = 0
        """The highest indexes of all results so far, and of any other result."""

    def content(self, reply):
        value = reply.value
        if self.method in _SHUFFLED and value is not None:
            value = replace(value, nodes=sorted(value.nodes or (), key=encode))
        if self.is_sorted_by_rtt:
            return [encode(row) for row in value], reply.filtered
        return encode(value), reply.filtered

    def without_order(self, outcome):
        if self.is_sorted_by_rtt and outcome.reply:
            return sorted(outcome.content[0]), outcome.content[1]
        return outcome.content

    async def outcome(self, call, *args):
        try:
            reply = call(*args)
            reply = await reply if asyncio.isfuture(reply) else reply
        except ConsulError as error:
            return Outcome(str(error))
        reply = reply.reply if isinstance(reply, CacheResult) else reply
        if self.method in _NOT_FOUND_IF_EMPTY and not reply.value:
            return Outcome("not found")
        return Outcome(self.content(reply), reply.index, reply)

    def expect(self, holds, problem):
        self.world.expect(holds, self.name, problem)

    async def check(self):
        server = self.world.server
        current = await self.outcome(server.call, self.method, self.args)
        authorizer = server.resolver.resolve(self.args.token)
        last = self.last or current
        has_changed = self.without_order(current) != self.without_order(last)
        self.world.counts[self.method] += has_changed
        if getattr(self.args, "peer_name", ""):
            self.world.counts[f"{self.method} of a peer"] += has_changed
        if getattr(self.args, "sameness_group", "") and current.reply and last.reply:
            self.world.counts["group reads"] += has_changed
        if self.can_block:
            if has_changed and authorizer is self.authorizer:
                self.outdated_index = max(self.outdated_index, last.index)
            if authorizer is not self.authorizer:
                self.highest_index = 0  # Hidden records add nothing to the index.
            is_higher = not current.reply or current.index > self.outdated_index
            self.expect(is_higher, "the index did not rise")
            if current.reply:
                is_newer = current.reply.is_newer_than(self.outdated_index)
                self.expect(is_newer, "a query with an earlier index would wait")
                self.expect(current.index >= self.highest_index, "the index fell")
                self.highest_index = current.index
            if has_changed and last.reply and not current.reply:
                await self.check_late_query(last)
            await self.check_blocking_query(current, has_changed)
        await self.check_caches(current)
        self.last, self.authorizer = current, authorizer

    async def check_late_query(self, last):
        """Check that a query with the last index does not wait for an earlier error."""
        args = replace(self.args, min_query_index=last.index, max_query_time=SECOND)
        began = self.world.server.now()
        await self.outcome(self.world.server.call, self.method, args)
        self.expect(self.world.server.now() == began, "a late query missed the error")

    async def check_blocking_query(self, current, has_changed):
        if self.blocked is not None and has_changed:
            self.expect(self.blocked.done(), "the blocking query did not return")
        if self.blocked is not None and self.blocked.done():
            woken = await self.outcome(lambda: self.blocked)
            is_same = self.without_order(woken) == self.without_order(current)
            self.expect(is_same, "the blocking query returned another result")
            self.blocked = None
        if self.blocked is None and current.reply:
            args = replace(self.args, min_query_index=current.index)
            self.blocked = self.world.server.call(self.method, args)

    async def check_caches(self, current):
        world, method, args = self.world, self.method, self.args
        cached = await self.outcome(world.server_cache.get, method, args)
        self.expect(cached.content == current.content, "outdated in a server's cache")
        # After an error, a client agent serves its last result until it retries.
        if current.reply:
            get = world.client_cache.get
            if self.last and not self.last.reply:
                get = partial(get, max_age_s=0)
            cached = await self.outcome(get, method, args)
            is_same = self.without_order(cached) == self.without_order(current)
            self.expect(is_same, "outdated in a client agent's cache")
        request = self.name.encode()
        body = repr(current[:2]).encode()
        if (stored := world.rpc_cache.find(method, request)) is not None:
            world.counts["RPC cache hits"] += 1
            self.expect(stored == body, "outdated in the RPC reply cache")
        elif current.reply:
            world.rpc_cache.offer(method, request, args, current.reply, body)


class HttpProbe:
    """Compares the cached response to one HTTP request with a new response."""

    def __init__(self, world, url, token):
        self.world, self.url, self.token = world, url, token

    async def check(self):
        world, app = self.world, self.world.http
        headers = {b"x-consul-token": self.token.encode()}
        response = app.handle(app.open("GET", self.url.encode(), headers, "127.0.0.1"))
        response = response if isinstance(response, Response) else await response
        index = re.findall(rb"X-Consul-Index: \d+", response.headers)
        key, body = f"{self.url} {self.token}".encode(), bytes(response.body)
        body += b"".join(index if "cached" not in self.url else ())
        if (cached := app.response_cache.entries.get(key)) is not None:
            world.counts["HTTP cache hits"] += 1
            stored = cached.status, cached.head + (cached.body or b"")
            is_same = stored == (response.status, body)
            world.expect(is_same, self.url, "outdated in the response cache")
        elif response.cells:
            app.response_cache.offer(key, response.status, b"", body, response.cells)


class DnsProbe:
    """Compares the cached response to one DNS query with a new response."""

    def __init__(self, world, name):
        self.world, self.name = world, name
        question = DNSRecord.question(name, "SRV")
        question.add_ar(EDNS0(udp_len=4096))
        self.packet = bytes(question.pack())

    @staticmethod
    def content(packet):
        """Return a response's status and records, without their order."""
        response = DNSRecord.parse(packet)
        assert not response.header.tc
        return response.header.rcode, sorted(map(str, response.rr + response.ar))

    async def check(self):
        world, query = self.world, parse_query(self.packet)
        resolved = await world.dns.resolve(query)
        if (cached := world.dns_cache.get(self.packet, 0.0)) is not None:
            world.counts["DNS cache hits"] += 1
            fresh = pack(query, resolved.answer, Packing(), None, tcp=False)
            is_same = self.content(cached) == self.content(fresh)
            world.expect(is_same, self.name, "outdated in the DNS cache")
        world.dns_cache.put(self.packet, query, resolved, 0.0)


async def explore(seed):
    world = World()
    writes = RandomWrites(seed, world.cluster.state)
    for command in writes.setup():
        world.apply(command)
    probes = [
        MethodProbe(world, method, fields, token)
        for method, variants in VARIANTS.items()
        for fields in variants
        for token in (ROOT, NARROW)
    ]
    requests = [
        *(HttpProbe(world, url, token) for url in URLS for token in (ROOT, NARROW)),
        *(DnsProbe(world, name) for name in DNS_NAMES),
    ]
    for probe in (*probes, *requests):
        await probe.check()
    for step in range(WRITES):
        if step % 20 == 19:
            world.step = f"seed {seed}, step {step}: restart"
            world.restart()
        elif step == WRITES // 2:
            world.step = f"seed {seed}, step {step}: reap"
            world.reap_tombstones()
            # A client that is older than a reaped tombstone can miss that deletion.
            for probe in probes:
                if probe.method.startswith("KVS.List"):
                    probe.highest_index = probe.outdated_index = 0
        else:
            command = writes.next(world.cluster.log.index + 1)
            world.step = f"seed {seed}, step {step}: {command!r}"
            world.apply(command)
        await asyncio.sleep(UNWATCHED_TTL_S * 2)
        for probe in (*probes, *requests):
            await probe.check()
    world.close()
    await asyncio.sleep(1)
    return world


def test_every_read_method_is_checked_or_has_a_reason_to_be_exempt():
    assert VARIANTS.keys() ^ EXEMPT.keys() == READ_METHODS
    assert all(VARIANTS.values())
    assert all(EXEMPT.values())


@pytest.mark.long
@pytest.mark.timeout(60 * len(SEEDS))
def test_a_changed_result_has_a_higher_index_and_is_in_no_cache():
    counts, failures = Counter(), {}
    for seed in SEEDS:
        world = run(lambda seed=seed: explore(seed))
        counts += world.counts
        failures = world.failures | failures
    assert not failures, "\n".join(f"{k} ({v:.300})" for k, v in failures.items())
    if len(SEEDS) >= 8:  # The writes of eight seeds change every table.
        hits = ("RPC cache hits", "HTTP cache hits", "DNS cache hits")
        imported = {
            f"{method} of a peer"
            for method, variants in VARIANTS.items()
            if any("peer_name" in fields for fields in variants)
        }
        never_happened = {*VARIANTS, *hits, *imported, "group reads"} - counts.keys()
        assert not never_happened
