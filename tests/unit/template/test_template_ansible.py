"""Templates in Ansible's idioms give the output that was recorded from Ansible."""

import json
import re

import pytest
from ansible_outputs import DATA, VARIABLES, templates

from pyconsul_template.data.from_file import load_data_file, parse_data
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja import ansible
from pyconsul_template.jinja.template import Template
from pyconsul_template.settings.plans import TemplateSource

OUTPUTS = json.loads((DATA / "outputs.json").read_text())["outputs"]
# The recorded version rejects these, but existing templates contain them.
ACCEPTED = {
    '#jinja2: lstrip_blocks: "True"\n  {% if true %}a{% endif %};': "a;",
    "{{ '' | from_json }};": "{};",
    "{{ 'a: 1\\n---\\nb: 2' | from_yaml }};": "{'a': 1};",
}
CLUSTER = """
kv: {app/a: 1, app/empty: ""}
services: {web: [{port: 80, tags: [a, b]}, {port: 81, tags: [b]}]}
"""


def template(text, **options):
    source = TemplateSource(contents=text, name="t", **options)
    return Template(source, Source(parse_data(CLUSTER, "data")))


def render(text, **options):
    rendered = template(text, **options).render(VARIABLES)
    assert rendered.outcome.complete
    return rendered.content.decode()


@pytest.mark.filterwarnings("ignore:.*invalid escape sequence")
@pytest.mark.parametrize("text", templates(), ids=lambda text: text[:70])
def test_the_output_is_ansibles(text):
    expected = ACCEPTED.get(text, OUTPUTS[text])
    if expected is None:
        with pytest.raises(TemplateError) as caught:
            render(text)
        assert " named " not in str(caught.value)
    else:
        assert render(text) == expected


def test_every_function_is_recorded_and_documented():
    names = {*ansible.FILTERS, *ansible.TESTS}
    page = DATA.parents[2] / "docs/reference/template-ansible.md"
    assert names - set(re.findall(r"\w+", " ".join(OUTPUTS))) == {"fromjson"}
    assert names <= set(re.findall(r"`(\w+)`", page.read_text("utf-8")))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{{ {'b': 1, 'a': 2} | to_json }}", '{"a":2,"b":1}'),
        ("{{ {'b': 1, 'a': 2} | ansible.builtin.to_json }}", '{"b": 1, "a": 2}'),
        ("{{ [1] | to_yaml }}|{{ [1] | ansible.builtin.to_yaml }}", "- 1|[1]\n"),
        ("{{ '' | split(',') }}{{ '' | ansible.builtin.split(',') }}", "[]['']"),
        ("  {% if 1 %}{{ none }}{% endif %}", "None"),
        ("{% if 1 %}a{% endif +%}\nb", "a\nb"),
        ("{{ service('web')[0].tags + ['c'] }}", "['a', 'b', 'c']"),
        ("{{ ls('app') | items2dict }}", "{'a': '1', 'empty': ''}"),
        ("{{ service('web') | subelements('tags') | map('last') | join }}", "abb"),
        ("{{ (service('web') | difference(service('a.web')))[0].port }}", "81"),
        ("{{ service('web')[0].meta.a.b | default(1) }}", "1"),
        ("{{ key('no') | default(2) }}[{{ key('app/empty') | d(2) }}]", "2[]"),
        ("{{ key('no') is defined }} {{ key('app/a') is defined }}", "False True"),
        ("{% set t = service('web')[0].tags %}{{ t }}{{ t[1:] }}", "['a', 'b']['b']"),
        ("{{ ['b'] == service('web')[1].tags == ('b',) }}", "True"),
        ("{{ services()[0].tags != ['a', 'b'] }}", "False"),
        ("{{ [{}.a] | to_json }}{{ [{}.a] | to_nice_yaml }}", "[\"\"]- ''\n"),
        ("{{ {}.a | bool }} {{ {}.a | quote | bool | default(1) }}", "False 1"),
        ("{{ 'a,b' | split(',') | default(1) }}", "['a', 'b']"),
        ("{{ ['::1%a', 'fe80::1%a;b', 'fe80::1%lo'] | ipaddr }}", "['fe80::1%lo']"),
        ("{{ ['a.b', '10.0.0.1'] | reduce_on_network('10.0.0.0/8') }}", "['10.0.0.1']"),
        ("{{ '10.0.0.0/8' | network_in_usable('a.b') }}", "False"),
        ("{{ ['v1.4', 'v2.1'] | select('version', '2.0', '>=') }}", "['v2.1']"),
        ("{{ ['0', '1', 'x'] | map('parse_int') | select | first }}", "1"),
        ("{{ 'x' | ipaddr is none }} {{ '::1' | ipaddr is none }}", "True False"),
        ("{% set c = '' | from_yaml %}{{ c.get('a', 1) }}{{ c is none }}", "1True"),
        ("{% for k in '' | from_yaml %}{% endfor %}{{ 1 in '' | from_yaml }}", "False"),
        ("{{ '' | from_yaml | length }}", "0"),
    ],
)
def test_documented_differences_and_consul_data(text, expected):
    assert render(text) == expected


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("hostvars[0].a", "service("),
        ("lookup('env', 'A')", "env("),
        ("salt['pillar.get']('a')", "key("),
        ("ansible_eth0.ipv4.address", "node()"),
        ("60 | random(seed=inventory_hostname)", "node()"),
        ("ansible_managed | comment", "{% set"),
        ("'a' | unvault", "secret("),
        ("'a' is exists", "file("),
    ],
)
def test_a_name_that_cannot_work_gets_advice(text, advice):
    text = f"#jinja2: trim_blocks: True\n{{% if 1 %}}{{{{ {text} }}}}{{% endif %}}"
    with pytest.raises(TemplateError) as caught:
        render(text)
    [problem] = template(text).lint()
    for error in (caught.value, problem):
        assert error.line == 2
        assert advice in error.text


@pytest.mark.parametrize(
    "text", ["'r-1' is version('2', '>')", "['x', '1'] | map('parse_int') | first"]
)
def test_a_value_that_cannot_be_used_is_an_error(text):
    with pytest.raises(TemplateError, match=r"r-1|x"):
        render(f"{{{{ {text} }}}}")


def test_a_data_file_can_be_larger_than_a_configuration(tmp_path):
    (tmp_path / "d").write_text(json.dumps({"kv": {"a": "x" * 5_000_000}}))
    source = TemplateSource(contents="{{ key('a') | length }}")
    data = Source(load_data_file(tmp_path / "d"))
    assert Template(source, data).render().content == b"5000000"


def test_random_values_stay_the_same_between_renders():
    compiled = template(
        "{{ 999999 | random }}{{ range(20) | shuffle }}"
        "{{ 'a' | password_hash(rounds=1000) }}"
    )
    assert compiled.render().content == compiled.render().content


def test_the_denylist_covers_qualified_names():
    with pytest.raises(TemplateError, match="denied"):
        render("{{ 1 | ansible.builtin.to_json }}", denied=("toJSON",))


@pytest.mark.parametrize("text", ["[" * 100, "&a [*a]", "!!python/name:os.getcwd"])
def test_from_yaml_returns_only_bounded_plain_data(text):
    with pytest.raises(TemplateError, match="from_yaml: "):
        render(f"{{{{ {text!r} | from_yaml }}}}")
