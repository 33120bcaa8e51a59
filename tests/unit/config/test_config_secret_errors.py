"""No way of breaking a secret setting makes the error quote the secret."""

import json
import re

import pytest
import yaml

from pyconsul.agent.checks.http_client import request_bytes
from pyconsul.agent.join_providers import parse_settings
from pyconsul.agent.secrets import redact_join_entry
from pyconsul.agent.watches.plans import read_watches
from pyconsul.backup import config as backup
from pyconsul.config.key_types import ListOf, MapOf, Obj, Scalar
from pyconsul.config.schema import SCHEMA
from pyconsul.config.sources import parse_text
from pyconsul.net.tls import TlsFiles
from pyconsul.types.errors import ConsulError
from pyconsul_client.errors import OptionsError
from pyconsul_client.options import resolve
from pyconsul_envconsul import config as envconsul
from pyconsul_replicate import config as replicate
from pyconsul_support.errors import SettingsError
from pyconsul_support.settings import schema
from pyconsul_support.system.secret_sources import SecretReader
from pyconsul_template.settings import schema as template
from pyconsul_toolkit.vault.credentials import read_file

SECRETS = (
    "d41c7e52-93ab-4f10-8c55-0a6be2f7c913",
    "09c47e52-93ab-4f10-8c55-0a6be2f7c913",
    "7UqJrVyVRjXjsiYEkMtFQYfWyJIv4s3XkvDwy7Cu5s=",
    "hvs.CAESIJ8xk2mQzz",
    "plumjuice",
    "1plumjuice",
    "47114711",
    "4711471147114711471147114711",
)
NAME = re.compile(
    r"(token|tokens\.\w+|secret|secret_id|password|^encrypt|header\.\w+"
    r"|(access|account|secret|api)_key)$"
)
HCL_VALUES = (
    "= @",
    "= @\nother { }",
    '"@"',
    "@",
    '= "@',
    '= "x"@"y"',
    '= "x" "@"',
    "= '@'",
    ': "@"',
    "= [@]",
    '= ["@"]',
    '= [["@"]]',
    '= { value = "@" }',
    '= { from_env = "A", value = "@" }',
    '= "@\\q"',
    "= <<END\n@",
)
JSON_VALUES = ("@", '["@"]', '{"value": "@"}', '"@', '"x" "@"', '"x", "@"')
YAML_VALUES = ("*@", "!!int @", "[@]", "{value: @}", '"@', "@: a: b")
TOML_VALUES = ("@", '["@"]', '"@', '{ value = "@" }')


def agent_keys(spec, path=()):
    if isinstance(spec, Obj):
        for name, inner in spec.fields.items():
            yield from agent_keys(inner, (*path, name))
    elif isinstance(spec, MapOf):
        yield from agent_keys(spec.item, (*path, "name"))
    elif isinstance(spec, ListOf):
        yield from agent_keys(spec.item, path)
    elif isinstance(spec, Scalar) and spec.name == "string":
        yield path


def tool_keys(keys, path=()):
    for name, entry in keys.items():
        if isinstance(entry, schema.Blocks):
            label = ("name",) * isinstance(entry, schema.Named)
            yield from tool_keys(entry.schema, (*path, name, *label))
        elif getattr(entry, "read", None) is schema.text:
            yield (*path, name)


def documents(path):
    """Yield the format and the text of broken files, with @ in the secret's place."""
    *blocks, key = path
    for value in HCL_VALUES:
        opened = "".join(f"{block} {{\n" for block in blocks)
        yield "hcl", f"{opened}{key} {value}\n" + "}" * len(blocks)
    tree = "VALUE"
    for name in reversed(path):
        tree = {name: tree}
    for value in JSON_VALUES:
        yield "json", json.dumps(tree).replace('"VALUE"', value)
    for value in YAML_VALUES:
        yield "yaml", yaml.safe_dump(tree).replace("VALUE", value)
    for value in TOML_VALUES:
        yield "toml", f"{'.'.join(path)} = {value}"


def leaks(paths, load, formats):
    found, errors = [], 0
    secret_paths = [path for path in paths if NAME.search(".".join(path))]
    for number, path in enumerate(secret_paths):
        for at, (kind, text) in enumerate(documents(path)):
            # Each form of secret meets each mistake, in one setting or another.
            for secret in SECRETS[(number + at) % 2 :: 2] if kind in formats else ():
                try:
                    load(text.replace("@", secret), kind, f"file.{kind}")
                except (ConsulError, SettingsError) as error:
                    errors += 1
                    quoted = secret[1:7] in str(error) or secret[-7:-1] in str(error)
                    if quoted or f"file.{kind}" not in str(error):
                        found.append((text, str(error)))
    assert errors > 100
    return found[:5]


def test_the_agent_quotes_no_secret():
    opaque = [("connect", "ca_config", key) for key in ("token", "secret_key")]
    paths = [*agent_keys(SCHEMA), *opaque, ("watches", "token")]
    assert leaks(paths, parse_text, ("hcl", "json")) == []


