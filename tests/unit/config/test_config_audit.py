"""The ``audit`` section of the agent configuration."""

import re

import pytest

from pyconsul.config.addresses import HostFacts
from pyconsul.config.audit import AuditFilter, AuditSink
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import ConfigError

HOST = HostFacts("box", lambda: ["127.0.0.1"], lambda: ["::1"])
SINK = 'sink "a" { path = "a.json" } '


def config(body, acl="acl { enabled = true }"):
    argv = ["-dev", f"-hcl={acl} audit {{ enabled = true {body} }}"]
    return build(parse_flags(argv, AGENT_FLAGS), HOST)


def test_sinks_and_filters_are_repeatable_blocks():
    made = config(
        SINK
        + """sink "My sink" {
            type = "file" format = "json" path = "b.json" mode = "0640"
            delivery_guarantee = "enforced" rotate_bytes = 9 rotate_max_files = 2
        }
        filter "f" { type = "HTTPEvent" operations = ["GET"] }"""
    )
    first, second = made.audit.sink
    assert first == AuditSink(name="a", path="a.json", rotate_duration=24 * HOUR)
    assert (second.name, second.is_enforced, second.mode) == ("My sink", True, 0o640)
    assert (second.rotate_bytes, second.rotate_duration) == (9, 0)
    assert made.audit.filter == (AuditFilter(operations=("GET",)),)
    assert made.warnings == ()


@pytest.mark.parametrize("value", ["true", "3", '["x"]', '{ a = "b" }'])
def test_a_value_that_earlier_versions_ignored_only_warns(value):
    made = build(parse_flags(["-dev", f"-hcl=audit = {value}"], AGENT_FLAGS), HOST)
    assert not made.audit.enabled
    (warning,) = made.warnings
    assert warning.startswith("flag.hcl: audit has no effect")


def test_auditing_without_acls_warns():
    (warning,) = config(SINK, acl="").warnings
    assert "acl.enabled" in warning


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("", "audit.enabled requires a sink"),
        ('sink "a" { }', "audit.sink[a].path must name a file"),
        ('sink "a" { path = "/" }', "audit.sink[a].path must name a file"),
        (SINK + 'sink "b" { path = "./a.json" }', "audit.sink[b].path must differ"),
        *(
            (f'sink "a" {{ path = "a" {key} = {value} }}', f"audit.sink[a].{key}")
            for key, value in (
                ("type", '"syslog"'),
                ("format", '"text"'),
                ("delivery_guarantee", '"always"'),
                ("mode", '"rw"'),
                ("rotate_bytes", -1),
                ("rotate_max_files", -1),
                ("rotate_duration", '"1 day"'),
                ("rotate_duration", '"-1h"'),
                ("typo", 1),
            )
        ),
        (SINK + 'filter "f" { }', "audit.filter[f] must set"),
        *(
            (SINK + f'filter "f" {{ {key} = {value} }}', f"audit.filter[f].{key}")
            for key, value in (
                ("stages", '["Start"]'),
                ("operations", '["get"]'),
                ("endpoints", '["v1/kv/*"]'),
                ("endpoints", "[]"),
            )
        ),
        (
            'sink "a" { path = "a" delivery_guarantee = "enforced" } '
            'filter "f" { stages = ["OperationStart"] }',
            "enforced delivery depends on",
        ),
    ],
)
def test_invalid_settings_are_rejected_by_name(body, text):
    with pytest.raises(ConfigError, match=re.escape(text)):
        config(body)


def test_the_other_keys_of_consul_enterprise_are_accepted():
    made = config('rpc_enabled = false sink "a" { name = "b" path = "a.json" }')
    assert [one.name for one in made.audit.sink] == ["a"]
