"""A render depends only on the template and the current data."""

import json
import random

import pytest
from generated_templates import PlainJinja, World, go_files, jinja_files
from scale import scaled

from pyconsul_template.data import block_cache
from pyconsul_template.data.from_file import parse_data
from pyconsul_template.data.source import Source, StoredResult
from pyconsul_template.languages import open_template
from pyconsul_template.output.recording import recording
from pyconsul_template.settings.plans import TemplateSource


class SlowData:
    """Renders a template whose queries get their results only after each pass."""

    def __init__(self, source):
        self.views = {}
        self.source = Source(self)
        self.template = open_template(source, self.source)

    def get(self, query):
        return self.views.setdefault(query, StoredResult())

    def render(self, data):
        asked = set()
        for self.passes in range(1, 50):
            for query, view in self.views.items():
                result = data.get(query).data
                if not view.ready or view.index != repr(result):
                    view.data, view.ready, view.index = result, True, repr(result)
            rendered = self.template.render()
            asked |= rendered.outcome.used
            if not rendered.outcome.waiting:
                break
        assert rendered.outcome.complete
        assert asked == rendered.outcome.used, "a query was built from missing data"
        self.views = {query: self.views[query] for query in self.source.keep(asked)}
        return rendered


@pytest.mark.parametrize("generate", [jinja_files, go_files])
@pytest.mark.parametrize("seed", range(scaled(25, 3000, quick=5)))
def test_every_way_to_render_gives_the_same_bytes(
    generate, seed, tmp_path, monkeypatch
):
    monkeypatch.setattr(block_cache, "BLOCK_ITEMS", 1)
    rng = random.Random(seed)
    files, world = generate(rng), World(rng)
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    source = TemplateSource(path=next(tmp_path.glob("main.*")))
    running, plain = SlowData(source), PlainJinja(files, world)
    assert running.template.lint() == []
    for _ in range(5):
        data = parse_data(json.dumps(world.data()), "data")
        expected = open_template(source, Source(data)).render().content
        if generate is jinja_files:
            assert expected.decode() == plain.render()
        assert SlowData(source).render(data).content == expected
        rendered = running.render(data)
        assert rendered.content == expected
        world.change()
        world.change()
    replay = parse_data(recording(rendered.outcome.used, has_secrets=False), "record")
    assert open_template(source, Source(replay)).render().content == expected


@pytest.mark.parametrize(
    "text",
    [
        "{% for s in services() %}{% if service(s.name) %}x{% endif %}{% endfor %}",
        "{% for s in services() if service(s.name) %}x{% endfor %}",
        "{% for s in services() %}{% if not service(s.name) %}{% continue %}{% endif %}"
        "{% endfor %}",
        "{% set all = [] %}{% set o = {'dc': ''} %}{% for s in services() %}"
        "{% do all.extend(service(s.name, dc=o.dc)) %}{% endfor %}",
        "{% set ns = namespace(n=0) %}{% for s in services() %}"
        "{% for i in service(s.name) %}{% set ns.n = i.port %}{% endfor %}{% endfor %}",
        "{% macro m(n) %}{{ key(n) | int }}{% endmacro %}"
        "{% for s in services() %}{{ m(s.name) }}{% endfor %}",
        "{{ services() | map('string') | select('key_exists') | length }}",
        "{{ services() | map('string') | map('service') | map('length') | sum }}",
        "".join(f"{{{{ key('s{n}') or 1 }}}}" for n in range(9)),
        "".join(f"{{{{ '{{}}'.format(key('s{n}')) }}}}" for n in range(9)),
        "".join(
            f"{{{{ [key('s{n}')] | join }}}}{{{{ key('s{n}') }}}}" for n in range(9)
        ),
        '{{ range services }}{{ range service .Name }}{{ scratch.MapSet "m" .ID 1 }}'
        "{{ end }}{{ end }}",
        "{{ range services }}{{ if not (key .Name) }}{{ continue }}{{ end }}{{ end }}",
        "{{ $m := sprig_dict }}{{ range services }}"
        "{{ $_ := sprig_set $m .Name (service .Name) }}{{ end }}",
    ],
    ids=lambda text: text[:70],
)
def test_independent_queries_start_in_the_same_pass(text):
    names = [f"s{number}" for number in range(20)]
    data = {"kv": dict.fromkeys(names, 1), "services": {name: [{}] for name in names}}
    slow = SlowData(TemplateSource(contents=text))
    slow.render(parse_data(json.dumps(data), "data"))
    assert slow.passes <= 3


def test_deeply_nested_loops_compile():
    text = (
        "{% for a in key('a') %}{% if a %}" * 18 + "x" + "{% endif %}{% endfor %}" * 18
    )
    slow = SlowData(TemplateSource(contents=text))
    assert slow.render(parse_data("kv: {a: 1}", "data")).content == b"x"
