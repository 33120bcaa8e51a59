"""``pyconsul validate`` refuses what an agent would not start with."""

from __future__ import annotations

from pathlib import Path

import pytest

from pyconsul.agent.main import validate_main
from pyconsul.config.flags import AGENT_FLAGS, parse_flags

HEAD = 'data_dir = "d" bind_addr = "127.0.0.1" '


def validate(path: Path, text: str) -> int:
    path.write_text(HEAD + text)
    return validate_main(parse_flags([str(path)], AGENT_FLAGS))


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (
            "service { port = 80 }",
            'Failed to register service "": Service name missing',
        ),
        (
            'service { name = "web" check { interval = "1s" } }',
            'Failed to validate checks for service "web": '
            "TTL must be > 0 for TTL checks",
        ),
        (
            'check { name = "disk" tcp = "127.0.0.1:1" }',
            "Failed to register check 'disk': Invalid check: Interval must be > 0 "
            "for Script, HTTP, H2PING, TCP, UDP or OSService checks",
        ),
        ('watches { type = "nodes" }', "Must define a watch handler"),
        (
            'acl { default_policy = "maybe" }',
            "Failed to start Consul client: Unsupported default ACL policy: maybe",
        ),
        (
            'acl_default_policy = "deny" acl { enabled = true, default_policy = "" }',
            "acl.default_policy is empty; set it to allow or deny, or remove the key",
        ),
        (
            'acl_down_policy = ""',
            "acl_down_policy is empty; set it to allow or deny or extend-cache or "
            "async-cache, or remove the key",
        ),
        (
            'config_entries { bootstrap = [{ kind = "proxy-defaults", name = "a" }] }',
            'config_entries.bootstrap[0]: invalid name ("a"), only "global" is '
            "supported",
        ),
    ],
)
def test_what_no_agent_takes_is_not_valid(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, reason: str
) -> None:
    assert validate(tmp_path / "a.hcl", text) == 1
    assert capsys.readouterr() == ("", f"Config validation failed: {reason}\n")


def test_an_empty_legacy_policy_is_valid_beside_the_current_key(tmp_path: Path) -> None:
    text = 'acl_default_policy = "" acl { default_policy = "deny" }'
    assert validate(tmp_path / "a.hcl", text) == 0


def test_a_flag_may_allow_the_scripts_of_a_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text = 'check { name = "disk" args = ["true"] interval = "9s" }'
    assert validate(tmp_path / "a.hcl", text) == 0
    output, warning = capsys.readouterr()
    assert output == "Configuration is valid!\n"
    assert "would not start" in warning
    assert "enable_local_script_checks" in warning


TTL = 'check { id = "c" name = "c" ttl = "9s" %s }'
SIDECAR = 'services { name = "%s" port = 1 connect { sidecar_service {} } }'


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        (TTL % 'service_id = "db"', 'service_id "db" does not exist'),
        (TTL % 'allowed_tags = ["a"]', "need a check in a service"),
        ('tls { defaults { ca_file = "gone.pem" } }', "gone.pem"),
        ('pid_file = "gone/pid"', "pid_file: gone: No such file"),
        ('enable_syslog = true syslog_facility = "x"', 'syslog_facility "x"'),
        (
            "".join(SIDECAR % n for n in "acb") + "ports { sidecar_max_port = 21001 }",
            '"b": Invalid SidecarService: none left',
        ),
        (
            "".join(f'services {{ name = "{n}" {TTL % ""} }}' for n in "ab"),
            '"c" is used by both service "a" and service "b"',
        ),
        (SIDECAR % "a" + TTL % 'service_id = "a-sidecar-proxy"', ""),
        ('pid_file = "d/pid" log_file = "gone/log"', ""),
    ],
)
def test_a_warning_keeps_the_exit_status(tmp_path, capsys, text, warning):
    assert validate(tmp_path / "a.hcl", text) == 0
    printed = capsys.readouterr().err
    assert warning in printed
    assert len(printed.splitlines()) == bool(warning)
