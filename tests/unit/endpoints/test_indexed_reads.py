"""A read that uses an index equals a scan, and a sliced dump shows one Raft index."""

from __future__ import annotations

from collections import Counter

import pytest
from endpoints_fakes import Cluster, run
from indexed_writes import ADDRESSES, IDS, METAS, IndexedWrites
from random_writes import SERVICES
from scale import scaled

from pyconsul.acl.templates import is_for_service
from pyconsul.calls.catalog_totals import usage_counts
from pyconsul.lib import timeslice
from pyconsul.lib.ip_addresses import parse_ip
from pyconsul.lib.timeslice import resolved, run_to_end
from pyconsul.net.rpc.codec.bodies import decode_value
from pyconsul.net.rpc.codec.replies import CUSTOM_FORMATS
from pyconsul.net.rpc.framing import encode_value
from pyconsul.state.apply_acl_mesh import acl_write_command
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import BY_LINK, TOKENS, UNDECODABLE
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.messages import DCSpecificRequest

SEEDS = range(scaled(4, 200))


def history(seed, state, steps=200):
    """Apply writes, rollbacks and restores, and yield after each."""
    writes = IndexedWrites(seed, state)
    for index in range(1, steps):
        state.apply(index, writes.next(index))
        if index % 70 == 0:
            state.restore(list(state.snapshot().chunks()))
        yield


def records(read):
    return [row.record for row in run_to_end(resolved(read.value))]


def is_at(address, *known):
    return (parse_ip(address) or address) in [parse_ip(one) or one for one in known]


def has(node, meta):
    return meta.items() <= (node.meta or {}).items()


def catalog_pairs(state):
    """Yield the name of each indexed read, its result and the result of a scan."""
    nodes, instances = records(state.nodes()), records(state.all_instances())
    for address in ADDRESSES:
        expected = [node for node in nodes if is_at(address, node.address)]
        yield "nodes at", records(state.nodes_at(address)), expected
        expected = [
            one
            for one in instances
            for tagged in [(one.service.tagged_addresses or {}).values()]
            if is_at(address, one.service.address, *(t.address for t in tagged))
        ]
        yield "instances at", records(state.services_at(address)), expected
    for meta in METAS:
        yield "nodes", records(state.nodes(meta)), [n for n in nodes if has(n, meta)]
        expected = [one for one in instances if has(one.node, meta)]
        yield "instances", records(state.all_instances(meta)), expected
        names = [*dict.fromkeys(one.service.service for one in expected)]
        yield "names", [*state.services(meta).value], names
        for name in SERVICES:
            own = [one for one in expected if one.service.service.lower() == name]
            found = state.service_nodes(service_key(name), meta=meta)
            yield "one service", records(found), own
    first = {one.service.service.lower(): one.service for one in reversed(instances)}
    for kind in ("", "mesh-gateway"):
        keys = {i.service.service.lower() for i in instances if i.service.kind == kind}
        expected = sorted(first[key].service for key in keys)
        yield "kind", state.names_of_kind(kind).value, expected
    dump, usage = state.node_dump(), state.catalog_usage()
    counts = run_to_end(usage_counts(dump.value))
    yield "usage", (usage.value, usage.index), (counts, dump.index)
    services = [one.service for one in instances]
    billable = sum(not s.kind and s.service.lower() != "consul" for s in services)
    gauges = state.usage()
    yield "gauge", gauges["service_instances"], len(services)
    yield "billable", gauges["billable_service_instances"], billable


def table_pairs(state):
    whole = state.intentions()
    for name in (*SERVICES, "A"):
        read = state.intentions_from({name, "*"})
        expected = [one for one in whole.value if one.source_name in (name, "*")]
        yield "sources", read.value, expected
        yield "index", read.index, whole.index
    table = state.table(TOKENS)
    for key, name in zip(IDS, SERVICES, strict=True):
        expected = [one for one in whole.value if one.id == key]
        yield "legacy ID", state.intentions_with_id(key).value, expected
        expected = [token for token in table.all() if is_for_service(token, name)]
        yield "tokens", table.where(BY_LINK, ("service", name)), expected


def test_indexed_reads_equal_a_scan_after_writes_rollbacks_and_restores():
    found = Counter()
    for seed in SEEDS:
        state = StateStore()
        for _ in history(seed, state):
            for name, result, expected in (*catalog_pairs(state), *table_pairs(state)):
                assert result == expected, (seed, name)
                found[name] += bool(result)
    assert all(found.values()), found


@pytest.mark.parametrize("dump", [StateStore.node_dump, StateStore.service_dump])
def test_a_sliced_dump_has_the_rows_of_its_index(dump, monkeypatch):
    monkeypatch.setattr(timeslice, "_ITEMS_PER_STEP", 1)
    outdated = 0
    for seed in SEEDS:
        state, waiting = StateStore(), []
        for _ in history(seed, state):
            now = run_to_end(resolved(dump(state).value))
            waiting.append((dump(state).value, now))
            if len(waiting) > 3:
                lazy, expected = waiting.pop(0)
                assert plain(run_to_end(resolved(lazy))) == plain(expected), seed
                outdated += plain(expected) != plain(now)
    assert outdated


def plain(items):
    return [getattr(item, "record", item) for item in items]


def test_a_dump_that_nobody_runs_does_not_burden_later_writes(monkeypatch):
    monkeypatch.setattr(timeslice, "_ITEMS_PER_STEP", 1)
    state = StateStore()
    [*history(0, state, 30)]
    read = state.node_dump()
    scans = state.catalog(DCSpecificRequest().scope).scans
    assert len(scans) == 1
    del read
    assert not scans


def test_counts_and_the_dump_of_an_older_server_give_the_same_usage():
    async def usage(cluster, seen_by_server):
        codec, asked = CUSTOM_FORMATS[method], DCSpecificRequest(only_counts=True)
        reply = await cluster.ask(method, seen_by_server)
        sent = encode_value(codec.write(reply, seen_by_server))
        received = codec.read(decode_value(sent), asked)
        assert isinstance(received.value, dict) == seen_by_server.only_counts
        return run_to_end(usage_counts(received.value)), received.index

    async def scenario():
        cluster = Cluster()
        [*history(0, cluster.state, 60)]
        counted = await usage(cluster, DCSpecificRequest(only_counts=True))
        assert counted == await usage(cluster, DCSpecificRequest())
        assert counted[0]["ServiceInstances"]

    method = "Internal.NodeDump"
    run(scenario)


@pytest.mark.parametrize("links", [7, [7], [None]])
def test_a_token_with_malformed_links_is_stored_and_not_overlooked(links):
    state = StateStore()
    token = IndexedWrites(0, state).token(IDS[0], [], [])
    command = acl_write_command(TOKENS, [token])
    body = unpack(command[1:])
    body["Tokens"][0]["ServiceIdentities"] = links
    assert not isinstance(state.apply(1, command[:1] + pack(body)), Exception)
    table = state.table(TOKENS)
    assert len(table) == 1
    assert len(table.where(BY_LINK, UNDECODABLE)) == (links != [None])
