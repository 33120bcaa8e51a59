"""A write that changes the result of a catalog read marks one of the read's items.

``test_read_indexes.py`` checks whole requests. This test reads the state directly, so
it can afford enough writes to reach rare states, such as a hidden drain.
"""

from __future__ import annotations

from functools import partial

import pytest
from log_histories import uuid
from random_writes import SERVICES, RandomWrites
from scale import scaled

from pyconsul.state.memdb import journal
from pyconsul.state.store import StateStore

META = {"env": "prod"}


class Probe:
    """Follows one read like a blocking query."""

    def __init__(self, reader):
        self.reader = reader
        self.changes = 0
        self.read()

    def read(self):
        self.last, self.has_fired = self.reader(), False
        value = self.last.value
        is_list = isinstance(value, list)
        self.value = [getattr(v, "record", v) for v in value] if is_list else value
        for cell in self.last.cells:
            cell.subscribe(self)

    def fire(self):
        self.has_fired = True

    def check(self):
        before, value, has_fired = self.last, self.value, self.has_fired
        for cell in before.cells:
            cell.unsubscribe(self)
        self.read()
        assert self.last.index >= before.index, self.reader
        if self.value != value:
            self.changes += 1
            assert has_fired, self.reader
            changed_index = self.last.changed_index or self.last.index
            assert changed_index > before.index, self.reader


def readers(state):
    for node in ("n1", "n2"):
        yield partial(state.node_services, node, True)
        yield partial(state.node_checks, node, True, True)
        yield partial(state.node_drains, node)
        yield partial(state.node_info, node)
        yield partial(state.node_service, node, "", "s1")
    yield partial(state.node_services, uuid(1))
    yield partial(state.node_service, "", uuid(1), "s1")
    for service in SERVICES:
        yield partial(state.service_checks, service)
        yield partial(state.service_nodes, service)
        yield partial(state.service_nodes, service, connect=True)
        yield partial(state.check_service_nodes, service)
    for meta in (None, META):
        yield partial(state.checks_not_passing, meta)
        for status in ("critical", "warning", "passing"):
            yield partial(state.checks_in_state, status, meta)


@pytest.mark.parametrize("marks_max", [journal.MARKS_MAX, 5])
@pytest.mark.parametrize("seed", range(scaled(2, 100)))
def test_a_changed_result_wakes_its_query_and_ends_a_later_one(
    seed, marks_max, monkeypatch
):
    monkeypatch.setattr(journal, "MARKS_MAX", marks_max)
    state = StateStore()
    writes = RandomWrites(seed + marks_max, state)
    writes.topic = [writes.register] * 4 + [writes.override, writes.maintenance] * 2
    writes.topic += [writes.deregister, writes.txn]
    probes = [Probe(reader) for reader in readers(state)]
    for index in range(2, 400):
        state.apply(index, writes.next(index))
        for probe in probes:
            probe.check()
    assert sum(probe.changes for probe in probes) > 100


def test_a_client_from_before_a_restore_gets_the_restored_result():
    state = StateStore()
    writes = RandomWrites(1, state)
    state.apply(2, writes.register())
    snapshot = list(state.snapshot().chunks())
    for index in range(3, 40):
        state.apply(index, writes.register())
    seen = state.node_services("absent").index
    state.restore(snapshot)
    for index in range(41, 80):
        state.apply(index, writes.register())
    assert state.node_services("absent").changed_index > seen
