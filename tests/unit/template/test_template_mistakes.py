"""Common mistakes give the intended file, or a message with the remedy."""

import json

import pytest
from template_fakes import FakeViews, entry, load_files

from pyconsul_client.queries import Queries
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.output.variables import without_values
from pyconsul_template.settings.build import build
from pyconsul_template.settings.plans import TemplateSource

WEB = Queries().service("web", passing=True)


def template(text, *instances):
    views = FakeViews()
    views.answer(WEB, list(instances))
    return open_template(TemplateSource(contents=text, name="t"), Source(views)), views


def output(text):
    return template(text, entry("a", "web"))[0].render().content.decode()


def settings(path, text):
    path.write_text(text)
    return build(load_files([str(path)]))


@pytest.mark.parametrize(
    ("text", "required"),
    [
        ("{% for s in service('web', min=2) %}{{ s.node }}{% endfor %}", 2),
        ("{{ service('web', min=1) | map(attribute='node') | join }}", 1),
        ("{{ 'web' | service(min=2) | map(attribute='node') | join }}", 2),
        ('{{ range safeService "web" "passing" }}{{ .Node }}{{ end }}', 1),
    ],
)
def test_too_few_instances_block_a_render(text, required):
    compiled, views = template(text)
    for nodes in ("", "a", "ab", "ab", "a", "", "abc"):
        views.answer(WEB, [entry(node, "web") for node in nodes])
        for _cached in range(2):
            result = compiled.render()
            if len(nodes) >= required:
                assert result.outcome.complete
                assert result.content.decode() == nodes
            else:
                [missing] = result.outcome.missing
                shortfall = result.outcome.shortfalls[missing]
                assert shortfall == f"{len(nodes)} of {required} required instances"


def test_only_instances_with_a_wanted_status_count():
    compiled, views = template("{{ service('web|warning', min=1) | length }}")
    views.answer(Queries().service("web"), [entry("a", "web")])
    assert compiled.render().outcome.missing
    views.answer(Queries().service("web"), [entry("a", "web", status="warning")])
    assert compiled.render().content == b"1"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{{ service('web', min='2') }}", "min must be an integer"),
        ("{{ service('web', min=-1) }}", "min must be an integer"),
        ("{{ service('', min=1) }}", "the name is empty"),
        ("{{ servce('web') }}", "'servce' is undefined (did you mean service?)"),
        ("{{ 'a' | uper }}", "No filter named 'uper' (did you mean upper?)"),
        ("{{ 1 is evn }}", "No test named 'evn' (did you mean even?)"),
        ("{{ {}.absent | tojson }}", "not JSON serializable"),
    ],
)
def test_the_error_names_the_remedy(text, message):
    with pytest.raises(TemplateError) as raised:
        output(text)
    assert message in str(raised.value)


def test_a_variable_shows_that_a_service_is_empty():
    with pytest.raises(TemplateError) as raised:
        template("{{ (service('web') | first).address }}")[0].render()
    assert "sequence was empty" in str(without_values(raised.value))


def test_weights_have_both_spellings():
    text = "{% set w = service('web')[0].weights %}"
    assert output(text + "{{ w.passing }}{{ w['warning'] }}{{ w.Passing }}") == "111"
    assert output(text + "{{ w | to_json }}") == '{"Passing":1,"Warning":1}'
    assert output(text + "{{ w | to_yaml }}") == "Passing: 1\nWarning: 1"
    assert output("{{ service('web') | sum(attribute='weights.passing') }}") == "1"


def test_tojson_encodes_records_like_to_json():
    own, jinja = (
        output(f"{{{{ service('web') | to{n} }}}}") for n in ("_json", "json")
    )
    assert json.loads(jinja) == json.loads(own) != []


FILES = {
    "json": '{"template": {"contents": "", "destination": "a", "perms": %s}}',
    "toml": '[[template]]\ncontents = ""\ndestination = "a"\nperms = %s',
    "hcl": 'template { contents = "" destination = "a" perms = %s }',
    "yaml": "template: { contents: '', destination: a, perms: %s }",
}


@pytest.mark.parametrize(
    ("suffix", "written", "mode", "warns"),
    [
        ("json", "644", 0o644, False),
        ("json", "400", 0o400, False),
        ("json", "2750", 0o2750, False),
        ("json", '"416"', 0o416, False),
        ("json", "416", 0o640, True),
        ("json", "420", 0o644, True),
        ("json", "384", 0o600, True),
        ("json", "493", 0o755, True),
        ("toml", "644", 0o644, False),
        ("toml", "416", 0o640, True),
        ("toml", "0o640", 0o640, False),
        ("toml", "0o777", 0o777, False),
        ("hcl", "0640", 0o640, False),
        ("hcl", "416", 0o640, True),
        ("yaml", "0640", 0o640, False),
        ("yaml", "420", 0o644, True),
    ],
)
@pytest.mark.parametrize("key", ["perms", "Perms"])
def test_a_numeric_mode(suffix, written, mode, warns, key, tmp_path):
    result = settings(
        tmp_path / f"c.{suffix}", FILES[suffix].replace("perms", key) % written
    )
    assert result.templates[0].target.mode == mode
    advice = [text.rpartition("; ")[2] for text in result.warnings]
    assert advice == [f'write "{mode:04o}"'] * warns


@pytest.mark.parametrize(
    ("check", "count"),
    [
        ("nginx -t", 1),
        (["nginx", "-t"], 1),
        ("nginx -t -c {{path}}", 0),
        (["nginx", "-t", "-c", "{{ tmp }}"], 0),
        ("test -s '{{ path }}' && true", 0),
        ('test -s "$CHECK_FILE"', 0),
    ],
)
def test_a_check_without_the_new_file_gets_one_warning(check, count, tmp_path):
    blocks = [{"contents": "", "destination": name, "check": check} for name in "ab"]
    result = settings(tmp_path / "c.json", json.dumps({"template": blocks}))
    assert sum("rollback" in text for text in result.warnings) == count
    assert all(plan.check for plan in result.templates)


def test_translated_and_moved_keys_match_in_any_case(tmp_path):
    text = 'Log_Format = "standard"\nExec "App" { Command = "true" }\n'
    assert len(settings(tmp_path / "c.hcl", text + FILES["hcl"] % "0640").children) == 1
