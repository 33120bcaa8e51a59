"""Flags override files, files override variables, and commands get the result."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_envconsul.config import CommandLine
from pyconsul_envconsul.state import State
from pyconsul_replicate import config as replicate
from pyconsul_replicate.cli import REPLICATE
from pyconsul_template.actions.child import Child
from pyconsul_template.actions.environment import server_environment
from pyconsul_template.cli import TEMPLATE
from pyconsul_template.settings.flags import settings_of
from pyconsul_toolkit.common import warnings_of


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("narrow", "shell"):
        Path(name).write_text(f"{name}-secret\n")
    for name in [name for name in os.environ if name.startswith("CONSUL_")]:
        monkeypatch.delenv(name)


def arguments(text, flags):
    Path("c.hcl").write_text(text)
    return ["-config=c.hcl", *flags]


def template(text, environ, *flags):
    text += '\ntemplate { contents = "x" destination = "out" }'
    return settings_of(TEMPLATE.read(arguments(text, flags)), environ)


def template_tool(text, environ, *flags):
    settings = template(text, environ, *flags)
    return settings.options, settings.warnings


def envconsul(text, environ, *flags):
    line = CommandLine(ENVCONSUL.read([*arguments(text, flags), "-prefix=a", "env"]))
    return line.config(environ).options, warnings_of(line._merged_values(environ))


def replicator(text, environ, *flags):
    call = REPLICATE.read([*arguments(text, flags), "-prefix=app@dc1"])
    config = replicate.load(call, environ)
    return config.destinations[0].options, warnings_of(config.values)


def destination(text, environ, *flags):
    return replicator(text.replace("consul {", "destination {"), environ, *flags)


EVERY_TOOL = pytest.mark.parametrize(
    "tool", [template_tool, envconsul, replicator, destination]
)
OVERRIDES = [
    ('address = "file:1"', "CONSUL_HTTP_ADDR=https://shell:2", "url", "http://file:1"),
    ('token = "own"', "CONSUL_HTTP_TOKEN=shell-secret", "token", "own"),
    ('token = "own"', "CONSUL_HTTP_TOKEN_FILE=shell", "token", "own"),
    ('token = "own"', "CONSUL_TOKEN_FILE=absent", "token", "own"),
    ('token_file = "narrow"', "CONSUL_TOKEN=shell-secret", "token", "narrow-secret"),
    ("ssl { enabled = true }", "CONSUL_HTTP_SSL=false", "tls", True),
    ("ssl { verify = true }", "CONSUL_HTTP_SSL_VERIFY=false", "verify", True),
    ('ssl { ca_path = "cas" }', "CONSUL_CACERT=shell", "ca_file", ""),
    (
        'ssl { cert = "both.pem" }',
        "CONSUL_CLIENT_CERT=shell.pem CONSUL_CLIENT_KEY=shell.key",
        "client_key",
        "both.pem",
    ),
    ('auth { username = "own" }', "CONSUL_HTTP_AUTH=me:shell-secret", "auth", "own:"),
]


def variables(text):
    return dict(word.split("=") for word in text.split())


@EVERY_TOOL
def test_a_file_overrides_a_variable_and_the_log_names_both(tool):
    for keys, given, option, expected in OVERRIDES:
        options, warnings = tool(f"consul {{ {keys} }}", variables(given))
        assert getattr(options, option) == expected, given
        assert len(warnings) == len(variables(given)), warnings
        for name, warning in zip(variables(given), warnings, strict=True):
            assert f"from the configuration file instead of {name};" in warning
            assert keys.split()[0] in warning
            assert "secret" not in warning


@pytest.mark.parametrize("tool", [template_tool, envconsul, replicator])
def test_a_file_does_not_turn_off_the_tls_of_a_variable(tool):
    text, environ = "consul { ssl { enabled = false } }", {"CONSUL_HTTP_SSL": "true"}
    options, warnings = tool(text, environ)
    assert options.tls
    assert not warnings
    assert not tool(text, environ, "-consul-ssl=false")[0].tls
    environ = {"CONSUL_HTTP_ADDR": "https://agent:8501"}
    assert tool('consul { address = "agent:8501" }', environ)[0].tls


@EVERY_TOOL
def test_a_variable_supplies_what_a_file_omits_leaves_empty_or_repeats(tool):
    environ = variables(
        "CONSUL_HTTP_ADDR=http://shell:2 CONSUL_HTTP_TOKEN=shell "
        "CONSUL_CLIENT_KEY=key.pem CONSUL_HTTP_AUTH=me:password"
    )
    for keys in (
        "",
        'address = "" token = "" token_file = "" ssl { key = "" }',
        'address = "shell:2" token = "shell" auth { username = "me" }',
        'ssl { cert = "cert.pem" }',
    ):
        options, warnings = tool(f"consul {{ {keys} }}", environ)
        found = options.authority, options.token, options.client_key, options.auth
        assert found == ("shell:2", "shell", "key.pem", "me:password"), keys
        assert not warnings


@pytest.mark.parametrize("tool", [template_tool, envconsul, replicator])
def test_a_flag_overrides_both_unless_it_is_empty(tool):
    environ = variables("CONSUL_HTTP_ADDR=shell:2 CONSUL_HTTP_TOKEN_FILE=shell")
    text = 'consul { address = "file:1" token_file = "narrow" }'
    empty = "-consul-addr=", "-consul-token=", "-consul-token-file=", "-consul-auth="

    def result(text, *flags):
        options, warnings = tool(text, environ, *flags)
        return options.authority, options.token, options.auth, len(warnings)

    flags = "-consul-addr=flag:3", "-consul-token=flag"
    assert result(text, *flags) == ("flag:3", "flag", "", 0)
    assert result(text, *empty) == ("file:1", "narrow-secret", "", 2)
    assert result("", *empty) == ("shell:2", "shell-secret", "", 0)


def test_an_empty_destination_flag_adds_no_destination():
    options, _ = replicator('consul { address = "file:1" }', {}, "-dest-addr=")
    assert options.authority == "file:1"


def test_a_file_overrides_the_log_level_of_a_variable():
    settings = template('log_level = "info"', {"CT_LOG": "err"})
    assert settings.log_level == template("", {"CT_LOG": "info"}).log_level
    assert "log_level from the configuration file" in settings.warnings[0]


def tokens(environment):
    names = [name for name in environment if name.startswith("CONSUL_")]
    return {name: environment[name] for name in names if "TOKEN" in name}


@pytest.fixture
def inherit(monkeypatch):
    def set_variables(text):
        for name, value in variables(text).items():
            monkeypatch.setenv(name, value)
        return os.environ

    return set_variables


def test_a_command_gets_the_path_of_a_token_file_and_no_other_token(inherit):
    environ = inherit("CONSUL_HTTP_TOKEN=shell CONSUL_TOKEN_FILE=shell")
    for text, flags in (
        ('consul { token_file = "narrow" }', ()),
        ("", ["-consul-token-file=narrow"]),
    ):
        assert tokens(server_environment(template(text, environ, *flags))) == {
            "CONSUL_HTTP_TOKEN_FILE": os.path.abspath("narrow")
        }


def test_a_command_inherits_no_variable_that_the_settings_override(inherit):
    environ = inherit(
        "CONSUL_HTTP_TOKEN_FILE=shell CONSUL_TOKEN=shell CONSUL_HTTP_ADDR=shell:2 "
        "CONSUL_NAMESPACE=shell CONSUL_OTHER=kept"
    )
    text = 'address = "file:1" token = "own" namespace = "default"'
    settings = template(f"consul {{ {text} }}", environ)
    found = server_environment(settings).items()
    assert {name: value for name, value in found if name.startswith("CONSUL_")} == {
        "CONSUL_HTTP_ADDR": "file:1",
        "CONSUL_HTTP_TOKEN": "own",
        "CONSUL_OTHER": "kept",
    }


def test_a_command_gets_the_token_of_a_descriptor_instead_of_its_path(inherit):
    reader, writer = os.pipe()
    with open(writer, "w") as pipe:
        pipe.write("narrow-secret")
    with open(reader) as pipe, open("narrow") as file:
        for source in (pipe, file):
            environ = inherit(f"CONSUL_HTTP_TOKEN_FILE=/dev/fd/{source.fileno()}")
            assert tokens(server_environment(template("", environ))) == {
                "CONSUL_HTTP_TOKEN": "narrow-secret"
            }


OWN = {"CONSUL_HTTP_TOKEN": "own"}
FILTERS = pytest.mark.parametrize(
    ("rules", "from_source", "expected"),
    [
        ('custom = ["CONSUL_HTTP_TOKEN=own"]', {}, OWN),
        ("", OWN, OWN),
        ('denylist = ["CONSUL_HTTP_TOKEN"]', {}, {}),
        ('denylist = ["*_TOKEN"]', {}, {}),
        (
            'denylist = ["*_TOKEN"] custom = ["CONSUL_HTTP_TOKEN_FILE=own"]',
            {},
            {"CONSUL_HTTP_TOKEN_FILE": "own"},
        ),
        ('denylist = ["DEBUG"]', {}, None),
    ],
)


@FILTERS
def test_the_tools_token_file_does_not_replace_a_template_childs_token(
    rules, from_source, expected
):
    command = 'command = ["sh", "-c", "env >seen"]'
    text = f'consul {{ token_file = "narrow" }} exec {{ {command} env {{ {rules} }} }}'
    settings = template(text, {})

    async def run():
        child = Child(settings.children[0], server_environment(settings))
        child.set_variables(from_source, "none")
        child.start()
        await child.done
        await child.aclose()

    asyncio.run(run())
    seen = dict(line.partition("=")[::2] for line in Path("seen").read_text().split())
    path = {"CONSUL_HTTP_TOKEN_FILE": os.path.abspath("narrow")}
    assert tokens(seen) == (path if expected is None else expected)


@FILTERS
def test_an_inherited_token_file_does_not_replace_an_envconsul_childs_token(
    inherit, rules, from_source, expected
):
    environ = inherit("CONSUL_HTTP_TOKEN_FILE=shell")
    words = arguments(f"exec {{ env {{ {rules} }} }}", ["-prefix=a", "env"])
    line = CommandLine(ENVCONSUL.read(words))
    found = State(line, line.config(environ)).full_environment(
        {name.encode(): value.encode() for name, value in from_source.items()}
    )
    seen = {os.fsdecode(name): os.fsdecode(value) for name, value in found.items()}
    path = {"CONSUL_HTTP_TOKEN_FILE": "shell"}
    assert tokens(seen) == (path if expected is None else expected)
