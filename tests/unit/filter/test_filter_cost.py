"""The cost limits of filters and regular expressions, and sliced evaluation."""

from __future__ import annotations

import itertools
from asyncio import Future

import pytest
from endpoints_fakes import Cluster, run, waits
from msgspec.structs import replace
from scale import sampled
from slice_clock import limit_slices

from pyconsul import filter as filters
from pyconsul.acl.bindings import check_selector, compile_selector
from pyconsul.agent.api.events import UserEvent, matches_filters, validate_event
from pyconsul.filter import compile_filter
from pyconsul.filter.schema import HEALTH_CHECK, NODE, NODE_SERVICE
from pyconsul.lib import filter_cost
from pyconsul.lib.filter_cost import Filter, FilterError
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import (
    ChecksInStateRequest,
    DCSpecificRequest,
    NodeSpecificRequest,
    RegisterRequest,
    ServiceSpecificRequest,
)
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryRequest,
    QueryTemplate,
    ServiceQuery,
)
from pyconsul.types.records import HealthCheck, Node, NodeService
from pyconsul_support.filter import parser


def any_of(template, count):
    return " or ".join(template.format(number) for number in range(count))


def test_the_patterns_of_a_filter_share_one_budget():
    pattern = r"Node matches `\pL{{5}}{}`"
    assert compile_filter(any_of(pattern, 2), NODE)(Node(node="äbcde1"))
    with pytest.raises(FilterError, match="limit regex_cost"):
        compile_filter(any_of(pattern, 3), NODE)


@pytest.mark.parametrize(
    "text",
    [
        any_of('Meta.rack == "r{}"', 1000),
        any_of("Node matches `^web-{}$`", 100),
        "Node matches `" + "|".join(f"web-{at}" for at in range(400)) + "`",
        "Node matches `^[a-z0-9-]{1,253}$`",
    ],
    ids=["comparisons", "patterns", "alternatives", "repeat"],
)
def test_large_ordinary_filters_work(text):
    assert compile_filter(text, NODE)(Node(node="web-99", meta={"rack": "r999"}))


@pytest.mark.parametrize(
    "text",
    [any_of("Node == a{}", 1281), "Meta" + ".a" * 5200 + " == a", "not " * 2 + "(" * 9],
    ids=["comparisons", "selector", "other error"],
)
def test_terms_are_limited(text):
    with pytest.raises(FilterError) as raised:
        compile_filter(text, NODE)
    assert ("limit filter_terms" in str(raised.value)) == (len(text) > 100)


def test_a_long_pattern_is_not_run_on_a_long_value():
    matches = compile_filter("Output matches `a.{500}c`", HEALTH_CHECK)
    assert matches(HealthCheck(output="a" * 600 + "c"))
    with pytest.raises(FilterError, match="limit filter_search_steps"):
        matches(HealthCheck(output="a" * 4096))


def test_the_time_for_one_record_is_limited(monkeypatch):
    matches = Filter(any_of("t{} in Tags", 100), NODE_SERVICE)
    monkeypatch.setattr(filter_cost, "thread_time", itertools.count(1, 0.01).__next__)
    assert not matches(NodeService(tags=["a"] * 100))
    with pytest.raises(FilterError, match="limit filter_record_ms"):
        matches(NodeService(tags=["a"] * 10_000))


def test_the_time_for_one_response_is_limited(monkeypatch):
    matches = Filter(any_of("Node == a{}", 1000), NODE)
    monkeypatch.setattr(filter_cost, "thread_time", itertools.count(1).__next__)
    with pytest.raises(FilterError, match="limit filter_seconds"):
        run_to_end(matches.select([Node(node="b")] * 1000))


def test_the_cache_counts_what_patterns_can_grow_to():
    for number in range(300):
        compile_filter(f"Node matches `a{number}`", NODE)
    assert 0 < len(filters._cache) < 256


async def register(cluster, numbers):
    for number in numbers:
        service = NodeService(id=f"s{number}", service="web")
        check = HealthCheck(check_id=f"c{number}", service_id=service.id)
        for node in ("n0", f"n{number}"):
            request = RegisterRequest(
                node=node, address="127.0.0.1", service=service, check=check
            )
            await cluster.ask("Catalog.Register", request)


