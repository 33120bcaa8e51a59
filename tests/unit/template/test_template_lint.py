"""Functions used as values and fields that are not there, with and without data."""

from __future__ import annotations

import pytest
from ctmpl_fixture import CASES, go_template
from template_fakes import FakeViews, entry, pair

from pyconsul_client.queries import Queries
from pyconsul_template.data.source import NoData, Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.languages import open_single
from pyconsul_template.settings.plans import TemplateSource

Q = Queries()


@pytest.fixture
def views() -> FakeViews:
    views = FakeViews()
    views.answer(Q.service("web", passing=True), [entry("n1", "w1", meta={"a": "1"})])
    views.answer(Q.services(), {"web": []})
    views.answer(Q.kv_key("a"), pair("a", "1"))
    return views


def error_of(text: str, views: FakeViews) -> str:
    with pytest.raises(TemplateError) as caught:
        open_single(
            TemplateSource(contents=text, name="t", syntax="jinja2"), Source(views)
        ).render()
    return str(caught.value)


def problems(text: str, syntax: str = "jinja2") -> list[str]:
    source = TemplateSource(contents=text, name="t", syntax=syntax)
    return [str(error) for error in open_single(source, Source(NoData())).lint()]


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("{{ timestamp }}", "timestamp"),
        ("{% if services %}x{% endif %}", "services"),
        ("{{ services | length }}", "services"),
        ("{% for s in services %}{% endfor %}", "services"),
        ("{{ 'prod' == env }}", "env"),
        ("{{ service.Address }}", "service"),
        ("{{ toJSON | upper }}", "toJSON"),
        ("{{ range }}", "range"),
        ("{% macro m() %}{% endmacro %}{{ m }}", "m"),
        ("{{ service('web')[0].id.upper }}", "upper"),
        ("{{ [timestamp] }}", "timestamp"),
        ("{{ {'a': [key]} }}", "key"),
        ("{{ ('a'.lower, 1) }}", "lower"),
    ],
)
def test_a_function_is_no_value(text: str, name: str, views: FakeViews) -> None:
    expected = f"t:2: {name} is a function: write {name}(...)"
    assert error_of(f"\n{text}", views) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{% set f = key %}{{ f('a') }}", "1"),
        ("{% macro m(f) %}{{ f('a') }}{% endmacro %}{{ m(key) }}", "1"),
        ("{% set services = services() %}{{ services | length }}", "1"),
        ("{{ key is defined }} {{ key is callable }}", "True True"),
        ("{% set ns = namespace(x=1) %}{% set ns.x = 2 %}{{ ns.x }}", "2"),
        ("{{ service('web')[0].meta.b }}|", "|"),
        ("{{ service('web')[0].colour | default('red') }}", "red"),
        ("{{ service('web')[0].colour is defined }}", "False"),
    ],
)
def test_what_stays_right(text: str, expected: str, views: FakeViews) -> None:
    template = open_single(TemplateSource(contents=text), Source(views))
    assert template.render().content.decode() == expected
    assert template.lint() == []


def test_no_address_in_memory_is_written(views: FakeViews) -> None:
    text = "{{ service('web') | map(attribute='id') }}"
    template = open_single(TemplateSource(contents=text), Source(views))
    assert template.render().content == b"['w1']"
    assert "cannot print a Scratch" in error_of("{{ scratch }}", views)


def test_a_field_that_is_not_there(views: FakeViews) -> None:
    text = "{% for s in service('web') %}\n{{ s.adress }}{% endfor %}"
    assert error_of(text, views) == (
        "t:2: Instance has no field 'adress' (did you mean address?)"
    )
    assert "did you mean port" in error_of("{{ service('web')[0]['prt'] }}", views)
    with pytest.raises(TemplateError, match=r"field Adress .* \(did you mean Address"):
        go_template('{{ range service "web" }}{{ .Adress }}{{ end }}').render()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("{% for s in service('x') | sort %}{{ s.adress }}{% endfor %}", "adress"),
        ("{% set s = service('x') | first %}{{ s.checks[0].stats }}", "stats"),
        ("{% for n in nodes() if n.foo %}{% endfor %}", "foo"),
        ("{{ (node('a').services | last)['prt'] }}", "prt"),
        ("{% if key('a') %}{{ timestamp }}{% endif %}", "timestamp(...)"),
        ("{% with x = kv('a') %}{{ x.val }}{% endwith %}", "val"),
        ("{% macro m(x) %}{{ x.any }}{{ env | upper }}{% endmacro %}", "env(...)"),
    ],
)
def test_check_reads_what_only_runs_with_data(text: str, words: str) -> None:
    (problem,) = problems(text)
    assert words in problem


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ('{{ range service "x" }}{{ range .Checks }}{{ .Stats }}{{ end }}{{ end }}',
         "Stats"),
        ('{{ range $i, $s := service "x" }}{{ $i }}{{ $s.Nde }}{{ end }}', "Nde"),
        ('{{ with $x := index (service "x") 0 }}{{ .Name }}{{ $x.Id }}{{ end }}', "Id"),
        ('{{ with node }}{{ range .Services }}{{ .port }}{{ end }}{{ end }}', "port"),
        ('{{ define "a" }}{{ range tree "x" }}{{ .Val }}{{ end }}{{ end }}', "Val"),
    ],
)  # fmt: skip
def test_check_reads_go_templates_too(text: str, field: str) -> None:
    (problem,) = problems(f"\n{text}", "gotemplate")
    assert problem.startswith("t:2: ")
    assert f"has no field '{field}'" in problem


