"""Every secret setting can come from a variable, a file or a systemd credential."""

import json
import re
from pathlib import Path

import pytest

from pyconsul.agent.watches.plans import read_watches
from pyconsul.backup import config as backup
from pyconsul.config.key_types import ListOf, MapOf, Obj, Scalar
from pyconsul.config.schema import SCHEMA
from pyconsul.config.sources import parse_text, read_sources
from pyconsul.types.errors import ConfigError
from pyconsul_client.errors import SettingsError
from pyconsul_envconsul.config import Settings
from pyconsul_replicate.config import Keys
from pyconsul_support.settings import schema
from pyconsul_support.system.secret_sources import SOURCES
from pyconsul_template.settings.files import normalize_values
from pyconsul_template.settings.schema import FileConfig

SECRET = "s3cret value"
SECRET_NAME = re.compile(
    r"token|secret|password|encrypt|jwt|role_id|header|body|join|custom|credentials"
    r"|(account|access|client)_key|key_file|ssl\.key"
)
PATH_NAME = re.compile(r"(_file|_path|ssl\.\w+|client_key)$")
TOOLS = {
    "template": FileConfig,
    "envconsul": Settings,
    "replicate": Keys,
    "snapshot agent": backup.Config,
}


@pytest.fixture
def references(tmp_path, monkeypatch):
    (tmp_path / "secret").write_text(SECRET + "\n")
    (tmp_path / "secret").chmod(0o600)
    monkeypatch.setenv("THE_SECRET", SECRET)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    names = "THE_SECRET", str(tmp_path / "secret"), "secret"
    return [{source: name} for source, name in zip(SOURCES, names, strict=True)]


def agent_settings(spec=SCHEMA, path=()):
    """Yield the path of every string in the agent's schema; 0 is a list index."""
    if isinstance(spec, Obj):
        for name, inner in spec.fields.items():
            yield from agent_settings(inner, (*path, name))
    elif isinstance(spec, ListOf | MapOf):
        step = 0 if isinstance(spec, ListOf) else "name"
        yield from agent_settings(spec.item, (*path, step))
    elif isinstance(spec, Scalar) and spec.name == "string":
        yield path


def tool_settings(keys, path=()):
    """Yield the path of every key of a tool that accepts any string."""
    for name, entry in keys.items():
        if isinstance(entry, schema.Blocks):
            step = {schema.Many: (0,), schema.Named: ("name",)}.get(type(entry), ())
            yield from tool_settings(entry.schema, (*path, name, *step))
        else:
            try:
                entry(SECRET)
            except ValueError:
                continue
            yield (*path, name)


def nest(path, value):
    for step in reversed(path):
        value = [value] if step == 0 else {step: value}
    return value


def check_settings(paths, load, references):
    """Check that a reference has the effect of the literal secret or its file."""
    names = {".".join(map(str, path)): path for path in paths}
    secrets = [name for name in names if SECRET_NAME.search(name)]
    for name in secrets:
        for reference in references:
            loaded = load(nest(names[name], reference))
            if PATH_NAME.search(name):
                for step in names[name]:
                    loaded = loaded[step]
                assert Path(loaded).read_text() == SECRET + "\n", name
            else:
                assert loaded == load(nest(names[name], SECRET)), name
    return secrets


def test_every_secret_setting_of_the_agent(references):
    free_form = [
        ("connect", "ca_config", "token"),
        ("connect", "ca_config", "auth_method", "params", "secret_id"),
        ("watches", 0, "token"),
        ("watches", 0, "http_handler_config", "header", "X-Key"),
    ]

    def load(document):
        return parse_text(json.dumps(document), "json", "a.json")

    checked = check_settings([*agent_settings(), *free_form], load, references)
    assert {"encrypt", "acl.tokens.dns", "tls.defaults.key_file"} < set(checked)
    assert {"services.0.checks.0.header.name.0", "retry_join.0"} < set(checked)


@pytest.mark.parametrize("tool", TOOLS)
def test_every_secret_setting_of_a_tool(tool, references):
    keys = TOOLS[tool].keys
    arrange = normalize_values if tool == "template" else schema.keep_raw_values

    def load(document):
        return schema.load_text(json.dumps(document), keys, "a.json", arrange)

    checked = check_settings(tool_settings(keys), load, references)
    assert {"consul.auth.password", "aws_storage.secret_access_key"} & set(checked)


def test_references_in_hcl(references):
    text = """
        encrypt = { from_env = "THE_SECRET" }
        retry_join = ["a", { from_credential = "secret" }]
        watches = [{ type = "nodes", handler_type = "http", token = { from_env = "THE_SECRET" },
          http_handler_config {
            path = "http://127.0.0.1/", header = { X-Key = [{ from_env = "THE_SECRET" }] }
          }
        }]
    """  # noqa: E501
    parsed = parse_text(text, "hcl", "a.hcl")
    literal = re.sub(r"\{ from_\w+ = \S+ \}", f'"{SECRET}"', text)
    expected = parse_text(literal, "hcl", "a.hcl")
    watches = [read_watches(values.pop("watches"), []) for values in (parsed, expected)]
    assert (parsed, watches[0]) == (expected, watches[1])
    text = """
        vault { token = { from_env = "THE_SECRET" } }
        exec { env { custom = [{ from_env = "THE_SECRET" }] } }
    """
    values = schema.load_text(text, FileConfig.keys, "a.hcl", normalize_values)
    assert values == {"vault": {"token": SECRET}, "exec": {"env": {"custom": [SECRET]}}}


def test_the_snapshot_agent_reads_references(references, tmp_path):
    path = tmp_path / "a.json"
    path.write_text(json.dumps({"snapshot_agent": {"token": references[2]}}))
    assert backup.load([str(path)], {}).token == SECRET


def test_existing_values_keep_their_meaning(references):
    document = {
        "acl_token": "${THE_SECRET}",
        "encrypt": "file:secret",
        "node_meta": references[0],
        "service": {"proxy": {"config": {"key": references[0]}}},
    }
    assert parse_text(json.dumps(document), "json", "a.json") == document


@pytest.mark.parametrize(
    ("reference", "message"),
    [
        ({"from_env": "NO_SUCH_VARIABLE"}, "NO_SUCH_VARIABLE is unset or empty"),
        ({"from_file": "/no/such/file"}, "/no/such/file: .o such file"),
        ({"from_file": "/dev/null"}, "the file is empty"),
        ({"from_file": "/dev/zero"}, "larger than"),
        ({"from_file": 3}, "exactly one of"),
        ({"from_file": "a", "from_env": "B"}, "exactly one of"),
        ({"from_credential": "../a"}, "has a slash"),
        ({"from_credential": "a"}, "add LoadCredential="),
    ],
)
def test_errors_name_the_setting_and_the_source(reference, message, monkeypatch):
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    with pytest.raises(ConfigError, match=f"'encrypt': .*{message}"):
        parse_text(json.dumps({"encrypt": reference}), "json", "a.json")
    with pytest.raises(SettingsError, match=f"consul.token: .*{message}"):
        schema.check({"consul": {"token": reference}}, Keys.keys, "a.json")


def test_only_a_readable_file_with_the_secret_itself_is_reported(references, tmp_path):
    path, warnings = tmp_path / "a.json", []
    path.write_text(json.dumps({"acl": {"tokens": {"agent": references[1]}}}))
    path.chmod(0o644)
    read_sources([str(path)], "", warnings.append)
    assert warnings == []
    (tmp_path / "secret").chmod(0o644)
    read_sources([str(path)], "", warnings.append)
    assert [text.split()[0] for text in warnings] == [str(tmp_path / "secret")]