WEB = ServiceSpecificRequest(service_name="web")
NODE_0 = NodeSpecificRequest(node="n0")


@pytest.mark.parametrize(
    ("method", "args", "selector", "attribute", "count"),
    sampled(
        [
            ("Catalog.ListNodes", DCSpecificRequest(), "Node == n", "", 1),
            ("Catalog.ServiceNodes", WEB, "ServiceID == s", "", 2),
            ("Catalog.NodeServices", NODE_0, "ID == s", "services", 1),
            ("Health.ServiceNodes", WEB, "Checks.CheckID == c", "", 2),
            ("Health.NodeChecks", NODE_0, "CheckID == c", "", 1),
            ("Health.ServiceChecks", WEB, "CheckID == c", "", 2),
            (
                "Health.ChecksInState",
                ChecksInStateRequest(state="any"),
                "Node == n",
                "",
                1,
            ),
            ("Internal.NodeDump", DCSpecificRequest(), "Node == n", "", 1),
            ("Internal.ServiceDump", DCSpecificRequest(), "Node.Node == n", "rows", 1),
        ],
        2,
        3,
        8,
    ),
)
def test_a_long_evaluation_runs_in_time_slices(
    monkeypatch, method, args, selector, attribute, count
):
    limit_slices(monkeypatch)
    text = any_of(selector + "x{}", 500) + f" or {selector}39"

    def size(reply):
        return len(getattr(reply.value, attribute) if attribute else reply.value)

    async def main():
        cluster = Cluster()
        await register(cluster, range(2))
        small = cluster.call(method, replace(args, filter=text))
        assert not isinstance(small, Future)
        assert size(small) == 0
        # The blocking query starts with a short evaluation and ends with a long one.
        blocking = replace(
            args, filter=text, min_query_index=10_000, max_query_time=10**9
        )
        pending = waits(cluster.call(method, blocking))
        await register(cluster, range(2, 40))
        assert (
            size(await waits(cluster.call(method, replace(args, filter=text)))) == count
        )
        assert size(await pending) == count

    run(main)


def test_an_expensive_selector_is_rejected_only_when_it_is_new():
    text = r"value.name matches `\pL{14}`"
    with pytest.raises(ConsulError, match="limit regex_cost"):
        check_selector(text, "jwt")
    assert compile_selector(text, "jwt")({"value": {"name": "a" * 14}})


def test_the_filters_of_an_event_share_one_budget():
    pattern, services = r"\pL{8}", [NodeService(id="a" * 8)]
    assert matches_filters(UserEvent(node_filter=pattern), "a" * 8, services)
    event = UserEvent(node_filter=pattern, service_filter=pattern)
    assert not matches_filters(event, "a" * 8, services)
    with pytest.raises(ConsulError, match=r"service filter: .*limit regex_cost"):
        validate_event(event)


def test_the_fast_path_of_the_parser_changes_no_result(monkeypatch):
    operands = ["a", "a.b", 'a["x y"].c', "not", '""', "`r`", r'"\n"', "-0.5", "01"]
    operators = ["==", " != ", " in ", " not  in ", " not contains ", " matches "]
    frames = ["{} or a==b", "({}) and a==b", "not {})", "({} and", "{} order"]
    texts = [
        frame.format("".join(parts))
        for parts in itertools.product(operands, operators, operands)
        for frame in frames
    ]

    def outcome(text):
        try:
            return parser.parse(text)
        except parser.ExpressionError as error:
            return str(error)

    fast = list(map(outcome, texts))
    monkeypatch.setattr(parser._Parser, "plain_comparison", lambda self: None)
    assert fast == list(map(outcome, texts))


def test_a_new_query_template_has_cost_limits():
    async def main():
        for template, name, limit in (
            (QueryTemplate(type="name_prefix_match", regexp=r"\pL{14}"), "a", "regex"),
            (QueryTemplate(type="name_prefix_match"), "${name.full}" * 1_001, "query"),
        ):
            query = PreparedQuery(template=template, service=ServiceQuery(service=name))
            request = PreparedQueryRequest(op="create", query=query)
            with pytest.raises(ConsulError, match=f"limit {limit}_"):
                await Cluster().ask("PreparedQuery.Apply", request)

    run(main)