@pytest.mark.parametrize("module", [backup, envconsul, replicate, template])
def test_a_tool_quotes_no_secret(module):
    blocks = [
        one
        for one in vars(module).values()
        if isinstance(one, type) and issubclass(one, schema.Block)
    ]
    keys = max((one.keys for one in blocks), key=lambda one: len([*tool_keys(one)]))

    def load(text, _, name):
        schema.load_text(text, keys, name)

    assert leaks(tool_keys(keys), load, ("hcl", "json", "yaml", "toml")) == []


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("datacenter = dc1", "At 1:14: Unknown token: 1:14 IDENT dc1"),
        ('acl { enable_token_persistence = "yes" }', "value: 'yes'"),
        ("vault { renew_token = True }", "IDENT True"),
        ("acl { token_ttl = 30 }", "value: '30'"),
        ('node_name = ["web-01.example.com"]', "value: '[web-01.example.com]'"),
        ("ports { http = 089 }", "illegal number 089"),
        ("acl { tokens { agent = a } }", "acl.tokens.agent needs double quotes"),
        ("acl { tokens { agent = 1 } }", "'acl.tokens.agent' expected type 'string'"),
        ('acl { tokens { agnet = "a" } }', "invalid config key acl.tokens.agnet"),
    ],
)
def test_an_error_keeps_the_key_and_harmless_values(text, shown):
    with pytest.raises(ConsulError, match=re.escape(shown)):
        parse_text(text, "hcl", "file.hcl")


@pytest.mark.parametrize(
    "text",
    [
        f"tokn = {SECRETS[0]}",
        f'acl {{ tokens {{ "{SECRETS[0]}" = "agent" }} }}',
        'retry_join = [["provider=aws secret_access_key=d41c7e"]]',
        'check { http = ["https://user:d41c7e@host"] }',
        'datacenter { token = "d41c7e" }',
        f'encrypt = {{ from_env = "{SECRETS[0]}" }}',
    ],
)
def test_a_secret_in_an_unexpected_place_is_hidden(text):
    with pytest.raises(ConsulError) as caught:
        parse_text(text, "hcl", "file.hcl")
    assert "d41c7e" not in str(caught.value)


@pytest.mark.parametrize(
    "settings",
    [
        {"args": ["curl", "-u", "user:plum"]},
        {"args": "curl -u user:plum"},
        {"handler": "curl -u user:plum"},
        {"args": ["a"], "Token": "plum", "tokn": ["plum"]},
        {
            "handler_type": "http",
            "http_handler_config": {
                "path": "https://user:plum@host/plum?key=plum",
                "header": {"Authorization": ["plum"], "type": "plum"},
            },
        },
    ],
)
def test_an_invalid_watch_shows_only_what_it_watches(settings):
    with pytest.raises(ConsulError, match='"prefix":"shop/"') as caught:
        read_watches([{"type": "key", "prefix": "shop/", **settings}], [])
    assert "plum" not in str(caught.value)


def test_an_invalid_address_hides_its_password():
    with pytest.raises(OptionsError, match="@host") as caught:
        resolve({}, address="u:plum@host")
    assert "plum" not in str(caught.value)


def test_a_tool_that_never_uses_its_address_starts_with_a_password_in_it():
    assert resolve({}, address="http://u:plum@host:8500").host == "<hidden>@host:8500"


@pytest.mark.parametrize(
    "setting", ["secret_access_key= plum", "secret_access_key plum", "password=a plum"]
)
def test_an_invalid_auto_join_entry_hides_its_credential(setting):
    entry = f"provider=aws {setting} region=eu"
    with pytest.raises(ConsulError, match="key without a value") as caught:
        parse_settings(entry)
    assert "plum" not in f"{caught.value} {redact_join_entry(entry)}"


def read_key_file(path):
    TlsFiles(cert_file=__file__, key_file=path).client_context()


PATH_READERS = (
    read_key_file,
    lambda path: TlsFiles(ca_file=path).client_context(),
    lambda path: SecretReader().read({"from_file": path}),
    lambda path: SecretReader().read({"from_credential": path}),
    lambda path: resolve({}, token_file=path),
    lambda path: resolve({}, client_cert=__file__, client_key=path).ssl_context(),
    lambda path: read_file("vault.approle.secret_id_file", path),
)


@pytest.mark.parametrize("read", PATH_READERS)
@pytest.mark.parametrize(
    "secret",
    [
        SECRETS[0],
        "/UqJrVyVRj/jsiYEkMtFQYfWyJIv4s3XkvDwy7Cu5s=",
        "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE/ILw\n-----END EC PRIVATE KEY-----",
    ],
)
def test_a_secret_in_place_of_its_path_is_hidden(read, secret):
    with pytest.raises(Exception, match="<hidden>") as caught:
        read(secret)
    assert secret[32:38] not in str(caught.value)


@pytest.mark.parametrize("read", PATH_READERS)
@pytest.mark.parametrize("path", ["agent-key.pem", f"/pods/{SECRETS[0]}/token"])
def test_the_path_of_a_missing_file_is_shown(read, path):
    with pytest.raises(Exception, match=path):
        read(path)


def test_a_check_hides_a_header_that_was_written_as_one_line():
    with pytest.raises(ValueError, match='"Authorization: <hidden>"'):
        request_bytes("GET", "/", [("Authorization: Bearer plum", "")])