def test_check_finds_nothing_in_templates_that_work() -> None:
    right = [case["template"] for case in CASES["cases"] if not case["exit"]]
    assert len(right) > 100
    for text in right:
        assert problems(text, "gotemplate") == [], text


@pytest.mark.parametrize(
    "text", ['{{ range service "web" }}{{ end }}', '{{ key "a" }}', "{{ .Address }}"]
)
def test_a_go_template_taken_for_jinja2_is_recognized(text: str) -> None:
    with pytest.raises(TemplateError, match=r"^t:1: .*a Go template\? name it"):
        open_single(
            TemplateSource(contents=text, name="t", syntax="jinja2"), Source(NoData())
        )
    with pytest.raises(TemplateError) as caught:
        open_single(TemplateSource(contents="{{ 1 + }}", name="t"), Source(NoData()))
    assert "Go" not in str(caught.value)


@pytest.mark.parametrize(
    "text",
    ['{{ service("web") }}', "{% for s in services() %}{{ s.name }}{% endfor %}"],
)
def test_a_jinja2_template_taken_for_go_is_recognized(text: str) -> None:
    with pytest.raises(TemplateError, match=r"^t:1: .*a Jinja2 template\? name it"):
        problems(text, "gotemplate")
    with pytest.raises(TemplateError) as caught:
        problems("{{ nope }}", "gotemplate")
    assert "Jinja2" not in str(caught.value)


def with_files(tmp_path, views, main, other):
    (tmp_path / "main.j2").write_text(main)
    (tmp_path / "other.j2").write_text(other)
    return open_single(TemplateSource(path=tmp_path / "main.j2"), Source(views))


@pytest.mark.parametrize(
    ("main", "other"),
    [
        ("{% if key('a') %}{% set w = 1 %}{% endif %}{{ w }}", ""),
        ("{% if x is defined %}{{ x.y }}{% endif %}{{ z.a | default(1) }}", ""),
        ("{% macro m(a) %}{{ a | d(1) }}{% endmacro %}{{ m(nope) if m }}", ""),
        ("{% macro m() %}{{ env }}{% endmacro %}{% set env = 1 %}{{ m() }}", ""),
        ("{% for s in service('web') if s.x is defined %}{{ s.x }}{% endfor %}", ""),
        ("{% if 'nope' is filter %}{{ 1 | nope }}{% endif %}", ""),
        ("{% include 'no.j2' ignore missing %}{% include ['no.j2', 'other.j2'] %}", ""),
        ("{% for node in [1] %}{% include 'other.j2' %}{% endfor %}", "{{ node }}"),
        (
            "{% extends 'other.j2' %}{% block b %}{{ x }}{% endblock %}",
            "{% set x = 1 %}{% block b %}{% endblock %}",
        ),
    ],
)
def test_check_accepts_what_renders(tmp_path, views, main, other):
    template = with_files(tmp_path, views, main, other)
    assert template.render().outcome.complete
    assert template.lint() == []


@pytest.mark.parametrize(
    ("branch", "other", "problem"),
    [
        ("{% include 'no.j2' %}", "", "main.j2:1: cannot find the template 'no.j2' in"),
        ("{% include 'other.j2' if 1 else 'no.j2' %}", "", "main.j2:1: cannot find"),
        ("{% include 'other.j2' %}", "\n{% import 'no' as n %}", "other.j2:2: cannot"),
        ("{% include 'other.j2' %}", "{{ 1 + }}", "other.j2:1: unexpected"),
        ("{% include 'other.j2' %}", "{{ typo }}", "other.j2:1: 'typo' is undefined"),
        ("{{ 1 | uper }}", "", "No filter named 'uper' (did you mean upper?)"),
        ("{{ [] | map('nope') }}", "", "No filter named 'nope'"),
        ("{{ [] | selectattr('a', 'nope') }}", "", "No test named 'nope'"),
        ("{% for s in [] %}{% endfor %}{{ s }}", "", "'s' is undefined"),
    ],
)
def test_check_reads_every_branch_and_file(tmp_path, views, branch, other, problem):
    main = f"{{% if key('a') == 'x' %}}{branch}{{% endif %}}"
    [error] = with_files(tmp_path, views, main, other).lint()
    assert problem in str(error)
