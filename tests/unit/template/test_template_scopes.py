"""What is asked for with ``?name=value``: defaults, peers, and what needs more."""

from __future__ import annotations

import pytest
from template_fakes import FakeViews, entry, pair

from pyconsul_client.queries import Queries, Query
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource

Q = Queries()


def render(views: FakeViews, text: str, syntax: str = "jinja2") -> str:
    source = TemplateSource(contents=text, name="t", syntax=syntax)
    done = open_template(source, Source(views)).render()
    assert done.outcome.complete, done.outcome.waiting
    return done.content.decode()


def from_peer(query: Query) -> Query:
    return Query(query.path, (*query.params, ("peer", "east")), query.kind)


def test_default_names_are_as_none() -> None:
    views = FakeViews()
    views.answer(Q.kv_key("a", "dc2"), pair("a", "1"))
    views.answer(Q.kv_prefix("p"), [pair("p/b", "2")])
    views.answer(Q.services("dc2"), {"web": []})
    views.answer(Q.nodes("", "_agent"), [])
    go = (
        '{{key "a?ns=default&partition=default@dc2"}}{{range ls "p?ns=/"}}{{end}}'
        '{{range services "?ns=default@dc2"}}{{.Name}}{{end}}'
        '{{len (nodes "?partition=default~_agent")}}'
    )
    with pytest.raises(AssertionError):
        # "p?ns=/" is no such word: it is a key as it stands.
        render(views, go, "gotemplate")
    assert render(views, go.replace("ns=/", "ns="), "gotemplate") == "1web0"


def test_instances_of_a_peer() -> None:
    views = FakeViews()
    query = Q.service("web", tags=["v1"], dc="dc2", near="n", passing=True)
    views.answer(from_peer(query), [entry("n1", "a")])
    for call in (
        'service "v1.web?peer=east@dc2~n"',
        'service "v1.web?ns=default&peer=east@dc2~n|passing"',
    ):
        text = f"{{{{range {call}}}}}{{{{.ID}}}}{{{{end}}}}"
        assert render(views, text, "gotemplate") == "a", call
    for call in (
        "service('v1.web@dc2~n', peer='east')",
        "service('web', tag='v1', dc='dc2', near='n', peer='east')",
    ):
        text = f"{{{{ ({call} | first).id }}}}"
        assert render(views, text) == "a", call


def test_the_mesh_takes_the_same_words() -> None:
    views = FakeViews()
    query = Q.service("w.b", tags=["v1"], dc="dc2", filter="x == 1")
    mesh = Query(query.path.replace("service", "connect"), query.params, query.kind)
    views.answer(mesh, [entry("n1", "a")])
    views.answer(from_peer(mesh), [entry("n1", "b")])
    call = "connect('w.b', tag='v1', dc='dc2', status='any', filter='x == 1'{})"
    assert render(views, f"{{{{ ({call.format('')} | first).id }}}}") == "a"
    peer = call.format(", peer='east'")
    assert render(views, f"{{{{ ({peer} | first).id }}}}") == "b"


@pytest.mark.parametrize(
    ("call", "words"),
    [
        ("ls('a?dc=x')", "prefix: ?dc=x is not known"),
        ("node('a?colour=red')", "node: ?colour=red is not known"),
    ],
)
def test_other_words_are_errors(call: str, words: str) -> None:
    with pytest.raises(TemplateError, match=r"^t:1: ") as caught:
        render(FakeViews(), f"{{{{ {call} }}}}")
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("call", "target"),
    [
        ("key('a?ns=team@dc2')", "/v1/kv/a?dc=dc2&ns=team"),
        ("ls('a?partition=p')", "/v1/kv/a/?recurse=&partition=p"),
        ("service('a?sameness-group=g|any')", "/v1/health/service/a?sameness-group=g"),
        ("services('?peer=x&ns=y')", "/v1/catalog/services?peer=x&ns=y"),
        ("node('a?ns=x')", "/v1/catalog/node/a?ns=x"),
        ("nodes('?partition=x')", "/v1/catalog/nodes?partition=x"),
        ("exported_services('p')", "/v1/exported-services?partition=p"),
    ],
)
def test_scopes_are_passed_to_the_agent(call: str, target: str) -> None:
    views = FakeViews()
    open_template(TemplateSource(contents=f"{{{{ {call} }}}}"), Source(views)).render()
    assert [query.target() for query in views.views] == [target]


def test_exported_services_have_all_fields() -> None:
    views = FakeViews()
    views.answer(
        Query("/v1/exported-services", blocking=False),
        [{"Service": "web", "Consumers": {"Peers": ["east"]}}, {"Service": "db"}],
    )
    body = "{{.Service}}{{.Consumers.Peers}}{{.Namespace}}"
    text = "{{range exportedServices}}" + body + "{{end}}"
    assert render(views, text, "go") == "db[]web[east]"


def test_the_validity_of_a_leaf_is_a_time() -> None:
    views = FakeViews()
    leaf = {"ValidAfter": "2030-01-02T03:04:05Z", "ValidBefore": "2031-01-01T00:00:00Z"}
    views.answer(Query("/v1/agent/connect/ca/leaf/web"), leaf)
    for action, text in {
        ".ValidAfter": "2030-01-02 03:04:05 +0000 UTC",
        ".ValidAfter.Unix": "1893553445",
        '.ValidBefore.UTC.Format "Jan 2006"': "Jan 2031",
        ".ValidAfter.Before .ValidBefore": "true",
        ".ValidAfter | toJSON": '"2030-01-02T03:04:05Z"',
    }.items():
        assert (
            render(views, '{{with caLeaf "web"}}{{' + action + "}}{{end}}", "go")
            == text
        )
