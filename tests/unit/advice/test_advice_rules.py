"""From recorded names to verified rules."""

import pytest
from advice_workloads import WORKLOADS, score
from hypothesis import given, settings
from hypothesis import strategies as st
from scale import scaled

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.advice.proposal import Advisor
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import DEPTH_MAX, Subject, Use, segments
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.advice import AdviceRequest
from pyconsul.types.errors import NotFoundError

TODAY = 20_500
DAILY = range(14)


def subject_with(*uses):
    """Each use is (kind, name) or (kind, name, the ages of its days)."""
    store, subject = UseStore(100_000), Subject("token")
    for kind, name, *ages in uses:
        for age in ages[0] if ages else DAILY:
            store.add(subject, kind, name, Use(1, TODAY - age))
    return subject


def advisor(others=(), **request):
    def existing(resource, prefix, limit):
        return sorted(one for one in others if one.startswith(prefix))[:limit]

    return Advisor(request=AdviceRequest(**request), today=TODAY, existing=existing)


def advise(*uses, others=(), current=None, **request):
    if current is not None:
        current = Authorizer(parse(current), default_allow=False)
    return run_to_end(advisor(others, **request).advise(subject_with(*uses), current))


def rules(advice):
    return {
        f"{one.resource}{'*' * (one.match == 'prefix')} {one.segment} {one.access}"
        for one in advice.evidence
    }


WEB = [("key:read", f"app/web/{name}") for name in ("db", "url", "ttl")]


def test_a_directory_that_is_used_whole_becomes_a_prefix():
    assert rules(advise(*WEB)) == {"key* app/web/ read"}


def test_an_unused_neighbour_keeps_the_rules_exact():
    advice = advise(*WEB, others=["app/web/admin/password"])
    assert rules(advice) == {f"key {name} read" for _, name in WEB}


@pytest.mark.parametrize(("unused", "count"), [(1, 1), (2, 10)])
def test_a_prefix_may_open_one_unused_name_per_ten_rules(unused, count):
    uses = [("key:read", f"shared/used{n}") for n in range(10)]
    advice = advise(*uses, others=[f"shared/other{n}" for n in range(unused)])
    assert len(advice.evidence) == count


def test_new_names_become_a_prefix_that_is_marked_if_it_opens_secrets():
    uses = [("key:write", f"queue/id{age}/state", [age]) for age in DAILY]
    others = [f"queue/other{n}" for n in range(400)] + ["queue/password"]
    [rule] = advise(*uses, others=others).evidence
    assert (rule.rule, rule.marks) == (
        'key_prefix "queue/" { policy = "write" }',
        ["secret", "wide"],
    )
    assert (rule.names, rule.days, rule.opens) == (14, 14, 401)


def test_the_root_is_never_generalized():
    uses = [("key:read", f"k{age}", [age]) for age in DAILY]
    assert len(advise(*uses).evidence) == 14


def test_a_read_below_a_written_prefix_does_not_remove_the_write():
    advice = advise(("key_prefix:write", "app/"), ("key:read", "app/x"))
    assert rules(advice) == {"key* app/ write"}


def test_one_write_does_not_make_the_directory_writable():
    advice = advise(*WEB, ("key:write", "app/web/ttl"))
    assert rules(advice) == {"key* app/web/ read", "key app/web/ttl write"}


def test_a_listing_is_limited_to_what_the_token_may_read_today():
    current = """
    key_prefix "app/" { policy = "write" }
    key "app/secret" { policy = "deny" }
    """
    advice = advise(("key_prefix:read?", ""), current=current)
    assert rules(advice) == {"key* app/ read", "key app/secret deny"}


def test_operator_access_does_not_bring_back_denied_mesh_access():
    advice = advise(("operator:write", ""), current='operator = "write"\nmesh = "deny"')
    assert rules(advice) == {"operator  write", "mesh  deny"}


def test_intentions_are_part_of_the_service_rule():
    [rule] = advise(("intention:write", "db"), ("service:read", "db")).evidence
    assert rule.rule == 'service "db" { policy = "read" intentions = "write" }'


def test_rules_that_were_used_once_come_first_and_min_days_drops_them():
    uses = [("key:read", "a"), ("key:read", "z", [3])]
    assert [one.marks for one in advise(*uses).evidence] == [["once"], []]
    advice = advise(*uses, min_days=2)
    assert rules(advice) == {"key a read"}
    assert "Rules left out by min-days: 1." in advice.rules


