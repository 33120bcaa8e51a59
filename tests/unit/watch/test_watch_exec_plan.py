"""How ``exec`` splits nodes into batches and events, and bounds their output."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_support.formats.goregex import compile_regex
from pyconsul_watch.remote_exec.checks import Check, problem_of
from pyconsul_watch.remote_exec.node_filters import node_filters
from pyconsul_watch.remote_exec.plan import Plan
from pyconsul_watch.remote_exec.report import MAX_OUTPUT, NodeResult, Report
from pyconsul_watch.remote_exec.results import NodeResponse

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


@pytest.mark.parametrize("has_exited", [True, False])
def test_a_chunk_border_does_not_split_a_line(capsys, has_exited):
    lines = [b"%099d" % number for number in range(100)]
    output, report = b"\n".join(lines)[:8192], Report(Plan(), "")
    responses = [NodeResponse("n", "out", output[at:][:4096]) for at in (0, 4096)]
    for response in responses + [NodeResponse("n", "exit")] * has_exited:
        asyncio.run(report.show(response))
    report.summarize("")
    expected = [f"    n: {line}" for line in output.decode().splitlines()]
    expected += ["==> n: finished with exit code 0"] * has_exited
    assert capsys.readouterr().out.splitlines() == expected


def test_a_check_id_cannot_add_a_line():
    check = Check(check_id="a\nb", status="critical")
    assert problem_of([check]) == r"the check a\nb is critical"


def test_only_the_end_of_a_long_output_is_kept():
    result = NodeResult("n1", 1)
    result.add_output(b"x" * MAX_OUTPUT)
    assert not result.is_truncated
    result.add_output(b"end")
    assert (len(result.output), result.output[-4:]) == (MAX_OUTPUT, b"xend")
    assert result.is_truncated
