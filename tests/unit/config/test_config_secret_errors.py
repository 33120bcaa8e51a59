"""No way of breaking a secret setting makes the error quote the secret."""

import json
import re

import pytest
import yaml
from declared_settings import TOOLS, Setting, agent_settings, tool_settings

from pyconsul.agent.checks.http_client import request_bytes
from pyconsul.agent.join_providers import parse_settings
from pyconsul.agent.watches.plans import read_watches
from pyconsul.config.sources import parse_text
from pyconsul.net.tls import TlsFiles
from pyconsul.types.errors import ConsulError
from pyconsul_client.errors import OptionsError
from pyconsul_client.options import resolve
from pyconsul_support.errors import SettingsError
from pyconsul_support.secrecy import Secrecy, redact_join_entry
from pyconsul_support.settings import schema
from pyconsul_support.system.secret_sources import SecretReader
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


def leaks(settings, load, formats):
    found, errors = [], 0
    secret_paths = [one.path for one in settings if one.secrecy is Secrecy.SECRET]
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
    free_form = [
        Setting(("connect", "ca_config", key), Secrecy.SECRET)
        for key in ("token", "secret_key")
    ]
    assert leaks([*agent_settings(), *free_form], parse_text, ("hcl", "json")) == []


@pytest.mark.parametrize("tool", TOOLS)
def test_a_tool_quotes_no_secret(tool):
    keys = TOOLS[tool].keys

    def load(text, _, name):
        schema.load_text(text, keys, name)

    assert leaks(tool_settings(keys), load, ("hcl", "json", "yaml", "toml")) == []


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
        ('encrypt = "a"\nserver true', "key 'server' expected"),
        ('encrypt = "a" server true', "key 'server' expected"),
        ('encrypt = "a"\ndatacenter "east"', "key 'datacenter \"east\"' expected"),
        ("auto_encrypt { allow_tls true }", "key 'allow_tls' expected"),
        ('auto_encrypt { dns_san = [["web"]] }', "value: '[web]'"),
        ('acl { first_tokens = [{ name = ["ops"] }] }', "value: '[ops]'"),
        ('check { expected_body = ["ready"] }', "value: '[ready]'"),
        ('key_file = ["/pods/0123456789abcdef0/a"]', "/pods/0123456789abcdef0/a"),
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
        'node_meta { password = ["d41c7e"] }',
        'check { http = ["user:d41c7e@host"] }',
        'encrypt = "a" d41c7e',
        'remote_exec_commands "curl -u user:d41c7e"',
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
        {"args": ["curl -u user:plum"]},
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


@pytest.mark.parametrize("secret", [SECRETS[0], "plumjuice"])
def test_a_yaml_token_without_a_space_is_not_quoted_as_an_address(secret):
    with pytest.raises(OptionsError, match="token:<hidden>") as caught:
        resolve({}, address=f"token:{secret}")
    assert secret not in str(caught.value)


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