def test_deny_rest_closes_everything_except_a_resource_that_is_listed_whole():
    advice = advise(("node_prefix:read?", ""), ("key:read", "a"), deny_rest=True)
    authz = Authorizer(parse(advice.rules), default_allow=True)
    assert authz.node_read("any")
    assert authz.key_read("a")
    assert not authz.key_read("b")
    assert not authz.key_write("a")
    assert not authz.operator_read()
    assert not authz.agent_read("any")


def test_a_token_without_recent_uses_gets_no_advice_instead_of_an_empty_policy():
    with pytest.raises(NotFoundError, match="not seen since 2026-01-17"):
        advise(("key:read", "a", [30]))


def test_check_tells_refused_requests_from_filtered_lists():
    subject = subject_with(("key:write", "a"), ("key_prefix:read?", "b/"), *WEB)
    candidate = """
    key_prefix "" { policy = "read" }
    key "b/x" { policy = "deny" }
    """
    found = run_to_end(advisor().check(subject, None, parse(candidate)))
    assert [(one.segment, one.effect) for one in found] == [
        ("a", "refused"),
        ("b/", "filtered"),
    ]


NAMES = st.text(st.sampled_from('ab/-"\\${\n\x1bé\udcff'), max_size=4)
USES = st.tuples(
    st.sampled_from(["key:read", "key:write", "key_prefix:read?", "key_prefix:write"]),
    NAMES,
    st.just([0]),
)
CURRENT = st.dictionaries(
    st.tuples(st.sampled_from(["key", "key_prefix"]), st.text("ab/", max_size=2)),
    st.sampled_from(["read", "write", "deny"]),
    max_size=4,
)


@settings(max_examples=scaled(20, 60, quick=8), deadline=None, derandomize=True)
@given(st.lists(USES, min_size=1, max_size=8), CURRENT, st.lists(NAMES, max_size=8))
def test_advice_allows_every_use_and_never_more_than_the_token_has(uses, has, probes):
    has = {("key_prefix", ""): "write"} | has
    text = "\n".join(f'{k} "{n}" {{ policy = "{v}" }}' for (k, n), v in has.items())
    current = Authorizer(parse(text), default_allow=False)
    try:
        advice = advise(*uses, current=text)
    except NotFoundError:
        advised = Authorizer((), default_allow=False)
    else:
        assert advice.rules == advise(*uses, current=text).rules
        assert rules(advice) == rules(advise(*reversed(uses), current=text))
        assert advice.rules.replace("\n", "").isprintable()
        advised = Authorizer(parse(advice.rules), default_allow=False)
    for name in (*probes, *(name for _, name in has)):
        assert advised.decide("key", name).level <= current.decide("key", name).level
    for kind, name, _ in uses:
        check = "key_write" if "write" in kind else "key_read"
        assert getattr(advised, check)(name) == getattr(current, check)(name)


@pytest.mark.parametrize("workload", WORKLOADS.values())
def test_advice_for_a_sample_of_each_workload_is_precise_and_complete(workload):
    found = score(workload, seed=1, days=28, programs_max=15)
    assert found.precision >= 0.97
    assert found.recall >= 0.97


def test_a_node_name_cannot_add_a_rule_through_the_header():
    subject = subject_with(("key:read", "a"))
    subject.id = 'anonymous@x\nacl = "write"\n#'
    advice = run_to_end(advisor().advise(subject, None))
    assert [(one.resource, one.name) for one in parse(advice.rules)] == [("key", "a")]


def test_a_deep_name_has_few_segments_and_keeps_its_rule():
    name = "a/" * 100 + "b"
    assert len(segments("key", name)) == DEPTH_MAX + 1
    uses = ("key:read", name), ("key_prefix:read", "c/" * 50)
    assert rules(advise(*uses)) == {f"key {name} read", f"key* {'c/' * 50} read"}


def test_a_policy_that_is_parsed_in_several_slices_is_verified_whole():
    uses = [("key:read", f"k{number}", [0, number % 2]) for number in range(120)]
    assert len(parse(advise(*uses, min_days=2).rules)) == 60
