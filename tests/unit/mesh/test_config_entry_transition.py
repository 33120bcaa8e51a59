"""A secondary datacenter reaches any state of config entries that the primary can."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from scale import scaled

from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.endpoints.connect.config_entry_transition import plan_transition
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import decode_record, encode_config_entry
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest, entry_key
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.gomsgpack import unpack

NAMES = "abc"
SUBSETS = ("blue", "green")


def entry(kind, name, **fields):
    return normalise(ConfigEntry(kind=kind, name=name, fields=fields))


def resolver(name, *subsets, **fields):
    subsets = {subset: {"OnlyPassing": True} for subset in subsets}
    return entry("service-resolver", name, Subsets=subsets, **fields)


def splitter(name, **target):
    return entry("service-splitter", name, Splits=[{"Weight": 100, **target}])


def protocol(name, value):
    return entry("service-defaults", name, Protocol=value)


def by_key(*entries):
    return {entry_key(one.kind, one.name): one for one in entries}


def entries_of(store):
    return by_key(*(row.record for row in store.config_entries("").value))


def fields_of(entries):
    return {key: one.fields for key, one in entries.items()}


def catch_up(stored, wanted):
    """Apply the plan; return the resulting entries, the requests and the errors."""
    store = StateStore()
    for one in stored.values():
        store.insert_config_entry(one)
    commands = asyncio.run(plan_transition(stored, wanted))
    results = [store.apply(10_000 + n, one) for n, one in enumerate(commands)]
    errors = [result for result in results if isinstance(result, CommandError)]
    requests = [decode_record(unpack(command[1:])) for command in commands]
    return entries_of(store), requests, errors


def test_a_subset_is_replaced_without_deleting_an_entry():
    stored, wanted = (
        by_key(protocol("a", "http"), resolver("a", s), splitter("a", ServiceSubset=s))
        for s in SUBSETS
    )
    reached, requests, errors = catch_up(stored, wanted)
    assert (fields_of(reached), errors) == (fields_of(wanted), [])
    assert [request.op for request in requests] == ["upsert"] * 3


def test_the_protocol_changes_below_an_unchanged_splitter():
    stored, wanted = (
        by_key(protocol("a", name), protocol("b", name), splitter("a", Service="b"))
        for name in ("http", "grpc")
    )
    reached, _, errors = catch_up(stored, wanted)
    assert (fields_of(reached), errors) == (fields_of(wanted), [])


def test_resolvers_that_refer_to_each_other_are_created_and_deleted():
    both = by_key(
        *(
            resolver(a, "blue", Failover={"*": {"Service": b, "ServiceSubset": "blue"}})
            for a, b in ("ab", "ba")
        )
    )
    for stored, wanted in (({}, both), (both, {})):
        reached, _, errors = catch_up(stored, wanted)
        assert (fields_of(reached), errors) == (fields_of(wanted), [])


def test_an_unreachable_state_is_reported_and_disturbs_nothing():
    stored = by_key(protocol("a", "http"), splitter("a", Service="a"))
    wanted = stored | by_key(protocol("a", "tcp"), protocol("b", "http"))
    reached, requests, errors = catch_up(stored, wanted)
    assert fields_of(reached) == fields_of(stored | by_key(protocol("b", "http")))
    assert (len(requests), len(errors)) == (2, 1)


def random_entry(random):
    name, other = random.choice(NAMES), random.choice(NAMES)
    target = {"Service": other, "ServiceSubset": random.choice(("", *SUBSETS))}
    subsets = random.sample(SUBSETS, random.randrange(3))
    value = random.choice(("http", "http", "grpc", "tcp"))
    return random.choice(
        (
            lambda: protocol(name, value),
            lambda: entry("proxy-defaults", "global", Config={"protocol": value}),
            lambda: resolver(name, *subsets),
            lambda: resolver(name, *subsets, Failover={"*": target}),
            lambda: resolver(name, Redirect=target),
            lambda: splitter(name, **target),
            lambda: entry("service-router", name, Routes=[{"Destination": target}]),
            lambda: entry(random.choice(("ingress", "terminating")) + "-gateway", "gw"),
        )
    )()


@pytest.mark.parametrize("seed", range(scaled(3, 100, quick=1)))
def test_any_two_states_of_a_random_history_are_connected(seed):
    random, primary, states = Random(seed), StateStore(), [{}]
    for index in range(1, 1500):
        gone = random.random() < 0.25
        try:
            change = random_entry(random)
            primary.check_change(change, "dc1", gone=gone)
        except ConsulError:
            continue
        request = ConfigEntryRequest(op="delete" if gone else "upsert", entry=change)
        primary.apply(index, encode_config_entry(request))
        states.append(entries_of(primary))
    for _ in range(50):
        stored, wanted = random.sample(states, 2)
        reached, _, errors = catch_up(stored, wanted)
        assert (fields_of(reached), errors) == (fields_of(wanted), [])
