"""An empty name, as of a variable that is not set, finds nothing and asks nothing."""

from __future__ import annotations

import pytest
from template_fakes import FakeViews, pair

from pyconsul_client.queries import Queries
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.languages import open_single
from pyconsul_template.settings.plans import TemplateSource

UNSET = "PYCONSUL_TEST_UNSET"
LISTS = ("service", "connect", "ls", "tree", "safeLs", "safeTree", "query", "checks")
MORE_LISTS = ("event", "coordinate", "configEntries", "healthState")


def rendered(text: str, syntax: str) -> str:
    views = FakeViews()
    source = TemplateSource(contents=text, name="t", syntax=syntax)
    found = open_single(source, Source(views)).render()
    assert found.outcome.complete
    assert not views.views
    return found.content.decode()


@pytest.mark.parametrize("name", [*LISTS, *MORE_LISTS])
def test_a_list_is_empty(name: str) -> None:
    go = f'{{{{ range {name} (env "{UNSET}") }}}}some{{{{ else }}}}none{{{{ end }}}}'
    assert rendered(go, "gotemplate") == "none"
    jinja = f"{{% for x in {name}(env('{UNSET}')) %}}some{{% else %}}none{{% endfor %}}"
    assert rendered(jinja, "jinja2") == "none"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[{{ key('') }}{{ key('/') }}{{ key('@dc2') }}{{ file('') }}]", "[]"),
        ("{{ key('', 'd') }} {{ key_or_default('', 'd') }}", "d d"),
        ("{{ key_exists('') }} {{ kv('') }} {{ ca_leaf('') }}", "False None None"),
        ("{{ session('') }} {{ http_json('') }}", "None None"),
        ("{{ service('@dc2') + service('|any') + service('', peer='east') }}", "[]"),
        ("{{ tree('@dc2') + tree('', dc='dc2') + tree('', raw=true) }}", "[]"),
        ("{{ key({}.name) }}|{{ service({}.name) }}", "|[]"),
    ],
)
def test_what_there_is_instead(text: str, expected: str) -> None:
    assert rendered(text, "jinja2") == expected


def test_a_key_that_is_required_has_a_name() -> None:
    with pytest.raises(TemplateError, match="the name is empty"):
        rendered("{{ key('', required=true) }}", "jinja2")


def test_the_whole_store_is_asked_for_by_a_slash() -> None:
    views = FakeViews()
    views.answer(Queries().kv_prefix(""), [pair("a", "1"), pair("b/c", "2")])
    text = "{% for p in tree('/') %}{{ p.key }} {% endfor %}{{ ls('/') | length }}"
    found = open_single(TemplateSource(contents=text), Source(views)).render()
    assert found.content == b"a b/c 1"
