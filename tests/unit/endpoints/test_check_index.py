"""The index of checks by status gives the same results as a scan of all checks."""

from __future__ import annotations

import pytest
from random_writes import RandomWrites
from scale import scaled

from pyconsul.filter import compile_filter
from pyconsul.filter.schema import HEALTH_CHECK
from pyconsul.state.store import StateStore


def checks(read):
    return [row.record for row in read.value]


@pytest.mark.parametrize("seed", range(scaled(4, 200)))
def test_indexed_checks_equal_a_scan_after_writes_rollbacks_and_restores(seed):
    state = StateStore()
    writes = RandomWrites(seed, state)
    writes.topic = [writes.register] * 4 + [writes.override, writes.maintenance] * 2
    writes.topic += [writes.deregister, writes.txn]
    found = 0
    for index in range(1, 300):
        state.apply(index, writes.next(index))
        if index % 60 == 0:
            state.restore(list(state.snapshot().chunks()))
        for meta in (None, {"env": "prod"}):
            scanned = checks(state.checks_in_state("any", meta))
            for status in ("critical", "warning"):
                expected = [check for check in scanned if check.status == status]
                assert checks(state.checks_in_state(status, meta)) == expected
            expected = [check for check in scanned if check.status != "passing"]
            assert checks(state.checks_not_passing(meta)) == expected
            found += len(expected)
    assert found


@pytest.mark.parametrize(
    ("expression", "uses_index"),
    [
        ('Status != "passing"', True),
        ("Status == critical or Status == warning", True),
        ("not Status == passing and Node == a", True),
        ("Status == passing", False),
        ("Status != critical", False),
        ("Status != passing or Node == a", False),
        ("not (Status == passing and Node == a)", False),
        ("Name != passing", False),
    ],
)
def test_only_a_filter_that_rejects_every_passing_check_uses_the_index(
    expression, uses_index
):
    selects = compile_filter(expression, HEALTH_CHECK)
    assert selects.excludes("Status", "passing") == uses_index
