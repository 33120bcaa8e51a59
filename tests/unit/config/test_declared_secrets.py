"""Each string setting is classified, and no output shows a secret one."""

import json
from pathlib import Path

import pytest
from declared_settings import TOOLS, agent_settings, tool_settings

from pyconsul.agent.api.debug_config import debug_config
from pyconsul.agent.watches.plans import read_watches
from pyconsul.backup import config as backup
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.redaction import redact_arguments
from pyconsul.types.errors import ConsulError
from pyconsul_client.errors import ClientError
from pyconsul_envconsul import config as envconsul
from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_replicate import config as replicate
from pyconsul_replicate.cli import REPLICATE
from pyconsul_support.errors import SettingsError
from pyconsul_support.secrecy import Secrecy, redact, redact_url
from pyconsul_support.system.command_names import describe_command
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.flags import FLAGS, settings_of
from pyconsul_toolkit.commandline import Tool

PUBLIC = Path(__file__).parents[2] / "data" / "public_settings.txt"
HOST = HostFacts("box", lambda: ["127.0.0.1"])
MARK = "plumjuice"
"""No guess takes this for a secret."""
VALUES = {
    Secrecy.SECRET: [MARK, f"{MARK}\n {MARK}"],
    Secrecy.URL: [
        f"http://me:{MARK}@127.0.0.1:9/a?b={MARK}",
        f"ftp://{MARK}@127.0.0.1",
        f"http://me:{MARK}/{MARK}@127.0.0.1:9",
        f"me:{MARK}@127.0.0.1:x",
    ],
    Secrecy.WEBHOOK: [f"http://127.0.0.1:9/{MARK}", f"127.0.0.1/{MARK}?{MARK}"],
    Secrecy.COMMAND: [f"true -p {MARK}", f"KEY={MARK} true", f"true '{MARK}"],
    Secrecy.JOIN: [
        f"provider=aws secret_access_key={MARK}",
        f'provider=exec command="true -p {MARK}"',
    ],
}
BASES = {
    "check": {"name": "c", "interval": "1s", "tcp": "127.0.0.1:9"},
    "service": {"name": "s", "port": 1},
    "watch": {"type": "nodes"},
}


def test_each_string_setting_is_classified():
    settings = [*agent_settings()]
    for tool in TOOLS.values():
        settings += tool_settings(tool.keys)
    public = {
        (one.owner, one.path[-1]) for one in settings if one.secrecy not in VALUES
    }
    rows = (line.split() for line in PUBLIC.read_text().splitlines()[3:])
    listed = {(owner.rstrip(":"), key) for owner, *keys in rows for key in keys}
    advice = f"Declare its secrecy in the schema, or add it to {PUBLIC.name}."
    assert public - listed == set(), advice
    assert listed - public == set()


def document(shape, value):
    """Return a configuration that has the value, in blocks that are valid otherwise."""
    if not shape:
        return value
    key, *rest = shape
    inner = document(rest, value)
    if key is None:
        return [inner]
    base = BASES.get(key.removesuffix("s").replace("watche", "watch"), {})
    if key == "http_handler_config":
        return {"handler_type": "http", key: {"path": "http://127.0.0.1:9"} | inner}
    if isinstance(inner, list) and isinstance(inner[0], dict):
        return {key: [base | inner[0]]}
    return {key: base | inner if isinstance(inner, dict) else inner}


def documents(settings):
    for one in settings:
        for value in VALUES.get(one.secrecy, ()):
            for form in (value, [value], {"a": value}):
                yield document(one.shape, form)
        if one.secrecy is Secrecy.COMMAND:
            shape = one.shape[:-1] if one.shape[-1] is None else one.shape
            yield document(shape, ["true", MARK])


def test_the_agent_shows_no_secret_in_an_error_a_warning_or_its_settings():
    leaks, accepted = [], 0
    # The checks of services have the schema of other checks, which are enough here.
    settings = [one for one in agent_settings() if "connect" not in one.path[1:]]
    for given in documents(settings):
        flags = ["-dev", "-enable-local-script-checks", "-hcl", json.dumps(given)]
        try:
            config = build(parse_flags(flags, AGENT_FLAGS), HOST)
            read_watches(config.watches, [])
        except ConsulError as error:
            output = str(error)
        else:
            output = f"{config.warnings} {debug_config(config)}"
            accepted += 1
        if MARK in f"{output} {redact_arguments(flags)}":
            at = output.find(MARK)
            leaks.append((given, output[max(at - 150, 0) : at + 30]))
    assert leaks == []
    assert accepted > 60


def load_snapshot_agent(path):
    path.write_text(json.dumps({"snapshot_agent": json.loads(path.read_text())}))
    return [str(one) for one in backup.load([str(path)], {}).destinations()]


