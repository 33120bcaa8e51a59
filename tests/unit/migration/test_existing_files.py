"""Files written for consul-template and envconsul work without changes."""

import json
import os
from pathlib import Path

import pytest

from pyconsul_client.errors import ApiError, ends_single_read
from pyconsul_client.tool import common
from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_envconsul.config import SCHEMA, CommandLine
from pyconsul_template import cli
from pyconsul_template.data.source import NoData, Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja.template import Template
from pyconsul_template.languages import open_single
from pyconsul_template.settings.flags import settings_of
from pyconsul_template.settings.plans import TemplateSource


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def opened(text, **options):
    return open_single(TemplateSource(contents=text, **options), Source(NoData()))


def go(text):
    return opened(text, syntax="go").render().content.decode()


def template_settings(*flags, **environ):
    return settings_of(cli.TEMPLATE.read(flags), environ)


def envconsul_config(*flags, **environ):
    return CommandLine(ENVCONSUL.read(flags)).config(environ)


@pytest.mark.parametrize(
    ("text", "is_jinja"),
    [
        ('{{ key "a" }}', False),
        ('{{ range service "web" }}{{ .Port }}{{ end }}', False),
        ('n=${#list[@]} {{ env "A" }}', False),
        ("{{ timestamp }}", False),
        ("{{ nodes | toJSON }}", False),
        ("plain {# comment #}", True),
        ('{{ "a" | toUpper }}', True),
        ("{{ key('a') }}", True),
        ("{% if false %}{{ timestamp }}{% endif %}", True),
    ],
)
def test_text_selects_the_language(text, is_jinja):
    assert isinstance(opened(text), Template) is is_jinja


def test_errors_come_from_the_likely_language():
    with pytest.raises(TemplateError, match="endif"):
        opened("{% if true %}a")
    with pytest.raises(TemplateError, match=r"servce.*read as a Go template"):
        opened('{{ range servce "a" }}{{ end }}')


@pytest.mark.parametrize(
    ("text", "language"),
    [
        ('{{ with key "a" }}\n{{ sprig_getHostByName . }}{{ end }}', "Go"),
        ("{% if key('a') %}\n{{ 'a' | sprig_getHostByName }}{% endif %}", "Jinja2"),
    ],
)
def test_check_names_the_language_and_unreached_functions(text, language, capsys):
    Path("a.template").write_text(text)
    assert cli.run(["check", "-template=a.template:out"]) == 14
    errors = capsys.readouterr().err
    assert f"detected as a {language} template" in errors
    assert "a.template:2: sprig_getHostByName" in errors


def test_no_file_of_a_directory_is_skipped_silently():
    os.mkdir("d")
    for name in ("a.hcl", "b", "c.config", "d.hcl.off", "e.hcl~"):
        Path("d", name).write_text(
            f'template {{ contents = "" destination = "{name}" }}'
        )
    Path("d/README").write_text("Put files here.")
    settings = template_settings("-config=d")
    assert [p.target.path.name for p in settings.templates] == [
        "a.hcl",
        "b",
        "c.config",
    ]
    assert [w.partition(":")[0] for w in settings.warnings] == [
        "d/README",
        "d/d.hcl.off",
    ]


def test_envconsul_reads_conf_files_and_names_links():
    os.mkdir("d")
    Path("d/a.conf").write_text("upcase = true")
    Path("other.hcl").write_text("sanitize = true")
    os.symlink("../other.hcl", "d/b.hcl")
    values = common.load(["d"], {}, {}, SCHEMA)
    assert values == {"upcase": True}
    assert "d/b.hcl: skipped" in common.warnings_of(values)[0]


def test_a_variable_that_overrides_a_file_is_named():
    Path("c.hcl").write_text('consul { address = "127.0.0.1:1" token = "file-secret" }')

    def warnings(flags, **environ):
        return common.warnings_of(common.load(["c.hcl"], environ, flags, SCHEMA))

    (warning,) = warnings({}, CONSUL_HTTP_TOKEN="env-secret")
    assert "CONSUL_HTTP_TOKEN overrides consul.token" in warning
    assert "secret" not in warning
    assert warnings({}, CONSUL_HTTP_ADDR="127.0.0.1:2")
    assert not warnings({}, CONSUL_HTTP_ADDR="http://127.0.0.1:1")
    assert not warnings({"consul": {"token": "flag"}}, CONSUL_HTTP_TOKEN="env-secret")


def test_empty_values_unused_blocks_and_other_spellings():
    Path("c.hcl").write_text("""
        Log_Level = "debug"
        reload_signal = "SIGNULL"
        vault { address = "https://127.0.0.1:1" grace = "15s" }
        Template { source = "a" contents = "" destination = "b" Perms = 0640 }
        template { source = "a" destination = "c" user = "" group = "" }
    """)
    settings = template_settings("-config=c.hcl")
    assert (settings.log_level, settings.reload_signal) == (10, 0)
    first, second = (plan.target for plan in settings.templates)
    assert (first.mode, second.user_id, second.group_id) == (0o640, None, None)


def test_only_a_single_word_that_is_no_file_goes_to_the_shell():
    def argv(*words):
        return envconsul_config("-prefix=a", *words).program.argv

    Path("my app").touch()
    assert argv("echo $A") == ["/bin/sh", "-c", "echo $A"]
    assert argv("./my app") == ["./my app"]
    assert argv("echo", "$A b") == ["echo", "$A b"]


def test_spew_prints_to_standard_output(capsys):
    assert go('a{{ spew_dump 1 }}{{ spew_printf "%d" 2 }}b') == "ab"
    assert capsys.readouterr().out == "(int) 1\n2"


def test_write_to_file_with_empty_permissions_keeps_the_mode():
    Path("f").touch(0o600)
    go('{{ "x" | writeToFile "f" "" "" "" }}')
    assert (Path("f").read_text(), os.stat("f").st_mode & 0o777) == ("x", 0o600)


def test_checks_are_encoded_with_all_fields():
    from pyconsul_client.records import HealthCheck
    from pyconsul_template.ctmpl.encode import to_json

    check = json.loads(to_json(HealthCheck(definition={"HTTP": "u"})))
    definition = check["Definition"]
    assert (check["ExposedPort"], definition["HTTP"], definition["Interval"]) == (
        0,
        "u",
        "0s",
    )


def test_an_unknown_datacenter_ends_a_single_read():
    assert ends_single_read(ApiError(500, "No path to datacenter"))
    assert not ends_single_read(ApiError(500, "No cluster leader"))
