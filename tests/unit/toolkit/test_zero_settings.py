"""Zero and merged values that the recordings of the originals cannot show."""

from __future__ import annotations

from math import inf

import pytest
from template_settings import settings_from_dict

from pyconsul_replicate import config as replicate
from pyconsul_replicate.cli import REPLICATE
from pyconsul_template.actions.environment import server_environment
from pyconsul_template.cli import TEMPLATE
from pyconsul_template.settings.flags import settings_of
from pyconsul_toolkit.watches.plans import read_plans
from pyconsul_watch.cli import WATCH
from pyconsul_watch.flags import timeouts_of

ONE = {"contents": "x", "destination": "out"}


def files(directory, *texts):
    for number, text in enumerate(texts):
        (directory / f"{number}.hcl").write_text(text)
    return f"-config={directory}"


def template_tool(directory, *texts, flags=(), **environ):
    first = 'template { contents = "x" destination = "out" }'
    return settings_of(
        TEMPLATE.read([files(directory, first, *texts), *flags]), environ
    )


def replicator(directory, *texts):
    words = [files(directory, *texts), "-prefix=app@dc1"]
    return replicate.load(REPLICATE.read(words), {})


def test_zero_is_no_limit_for_the_commands_of_our_own_blocks():
    settings = settings_from_dict(
        {
            "template": [
                ONE | {"notify": "web", "check": "test -s $CHECK_FILE"},
                ONE | {"atomic_dir": "site"},
            ],
            "notify": {"web": {"command": "true", "command_timeout": "0s"}},
            "atomic_dir": {
                "site": {"path": "s", "command": "true", "command_timeout": 0}
                | {"perms": "0"}
            },
        }
    )
    (grouped, _), (site,) = settings.templates, settings.atomic_dirs
    assert grouped.command.timeout_s == grouped.check.timeout_s == inf
    assert (site.command.timeout_s, site.mode) == (inf, 0o755)
    assert settings.once_timeout == settings.missing_timeout == inf


def test_the_replicator_has_the_same_zeros(tmp_path):
    config = replicator(
        tmp_path,
        'wait { min = "2s" max = "9s" } status_dir = "old"',
        """
        wait { max = "30s" }
        status_dir = ""
        block_query_wait = "0s"
        reconcile_interval = "0s"
        consul { retry { max_backoff = "0s" } ssl { ca_cert = "" } }
        source { address = "127.0.0.1:1" ssl { ca_cert = "" key = "" } }
        """,
    )
    job, backoff = config.job, config.consul.retry.delays(once=False)
    assert (job.settle, job.block_s, job.reconcile_s) == ((2, 30), 60, inf)
    assert job.status_dir == replicate.DEFAULT_STATUS_DIR
    assert not config.source_side.options.tls
    assert not config.destinations[0].options.tls
    assert 1800 <= max(backoff.next_delay() for _ in range(40)) <= 3600


@pytest.mark.parametrize(
    "keys", ["", 'server_name = "a"', 'ca_cert = "" verify = true']
)
def test_a_replicators_ssl_block_still_enables_tls(tmp_path, keys):
    text = f'source {{ address = "127.0.0.1:1" ssl {{ {keys} }} }}'
    assert replicator(tmp_path, text).source_side.options.tls


@pytest.mark.parametrize(
    ("flags", "command", "http"),
    [
        ([], inf, 10),
        (["-handler-timeout=0"], inf, inf),
        (["-handler-timeout=3s"], 3, 3),
    ],
)
def test_only_an_http_handler_has_a_default_timeout(flags, command, http):
    timeouts = timeouts_of(WATCH.make_context("", flags))
    assert (timeouts.command, timeouts.http) == (command, http)


def test_zeros_of_an_http_handler_in_a_file_are_its_defaults():
    handler = {"path": "http://127.0.0.1:1", "timeout": "0s", "method": ""}
    watch = {"type": "nodes", "handler_type": "http", "http_handler_config": handler}
    (plan,) = read_plans([watch], [])
    assert (plan.http.timeout, plan.http.method) == (10, "POST")


def test_named_children_and_inline_configuration_join_their_denylists(tmp_path):
    block = 'exec "web" { command = "app" env { denylist = ["%s"] } }'
    settings = template_tool(tmp_path, block % "A", CT_LOCAL_CONFIG=block % "B")
    assert settings.children[0].command.environment.denied == ("A", "B")


def test_a_disabled_wait_does_not_disable_a_later_one(tmp_path):
    texts = 'wait { min = "9s" enabled = false }', 'wait { min = "2s" }'
    assert template_tool(tmp_path, *texts).wait == (2, 8)
    assert template_tool(tmp_path, *reversed(texts)).templates[0].wait is None


@pytest.mark.parametrize(
    ("address", "environ", "exported"),
    [
        ("localhost:8500", {}, "localhost:8500"),
        ("http://localhost:8500", {}, "http://localhost:8500"),
        ("", {"CONSUL_HTTP_ADDR": "127.0.0.2:80"}, "127.0.0.2:80"),
        ("", {}, "http://127.0.0.1:8500"),
        ("unix:///run/consul.sock", {}, "unix:///run/consul.sock"),
        ("localhost:8500/", {}, "localhost:8500"),
        ("localhost:8501", {"CONSUL_HTTP_SSL": "true"}, "https://localhost:8501"),
        ("http://localhost:8501", {"CONSUL_HTTP_SSL": "1"}, "https://localhost:8501"),
    ],
)
def test_a_command_gets_the_address_as_it_was_given_unless_it_has_tls(
    tmp_path, address, environ, exported
):
    settings = template_tool(tmp_path, f'consul {{ address = "{address}" }}', **environ)
    assert server_environment(settings)["CONSUL_HTTP_ADDR"] == exported


@pytest.mark.parametrize(
    ("address", "flags", "exported"),
    [
        ("https://127.0.0.1:1", (), "ca.pem"),
        ("https://127.0.0.1:1", ("-vault-ssl=false",), None),
        ("http://127.0.0.1:1", (), None),
    ],
)
def test_commands_get_the_vault_ca_that_applies(tmp_path, address, flags, exported):
    text = 'vault { ssl { enabled = false ca_cert = "ca.pem" } }'
    settings = template_tool(tmp_path, text, flags=flags, VAULT_ADDR=address)
    assert server_environment(settings).get("VAULT_CACERT") == exported
