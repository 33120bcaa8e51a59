"""Files written for consul-template and envconsul work without changes."""

import json
import os
from pathlib import Path

import bcrypt
import pytest
from cryptography import x509

from pyconsul_client.errors import ApiError, ends_single_read
from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_envconsul.config import SCHEMA, CommandLine
from pyconsul_envconsul.naming import Format, FormatError
from pyconsul_support.errors import SettingsError
from pyconsul_support.runtime.logger import LEVELS
from pyconsul_template import cli
from pyconsul_template.data.source import NoData, Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja.template import Template
from pyconsul_template.languages import open_single
from pyconsul_template.settings.flags import settings_of
from pyconsul_template.settings.plans import TemplateSource
from pyconsul_toolkit import common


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


def test_each_valid_file_of_a_directory_is_read_except_for_backups():
    os.mkdir("d")
    read = ["a.hcl", "b", "c.config", "d.prod", "e.old.hcl"]
    backups = [
        "~",
        ".bak",
        ".bak-20260101",
        ".orig",
        ".dpkg-old",
        ".rpmsave",
        ".2026-01-01",
    ]
    for name in (*read, *(f"a.hcl{suffix}" for suffix in backups)):
        Path("d", name).write_text(
            f'template {{ contents = "" destination = "{name}" }}'
        )
    Path("d/README").write_text("Put files here.")
    Path("d/f.ctmpl").write_text('{{ key "a" }}')
    Path("d/g.png").write_bytes(bytes(range(256)))
    settings = template_settings("-config=d")
    assert [p.target.path.name for p in settings.templates] == read
    skipped = [w.partition(":")[0] for w in settings.warnings]
    assert skipped == ["d/README", "d/f.ctmpl", "d/g.png"]


def test_envconsul_follows_links_and_adds_up_their_lists():
    for path in ("d/a.conf", "other.hcl", "shared/c.hcl"):
        Path(path).parent.mkdir(exist_ok=True)
        lists = f'custom = ["{path}=1"] allowlist = ["{path}"]'
        Path(path).write_text(f"exec {{ env {{ {lists} }} }}")
    links = {"b.hcl": "../other.hcl", "c": "../shared", "loop": ".", ".#a.hcl": "lock"}
    for name, target in links.items():
        os.symlink(target, f"d/{name}")
    values = common.load(["d"], {}, {}, SCHEMA)
    paths = ["d/a.conf", "other.hcl", "shared/c.hcl"]
    custom = [f"{path}=1" for path in paths]
    assert values == {"exec": {"env": {"custom": custom, "allowlist": paths}}}
    assert not common.warnings_of(values)
    os.remove("other.hcl")
    with pytest.raises(SettingsError, match=r"d/b\.hcl"):
        common.load(["d"], {}, {}, SCHEMA)


def test_each_file_of_a_kubernetes_volume_is_read_once():
    for version in ("..1", "..2"):
        os.makedirs(f"d/{version}")
        for name in ("a.hcl", "b.conf"):
            Path("d", version, name).write_text(f'prefix {{ path = "{version}" }}')
    os.symlink("..2", "d/..data")
    for name in ("a.hcl", "b.conf"):
        os.symlink(f"..data/{name}", f"d/{name}")
    assert common.load(["d"], {}, {}, SCHEMA) == {"prefix": [{"path": "..2"}] * 2}


def test_empty_values_unused_blocks_and_other_spellings():
    Path("c.hcl").write_text("""
        Log_Level = "debug"
        reload_signal = "SIGNULL"
        vault { address = "https://127.0.0.1:1" grace = "15s" }
        Template { source = "a" contents = "" destination = "b" Perms = 0640 }
        template { source = "a" destination = "c" user = "" group = "" }
    """)
    settings = template_settings("-config=c.hcl")
    assert (settings.log_level, settings.reload_signal) == (LEVELS["debug"], 0)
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


def test_deprecated_envconsul_flags_and_keys(capfd):
    Path("c.hcl").write_text("""
        token = "old"
        retry = "3s"
        splay = "2s"
        path = "x"
        ssl { verify = false }
        consul { retry { max_backoff = "9s" } }
    """)
    flags = "-config=c.hcl", "-consul=127.0.0.1:1", "-auth=u:p", "-timeout=4s"
    config = envconsul_config(*flags, "-prefix=a", "true")
    options = config.options
    assert (options.url, options.verify) == ("https://127.0.0.1:1", False)
    assert (options.token, options.auth) == ("old", "u:p")
    assert (config.consul.retry.backoff, config.consul.retry.max_backoff) == (3, 9)
    assert (config.vault.retry.backoff, config.vault.retry.max_backoff) == (3, 3)
    assert (config.exec.splay, config.exec.kill_timeout) == (2, 4)
    assert capfd.readouterr().err.count("is deprecated") == 8


def test_envconsul_formats_are_pipelines():
    for action, name in {
        'printf "X_%s" key': "X_a-b",
        'key | toUpper | printf "%s_%v" "P"': "P_A-B",
        'printf "%q%%" (replaceAll "-" "_" key)': '"a_b"%',
    }.items():
        assert Format("{{" + action + "}}")({"key": "a-b"}) == name
    for action in ('printf "%d" key', 'printf "%s%s" key', "(key", "key)"):
        with pytest.raises(FormatError):
            Format("{{" + action + "}}")


def test_env_shows_the_connection_settings(monkeypatch):
    for name in ("CONSUL_HTTP_SSL", "CONSUL_HTTP_SSL_VERIFY"):
        monkeypatch.delenv(name, raising=False)
    Path("t").write_text('{{env "CONSUL_HTTP_SSL"}} {{env "CONSUL_HTTP_SSL_VERIFY"}}')
    (plan,) = template_settings("-template=t:out").templates
    assert open_single(plan.source, Source(NoData())).render().content == b"false true"


@pytest.mark.parametrize(
    "text", ["{{ sprig_uuidv4 }} {{ sprig_uuidv4 }}", "{{ sprig_randAlpha(30) }} " * 2]
)
def test_random_values_differ_by_call_and_survive_a_render(text):
    template = opened(text)
    first = template.render().content
    assert len(set(first.split())) == 2
    assert template.render({"item": "other"}).content != first
    assert template.render().content == first


def test_sprig_cryptography():
    derive = '{{ sprig_derivePassword 1 "long" "password" "user" "example.com" }}'
    assert go(derive) == "ZedaFaxcZaso9*"
    assert go('{{ sprig_encryptAES "k" "text" | sprig_decryptAES "k" }}') == "text"
    pems = go(
        '{{ $ca := sprig_genCAWithKey "ca" 1 (sprig_genPrivateKey "ecdsa") }}'
        '{{ $leaf := sprig_genSignedCert "a" (sprig_list "127.0.0.1") nil 1 $ca }}'
        "{{ $ca.Cert }}{{ $leaf.Cert }}"
    )
    authority, leaf = x509.load_pem_x509_certificates(pems.encode())
    leaf.verify_directly_issued_by(authority)


def test_htpasswd():
    user, _, hashed = go('{{ sprig_htpasswd "u" "p" }}').partition(":")
    assert (user, hashed[:7]) == ("u", "$2a$10$")
    assert bcrypt.checkpw(b"p", hashed.encode())
