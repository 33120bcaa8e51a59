"""A render that reuses blocks of a long loop equals a render without any cache."""

import random

import pytest
from scale import scaled
from template_fakes import FakeViews, entry, pair

from pyconsul_client.queries import Queries
from pyconsul_template import languages
from pyconsul_template.ctmpl import template as go
from pyconsul_template.ctmpl.lookups import GoLookups
from pyconsul_template.data import block_cache
from pyconsul_template.data.records import ServiceName
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import TemplateSource

QUERIES = Queries()
NAMES = [f"s{number:02}" for number in range(14)]
INSTANCES = "{{ range service .Name }}{{ .ID }}:{{ .Port }} {{ end }}"
STATEMENTS = [
    "[{{ .Name }}]",
    INSTANCES,
    "{{ range service .Name }}{{ $s.Name }}{{ range 2 }}.{{ end }}{{ else }}-{{ end }}",
    '{{ if .Tags.Contains "x" }}{{ len (service .Name) }}{{ end }}',
    '{{ keyOrDefault .Name "none" }}',
    '{{ if eq (keyOrDefault .Name "") "0" }}{{ continue }}{{ end }}',
    '{{ if eq (keyOrDefault .Name "") "1" }}{{ break }}{{ end }}',
    '{{ if eq (keyOrDefault .Name "") "2" }}{{ index .Tags 0 }}{{ end }}',
    '{{ if eq (keyOrDefault .Name "") "3" }}{{ key "shared" }}{{ end }}',
    '{{ if eq .Name "s05" }}{{ range services }}' + INSTANCES + "{{ end }}{{ end }}",
]
UNCACHEABLE = [
    "{{ $outer }}",
    '{{ $outer = keyOrDefault .Name "" }}',
    '{{ env "BLOCK_CACHE" }}',
    '{{ scratch.Set "last" .Name }}',
    '{{ template "outer" }}',
]


def open_template(text, source):
    return go.GoTemplate(TemplateSource(contents=text, name="t"), source)


def render(template):
    """Return everything that a render passes on to the engine."""
    try:
        rendered = template.render()
        outcome = rendered.outcome
        result = (rendered.content, template._iterations) if outcome.complete else None
    except TemplateError as error:
        result, outcome = str(error), template.failed_outcome()
    return result, outcome


def change(views, chance):
    name = chance.choice(NAMES)
    match chance.choices(range(6), [10, 10, 1, 1, 1, 4])[0]:
        case 0:
            ports = chance.sample(range(99), chance.randrange(3))
            instances = [entry("n", f"{name}-{port}", port) for port in ports]
            views.answer(QUERIES.service(name, passing=True), instances)
        case 1:
            value = chance.randrange(16)
            views.answer(
                QUERIES.kv_key(name), pair(name, str(value)) if value < 9 else None
            )
        case 2:
            listed = chance.sample(NAMES, chance.randrange(10, 15))
            tags = {one: chance.choice([[], ["x"]]) for one in listed}
            views.answer(QUERIES.services(), tags)
        case 5:
            tags = views.get(QUERIES.services()).data
            views.answer(QUERIES.services(), tags | {name: chance.choice([[], ["x"]])})
        case 3:
            value = chance.choice([None, pair("shared", name), pair("shared", name)])
            views.answer(QUERIES.kv_key("shared"), value)
        case _:
            views.get(QUERIES.kv_key(name)).ready = False


@pytest.mark.parametrize("seed", range(scaled(30, 300, quick=len(UNCACHEABLE) + 2)))
def test_every_render_equals_a_full_render(seed, monkeypatch):
    chance, views = random.Random(seed), FakeViews()
    body = chance.sample(STATEMENTS, 4) + UNCACHEABLE[seed : seed + 1]
    chance.shuffle(body)
    text = (
        '{{ define "outer" }}{{ env "BLOCK_CACHE" }}{{ end }}'
        '{{ $outer := env "BLOCK_CACHE" }}{{ range $s := services }}'
        + "".join(body)
        + '{{ end }}{{ $outer }}{{ scratch.Get "last" }}'
    )
    views.answer(QUERIES.services(), {name: ["x"] for name in NAMES})
    views.answer(QUERIES.kv_key("shared"), pair("shared", "first"))
    for name in NAMES:
        views.answer(QUERIES.service(name, passing=True), [entry("n", name)])
        views.answer(QUERIES.kv_key(name), None)
    source = Source(views)
    cached, complete = open_template(text, source), 0
    for step in range(60):
        monkeypatch.setenv("BLOCK_CACHE", str(step))
        monkeypatch.setattr(block_cache, "BLOCK_ITEMS", 3)
        result, outcome = render(cached)
        monkeypatch.setattr(block_cache, "BLOCK_ITEMS", len(NAMES))
        assert (result, outcome) == render(open_template(text, source)), (step, text)
        complete += outcome.complete
        for waiting in outcome.waiting:
            waiting.view.ready = True
        if chance.random() < 0.1:
            # A stopped query gets a new view when it is used again.
            kept = source.keep({one for one in outcome.used if chance.random() < 0.9})
            views.views = {query: views.views[query] for query in kept}
        change(views, chance)
    assert complete >= 5


def test_a_change_of_one_service_repeats_the_lookups_of_one_block(monkeypatch):
    views, names, calls = FakeViews(), [f"s{n:03}" for n in range(640)], []
    service = GoLookups.service
    monkeypatch.setattr(
        GoLookups, "service", lambda *args: calls.append(args[1]) or service(*args)
    )
    views.answer(QUERIES.services(), {name: [] for name in names})
    for name in names:
        views.answer(QUERIES.service(name, passing=True), [entry("n", name)])
    text = "{{ range services }}" + INSTANCES + "{{ end }}"
    template = open_template(text, Source(views))
    before = template.render().content
    calls.clear()
    views.answer(QUERIES.service("s070", passing=True), [entry("n", "s070", 81)])
    assert template.render().content == before.replace(b"s070:80", b"s070:81") != before
    assert calls == names[64:128]


@pytest.mark.parametrize("has_lookups", [False, True])
def test_a_new_tag_repeats_one_block_of_a_jinja_loop(has_lookups, monkeypatch):
    views, tags = FakeViews(), {f"s{n:03}": ["a"] for n in range(640)}
    for name in tags:
        views.answer(QUERIES.service(name, passing=True), [entry("n", name)])
    views.answer(QUERIES.services(), tags)
    lookup = "{{ service(s.name) | length }}" * has_lookups
    text = "{% for s in services() if s.tags %}{{ s }}{{ s.tags[0] }}" + lookup
    source = TemplateSource(contents=text + "{% endfor %}", syntax="jinja2")
    template, printed = languages.open_template(source, Source(views)), []
    before = template.render().content
    monkeypatch.setattr(ServiceName, "__str__", lambda s: printed.append(s) or s.name)
    views.answer(QUERIES.services(), tags | {"s070": ["b"]})
    assert template.render().content == before.replace(b"s070a", b"s070b") != before
    assert [service.name for service in printed] == [*tags][64:128]
