"""Caches stay within their byte limits, whatever the size of their entries."""

from __future__ import annotations

import tracemalloc

import pytest

from pyconsul.types.messages import Row
from pyconsul.types.records import NodeService
from pyconsul_support.bounded import MEMO_BYTES, BoundedDict, estimate_bytes, memoize


def retained_bytes(work) -> int:
    tracemalloc.start()
    try:
        _result = work()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("count", "length"), [(20_000, 1), (100, 200_000)])
def test_a_dict_and_a_memoized_function_stay_within_the_limit(count, length):
    table, upper = BoundedDict(), memoize()(lambda text: text.upper())
    for store in (lambda key: table.put(key, key.upper()), upper):

        def fill(store=store):
            for number in range(count):
                store(f"{number}" + "a" * length)

        before = MEMO_BYTES.times
        assert retained_bytes(fill) <= MEMO_BYTES
        assert MEMO_BYTES.times > before


def test_an_oversized_value_removes_only_the_value_that_it_replaces():
    table = BoundedDict()
    table.put("small", 1)
    table.put("large", "old")
    table.put("large", "x" * MEMO_BYTES)
    assert table == {"small": 1}


def test_a_memoized_function_runs_once_and_does_not_cache_errors():
    calls = []

    @memoize()
    def parse(text):
        calls.append(text)
        return int(text)

    assert parse("1") == parse("1") == 1
    for _ in range(2):
        with pytest.raises(ValueError, match="invalid literal"):
            parse("x")
    assert calls == ["1", "x", "x"]


@pytest.mark.parametrize("tag", ["v1", "x" * 5000, "\udcff" * 4000], ids=len)
def test_the_estimate_for_a_list_of_rows_is_close_to_its_memory(tag):
    def rows():
        return [
            Row(NodeService(id=f"web-{n}", service="web", tags=[f"{tag}{n}"]))
            for n in range(500)
        ]

    assert 0.5 < estimate_bytes(rows()) / retained_bytes(rows) < 4
