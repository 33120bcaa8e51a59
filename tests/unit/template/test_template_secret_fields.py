"""A field that a secret has lost never replaces a working credential."""

from pathlib import Path

import pytest

from pyconsul_template.cli import run

DATA = """\
secrets:
  v1/db: { user: ann }
  v2/db: { data: { user: ann, admin: { user: bo } }, metadata: { version: 1 } }
"""
GO = '{{ with secret "v2/db" }}%s{{ end }}'


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data.yaml").write_text(DATA)
    Path("out").write_text("before")


def render(text):
    name = "t.j2" if "secret(" in text else "t.ctmpl"
    Path(name).write_text(text)
    return run(["-data=data.yaml", f"-template={name}:out"]), Path("out").read_text()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (GO % "\n{{ .Data.data.password }}", "line 2 of the output has <no value>"),
        (GO % '{{ index .Data.data "password" }}', "<no value>"),
        (GO % '{{ printf "ann:%s" (sprig_dict).a }}', "%!s(<nil>)"),
        (GO % '{{ printf "a:%s" .Data.data.pw | base64Encode }}', "printf got a miss"),
        (GO % "{{ .Data.data.password | urlquery }}", "urlquery got a missing"),
        (GO % '{{ $p := index .Data.data "p" }}{{ toJSON $p }}', "toJSON got"),
        (GO % "{{ .Data.data.admin.password | sprig_quote }}", "sprig_quote got"),
        (
            GO % '{{ printf "%q" (sprig_dict).a | writeToFile "key" "" "" "0600" }}',
            "writeToFile has %!q(<nil>)",
        ),
        ("{{ secret('v1/db').data.password }}", 'no entry for key "password"'),
        ("{{ secret('v2/db').data.data['password'] }}", '"password"'),
        ("{{ 'ann:' ~ secret('v2/db').data.user }}", '"user"'),
        ("{{ secret('v1/db').data.password | upper }}", '"password"'),
    ],
)
def test_printing_a_missing_field_fails(text, error, capfd):
    assert render(text) == (14, "before")
    assert error in capfd.readouterr().err
    assert not Path("key").exists()


@pytest.mark.parametrize(
    ("text", "output"),
    [
        (GO % "{{ if .Data.data.port }}port{{ end }}{{ .Data.data.user }}", "ann"),
        (GO % "{{ or .Data.data.port 5432 }}", "5432"),
        (GO % "{{ .Data.data.port | sprig_default 1 | toJSON }}", "1"),
        (GO % '{{ parseJSON "null" | toJSON }}', "null"),
        ("{{ (sprig_dict).port }}", "<no value>"),
        ("{{ 'port' if secret('v1/db').data.port }}", ""),
        ("{{ secret('v2/db').data.data.port | default(5432) }}", "5432"),
        ("{{ secret('v1/db').data.user }}{{ {'a': 1}.b }}", "ann"),
        ("{{ secret('v1/db').data | to_json }}", '{"user":"ann"}'),
        ("{{ secret('v2/db').data.data.admin | to_yaml | trim }}", "user: bo"),
        ("{{ secret('v1/db').data | to_toml | trim }}", 'user = "ann"'),
        ("{{ secret('v1/db').data | combine({'a': 1}) | list }}", "['user', 'a']"),
        ("{{ sprig_kindOf(secret('v1/db').data) }}", "map"),
        ("{{ sprig_typeOf(secret('v1/db').data) }}", "map[string]interface {}"),
    ],
)
def test_other_uses_of_a_secret_work(text, output):
    assert render(text) == (0, output)
