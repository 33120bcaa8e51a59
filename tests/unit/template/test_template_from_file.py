"""Templates rendered with a file of data, without an agent."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from pyconsul_template.cli import run

DATA = """\
kv:
  app/port: 0123
  shop: {name: x, version: 1.10, sizes: [1, 2]}
services:
  web:
    - {address: 10.0.0.1, port: 80, tags: [v2], meta: {weight: 3}}
    - {id: w2, node: n2, port: 81, status: critical}
nodes:
  n1: {address: 10.1.1.1, meta: {rack: a}}
  n2:
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    # Whoever asks an agent all the same fails at once.
    monkeypatch.setenv("CONSUL_HTTP_ADDR", f"unix://{tmp_path}/none")
    Path("data.yaml").write_text(DATA)
    return tmp_path


def rendered(text: str, name: str = "t.ctmpl") -> str:
    Path(name).write_text(text)
    assert run(["-data=data.yaml", f"-template={name}:out"]) == 0
    return Path("out").read_text()


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ('{{ key "app/port" }} {{ key "shop/version" }}', "0123 1.10"),
        ('{{ range tree "shop" }}{{ .Key }}={{ .Value }},{{ end }}',
         "name=x,sizes=[1, 2],version=1.10,"),
        ('{{ keyOrDefault "no" "-" }}{{ keyExists "shop/name" }}', "-true"),
        ('{{ range service "web" }}{{ .ID }} {{ .Address }}:{{ .Port }}'
         ' {{ .ServiceMeta.weight }} {{ .NodeAddress }}{{ end }}',
         "web 10.0.0.1:80 3 10.1.1.1"),
        ('{{ range service "web|any" }}{{ .ID }}@{{ .Node }}={{ .Status }} {{ end }}',
         "web@n1=passing w2@n2=critical "),
        ('{{ range service "v2.web" }}{{ .ID }}{{ end }}{{ range service "no" }}'
         "x{{ end }}", "web"),
        ("{{ range services }}{{ .Name }} {{ .Tags }}{{ end }}", "web [v2]"),
        ("{{ range nodes }}{{ .Node }} {{ end }}{{ with node }}{{ .Node.Node }}{{end}}"
         '{{ with node "n2" }}{{ len .Services }}{{ end }}', "n1 n2 n11"),
        ("{{ range datacenters }}{{ . }}{{ end }}", "dc1"),
    ],
)  # fmt: skip
@pytest.mark.usefixtures("folder")
def test_each_lookup_reads_the_file(text: str, wanted: str) -> None:
    assert rendered(text) == wanted


@pytest.mark.usefixtures("folder")
def test_jinja2_and_json() -> None:
    text = "{{ checks('web') | length }}{{ health_state('critical') | length }}"
    assert rendered(text, "t.j2") == "21"
    assert rendered("{{ event() }}{{ checks('no') }}", "t.j2") == "[][]"
    Path("data.yaml").write_text(json.dumps({"kv": {"a": {"b": 1.5}}}))
    assert rendered("{{ key('a/b') }}", "t.j2") == "1.5"


@pytest.mark.parametrize(
    ("data", "status", "words"),
    [
        ("kv: {b: 1}", 14, "t.ctmpl waits for key a"),
        ("services: {web: [{adress: x}]}", 15, "unknown field `adress`"),
        ("kv: [1]", 15, "data.yaml: kv: expected keys with values"),
        ("kv: {", 15, "data.yaml: yaml: line 2"),
        ('{"kv": ', 15, "data.yaml: Expecting value"),
        ("x", 15, "data.yaml: Expected `object`"),
    ],
)
@pytest.mark.usefixtures("folder")
def test_what_is_wrong_is_named(
    data: str, status: int, words: str, capfd: pytest.CaptureFixture[str]
) -> None:
    Path("data.yaml").write_text(data)
    Path("t.ctmpl").write_text('{{ key "a" }}')
    assert run(["-data=data.yaml", "-template=t.ctmpl:out"]) == status
    assert words in capfd.readouterr().err
    assert not Path("out").exists()


@pytest.mark.parametrize(
    ("data", "text", "wanted"),
    [
        (
            "services: {a: [{id: 07, tags: [1.10], meta: {port: 1.10, on: yes}}]}",
            '{{ range service "a" }}{{ .ID }}{{ .Tags }}{{ .ServiceMeta }}{{ end }}',
            "07[1.10]map[on:yes port:1.10]",
        ),
        (
            "secrets: {s: {a: 1.10, b: 0123}}\nnomad: {variables: {v: {c: 010}}}",
            '{{ (secret "s").Data }}{{ (nomadVar "v").c }}',
            "map[a:1.10 b:0123]010",
        ),
        (
            "services: {a: [{node: m}, {node: n}, {node: n}]}",
            '{{ range service "a" }}{{ .ID }} {{ end }}',
            "a a a-3 ",
        ),
        (
            '[{"key": "a/b", "flags": 7, "value": "eA=="}]',
            '{{ range tree "a" }}{{ .Key }}{{ .Flags }}{{ .Value }}{{ end }}',
            "b7x",
        ),
    ],
)
@pytest.mark.usefixtures("folder")
def test_the_data_is_what_a_cluster_would_return(data, text, wanted):
    Path("data.yaml").write_text(data)
    assert rendered(text) == wanted


@pytest.mark.parametrize(
    ("flags", "wanted"),
    [
        ([], "map[n:0 p:REDACTED] REDACTED"),
        (["-record-secrets"], "map[n:1.10 p:hush] hush"),
    ],
)
@pytest.mark.usefixtures("folder")
def test_secrets_are_recorded_only_on_request(flags, wanted):
    Path("in.yaml").write_text(
        "secrets: {s: {p: hush, n: 1.10}}\nnomad: {variables: {v: {p: hush}}}"
    )
    text = '{{ (secret "s" "password=hush").Data }} {{ (nomadVar "v").p }}'
    Path("t.ctmpl").write_text(text)
    assert run(["-data=in.yaml", "-template=t.ctmpl", "-record=data.yaml", *flags]) == 0
    assert ("hush" in Path("data.yaml").read_text()) == bool(flags)
    assert rendered(text) == wanted


@pytest.mark.parametrize(
    ("filters", "wanted"),
    [
        ("map(attribute='tags') | sum(start=[])", "['v2']"),
        ("sum('tags', ['a'])", "['a', 'v2']"),
        ("sum('tags', ())", "('v2',)"),
        ("sum(attribute='port')", "80"),
    ],
)
@pytest.mark.usefixtures("folder")
def test_sum_adds_tags_to_a_list(filters, wanted):
    assert rendered("{{ service('web') | " + filters + " }}", "t.j2") == wanted