def load_template(path):
    call = Tool("", lambda _: 0, FLAGS, version="", verbs={}).read([f"-config={path}"])
    return settings_of(call, {}, needs_template=False).warnings


LOADERS = {
    "snapshot-agent": load_snapshot_agent,
    "envconsul": lambda path: envconsul.CommandLine(
        ENVCONSUL.read([f"-config={path}", "-prefix=a", "true"])
    ).config({}),
    "replicate": lambda path: replicate.load(
        REPLICATE.read([f"-config={path}", "-prefix=a@b"]), {}
    ),
    "template": load_template,
}


@pytest.mark.parametrize("tool", TOOLS)
def test_a_tool_shows_no_secret_in_an_error_or_a_warning(tool, tmp_path, capfd):
    path, leaks, accepted = tmp_path / "tool.json", [], 0
    for given in documents(tool_settings(TOOLS[tool].keys)):
        path.write_text(json.dumps(given))
        try:
            output = str(LOADERS[tool](path))
            accepted += 1
        except (ClientError, ConfigError, SettingsError) as error:
            output = str(error)
        if MARK in output + capfd.readouterr().err:
            leaks.append((given, output))
    assert leaks == []
    assert accepted


def test_an_invalid_flag_is_quoted_only_if_it_is_not_secret():
    with pytest.raises(ClientError, match='"<hidden>" for flag -register-check-http'):
        ENVCONSUL.read([f"-register-check-http=me:{MARK}@host"])
    with pytest.raises(ClientError, match='"host" for flag -register-check-tcp'):
        ENVCONSUL.read(["-register-check-tcp=host"])


def test_the_settings_keep_their_shape_and_their_harmless_values():
    text = """
    service {
      name = "s"
      meta { env = "prod", api_key = "k", url = "http://a/b?c=d" }
      check { args = ["/bin/ping", "-p", "a"], interval = "1s", notes = "n" }
    }
    watches = [
      { type = "key", key = "k", handler = "KEY=a notify -p b" },
      { type = "nodes", handler_type = "http",
        http_handler_config { path = "https://hooks.example/a/b", method = "PUT" } },
    ]
    """
    flags = ["-dev", "-enable-local-script-checks", "-hcl", text]
    shown = debug_config(build(parse_flags(flags, AGENT_FLAGS), HOST))
    (service,), (command, webhook) = shown["Services"], shown["Watches"]
    meta = {"env": "prod", "api_key": "hidden", "url": "http://a/b?c=hidden"}
    assert service["Meta"] == meta
    (check,) = service.get("Checks") or [service["Check"]]
    assert check["ScriptArgs"] == ["/bin/ping", "hidden", "hidden"]
    assert command == {"type": "key", "key": "k", "handler": "notify hidden"}
    assert webhook["http_handler_config"] == {
        "path": "https://hooks.example/hidden",
        "method": "PUT",
    }


@pytest.mark.parametrize(
    ("argv", "shown"),
    [
        (["/bin/reload"], "/bin/reload"),
        (["curl", "-u", "a:b"], "curl ..."),
        (["/bin/sh", "-c", "PGPASSWORD='a b' psql -c x"], "psql ..."),
        (["bash", "-c", "KEY=$(cat a b) psql"], "..."),
        (["/bin/sh", "-c", '"/opt/my app/run" -p a'], "/opt/my app/run ..."),
    ],
)
def test_a_log_keeps_the_name_of_a_program(argv, shown):
    assert describe_command(argv) == shown


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://[::1]:80/users/@me", "http://[::1]:80/users/@me"),
        ("http://key@a/b?c=d&e", "http://***@a/b?c=hidden&hidden"),
        ("http://key:@a", "http://***@a"),
        ("me:p@ss@a:80", "me:***@a:80"),
        ("http://me:p/w@a", "http://hidden"),
        ("amqp://me:a@b,amqp://me:c@d", "amqp://me:***@b,amqp://***@d"),
    ],
)
def test_a_url_keeps_its_host_and_path(url, shown):
    assert redact_url(url) == shown


def test_a_kept_query_has_no_password():
    url = "http://a/probe?module=b&target=https://me:secret@c/d&e=f@g"
    shown = "http://a/probe?module=b&target=https://***@c/d&e=f@g"
    assert redact_url(url, keeps_query=True) == shown


@pytest.mark.parametrize(
    "config",
    [
        {"http": {"password": "marker"}},
        {"url": [{"headers": {"a": "marker"}}]},
        {"url": {"primary": "me:marker@a"}},
        {"broker": 'amqp://me:a"marker@b/'},
    ],
)
def test_a_free_form_map_hides_a_nested_secret(config):
    assert "marker" not in str(redact(config, None))
