"""How ``exec`` splits nodes into batches and events, and bounds their output."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_support.formats.goregex import compile_regex
from pyconsul_watch.remote_exec.node_filters import node_filters
from pyconsul_watch.remote_exec.plan import Plan
from pyconsul_watch.remote_exec.report import MAX_OUTPUT, NodeResult

NAMES = st.text("ab", min_size=1, max_size=5) | st.text(
    r"aé -\.+*?()|[]{}^$", min_size=1, max_size=5
)


@pytest.mark.parametrize(
    ("size", "batches"),
    [("2", "ac de b"), ("1%", "a c d e b"), ("79%", "acd eb"), ("9", "acdeb")],
)
def test_batches_round_down_and_end_with_the_callers_node(size, batches):
    assert Plan(batch=size).batches("edcba", "b") == list(map(list, batches.split()))


@given(st.sets(NAMES, min_size=1, max_size=60), st.sets(NAMES))
def test_exactly_one_event_matches_each_selected_name(names, others):
    events = list(node_filters(list(names), 40))
    assert sorted(name for _, part in events for name in part) == sorted(names)
    for pattern, part in events:
        assert len(pattern.encode()) <= 40
        assert set(filter(compile_regex(pattern).search, names | others)) == set(part)


def test_numbered_hosts_share_an_event():
    names = [f"web-{number}.shop.example.com" for number in range(100)]
    assert len(list(node_filters(names, 298))) == 1


def test_only_the_end_of_a_long_output_is_kept():
    result = NodeResult("n1", 1)
    result.add_output(b"x" * MAX_OUTPUT)
    assert not result.is_truncated
    result.add_output(b"end")
    assert (len(result.output), result.output[-4:]) == (MAX_OUTPUT, b"xend")
    assert result.is_truncated
