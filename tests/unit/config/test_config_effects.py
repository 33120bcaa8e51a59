"""Every key that is said to work changes what some part of an agent is given.

What those parts do with it is tested beside them; here no key may be read and
then forgotten.
"""

from __future__ import annotations

import ast
import base64
import json
from dataclasses import fields, is_dataclass
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyconsul
from pyconsul.agent.checks.factory import check_tls
from pyconsul.agent.cluster.auto_config import auto_config_options
from pyconsul.agent.cluster.client import rpc_timeouts
from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.cluster.server import acl_options, connect_options, request_limits
from pyconsul.agent.listener_options import dns_options, http_options, ui_path
from pyconsul.agent.metrics.settings import telemetry_settings
from pyconsul.agent.tls_files import RPC, server_names, tls_files
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.key_table import leaves
from pyconsul.config.key_types import SUPPORTED, ListOf, Scalar
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import alternative_names, grpc_requires_tls
from pyconsul.config.virtual_ips import virtual_cidr

ROOT = Path(__file__).parents[3]
HOST = HostFacts("box", lambda: ["10.0.0.7"], lambda: ["2001:db8::7"])
KEYS = {path: (spec, fate) for path, spec, fate in leaves()}
WORKING = [path for path, (_, fate) in KEYS.items() if fate is SUPPORTED]
KEY = base64.b64encode(b"k" * 32).decode()

CERTIFICATES = {"ca_file": "ca", "cert_file": "cert", "key_file": "key"}
ID = "11111111-2222-3333-4444-555555555555"
SUITE = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"

TLS_LISTENERS = ("tls.internal_rpc.", "tls.https.", "tls.grpc.")

SAMPLES: dict[str, Any] = {
    "acl.advice.max_names": 7000,
    "ui_config.dashboard_url_templates": {"service": "https://grafana.test/"},
    "acl.token_ttl": "7s",
    "audit.filter": {"a": {"operations": ["GET"]}},
    "audit.sink": {"b": {"path": "/nowhere/b"}},
    "acl.policy_ttl": "7s",
    "acl.role_ttl": "7s",
    "default_intention_policy": "deny",
    "acl_ttl": "7s",
    "acl.first_tokens": [{"name": "a", "secret": ID, "rules": 'acl = "read"'}],
    **{
        path + name: value
        for path in ("", "tls.defaults.", *TLS_LISTENERS)
        for name, value in (("tls_min_version", "tls13"), ("tls_cipher_suites", SUITE))
    },
    "addresses.dns": "127.0.0.9",
    "addresses.grpc": "127.0.0.9",
    "addresses.grpc_tls": "127.0.0.9",
    "addresses.http": "127.0.0.9",
    "addresses.https": "127.0.0.9",
    "advertise_addr": "10.0.0.9",
    "advertise_addr_ipv4": "10.0.0.9",
    "advertise_addr_ipv6": "2001:db8::9",
    "advertise_addr_wan": "10.0.0.9",
    "advertise_addr_wan_ipv4": "10.0.0.9",
    "advertise_addr_wan_ipv6": "2001:db8::9",
    "autopilot.last_contact_threshold": "9s",
    "autopilot.server_stabilization_time": "99s",
    "autopilot.cleanup_dead_servers": False,
    "auto_config.authorization.static.claim_mappings": {"a": "b"},
    "auto_config.authorization.static.list_claim_mappings": {"a": "b"},
    "bind_addr": "10.0.0.9",
    "client_addr": "127.0.0.9",
    "config_entries.bootstrap": [{"kind": "proxy-defaults", "name": "global"}],
    "connect.ca_config": {"leaf_cert_ttl": "24h"},
    "connect.ca_provider": "vault",
    "connect.enabled": False,
    "connect.virtual_ip_cidr_v4": "127.9.0.0/16",
    "connect.virtual_ip_cidr_v6": "2000::/3",
    "dns_config.recursor_strategy": "random",
    "dns_config.service_ttl": {"web": "9s"},
    "dns_config.soa.expire": 99,
    "enable_central_service_config": False,
    "encrypt": KEY,
    "http_config.allow_write_http_from": ["10.0.0.0/8"],
    "http_config.response_headers": {"X-A": "b"},
    "limits.request_limits.mode": "enforcing",
    "log_level": "WARN",
    "node_id": ID,
    "node_meta": {"a": "b"},
    "performance.raft_multiplier": 3,
    "ports.expose_max_port": 22000,
    "ports.sidecar_max_port": 22000,
    "recursors": ["192.0.2.1"],
    "remote_exec_commands": [["uptime"]],
    "serf_lan": "10.0.0.9",
    "serf_wan": "10.0.0.9",
    "serf_lan_allowed_cidrs": ["10.0.0.0/8"],
    "serf_wan_allowed_cidrs": ["10.0.0.0/8"],
    "areas": [{"peer_datacenter": "other"}],
    "segments": [{"name": "a", "port": 9999}],
    "services": [{"name": "a"}],
    "check": {"name": "a", "ttl": "9s"},
    "checks": [{"name": "a", "ttl": "9s"}],
    "service": {"name": "a"},
    "tagged_addresses": {"other": "10.0.0.9"},
    "telemetry.filter_default": False,
    "telemetry.prometheus_retention_time": "9s",
    "ui_config.content_path": "mine",
    "ui_content_path": "mine",
    "version": "1.20.0",
    "watches": [{"type": "nodes", "args": ["true"]}],
}
"""Values where the type does not say what is a valid one."""

ALONG: dict[str, dict[str, Any]] = {
    "acl.advice.shadow": {"acl": {"advice": {"enabled": True}}},
    "advertise_reconnect_timeout": {"server": False},
    "audit.enabled": {"audit": {"sink": {"a": {"path": "/nowhere/a"}}}},
    **{
        path: {"audit": {"enabled": True, "sink": {"a": {"path": "/nowhere/a"}}}}
        for path in ("audit.filter", "audit.sink")
    },
    "primary_gateways": {"primary_datacenter": "other"},
    "bootstrap": {"data_dir": "/nowhere"},
    "bootstrap_expect": {"data_dir": "/nowhere"},
    "ca_file": {"enable_agent_tls_for_checks": True},
    "ca_path": {"enable_agent_tls_for_checks": True},
    "cert_file": {"enable_agent_tls_for_checks": True},
    "enable_agent_tls_for_checks": {"ca_file": "x"},
    "connect.virtual_ip_cidr_v6": {"bind_addr": "::1"},
    "segment": {"server": False},
    "key_file": {"enable_agent_tls_for_checks": True},
    **{
        path + name: CERTIFICATES
        for path in ("", "tls.defaults.", *TLS_LISTENERS)
        for name in ("verify_incoming", "verify_outgoing", "verify_server_hostname")
    },
    "auto_encrypt.tls": {"server": False, "ca_file": "ca"},
    "server_name": {"enable_agent_tls_for_checks": True},
    "tls.grpc.use_auto_cert": {"ports": {"https": 8501}},
    "verify_incoming_https": CERTIFICATES,
    "verify_incoming_rpc": CERTIFICATES,
    "tls.defaults.ca_file": {"enable_agent_tls_for_checks": True},
    "tls.defaults.ca_path": {"enable_agent_tls_for_checks": True},
    "tls.defaults.cert_file": {"enable_agent_tls_for_checks": True},
    "tls.defaults.key_file": {"enable_agent_tls_for_checks": True},
}
"""What has to be set with a key for it to mean something."""

NOT_DEV = frozenset(
    {
        "advertise_reconnect_timeout",
        "bootstrap",
        "bootstrap_expect",
        "data_dir",
        "ui_config.dir",
        "ui_config.enabled",
        "ui_dir",
    }
)
"""Keys that ``-dev`` sets itself, or refuses."""
ELSEWHERE = {
    "auto_config.authorization.enabled": "introductions.auto_config_options",
    "auto_config.authorization.static.claim_assertions": "likewise",
    "auto_config.enabled": "introductions.told_settings",
    "auto_config.intro_token": "likewise",
    "auto_config.intro_token_file": "likewise",
    "auto_config.server_addresses": "likewise",
    "raft_protocol": "only 3 is taken",
    "unix_sockets.group": "faces.set_socket_permissions",
    "unix_sockets.mode": "faces.set_socket_permissions",
    "unix_sockets.user": "faces.set_socket_permissions",
    "config_entries.bootstrap": "bootstrap_entries.BootstrapEntries",
}
"""Keys read by name when they are needed; each has tests of its own."""


def nested(path: str, value: Any) -> dict[str, Any]:
    for part in reversed(path.split(".")):
        value = {part: value}
    return value


def made(*settings: dict[str, Any], dev: bool = True) -> AgentConfig:
    argv = ["-dev"] if dev else []
    for one in settings:
        argv += ["-hcl", json.dumps(one)]
    return build(parse_flags(argv, AGENT_FLAGS), HOST)


def fields_of(record):
    return fields(record) if is_dataclass(record) else msgspec.structs.fields(record)


def given(config: AgentConfig) -> dict[str, Any]:
    """Return what the parts of an agent are made with."""
    pools = Pools(config, lambda event: None, lambda event: None)
    shown: dict[str, Any] = {
        "http_face": http_options(config),
        "pages": ui_path(config),
        "dns_face": dns_options(config),
        "requests": request_limits(config.limits),
        "acl": acl_options(config),
        "connect": connect_options(config),
        "virtual_ips": virtual_cidr(config),
        "times": rpc_timeouts(config),
        "telemetry": telemetry_settings(config.raw, config.prometheus_retention),
        "checks_tls": check_tls(config),
        "https": tls_files(config, "https"),
        "rpc": tls_files(config, RPC),
        "grpc": tls_files(config, "grpc"),
        "grpc_requires_tls": grpc_requires_tls(config.raw),
        "server_names": server_names(config, "dc1"),
        "own_certificate": alternative_names(config.raw),
        "auto_config": auto_config_options(config, pools).method,
    }
    for name, pool in (("lan", pools.lan), ("wan", pools.wan)):
        if pool is not None:
            options = pool.options
            shown[name] = {
                one.name: getattr(options, one.name)
                for one in fields_of(options)
                if one.name != "merge"
            }
    covered = {"raw", "warnings", "http", "dns", "cache", "limits"}
    for one in fields(AgentConfig):
        if one.name not in covered:
            shown[one.name] = getattr(config, one.name)
    left = (
        "http_max_conns_per_client",
        "https_handshake_timeout",
        "rpc_handshake_timeout",
        "rpc_rate",
    )
    more = ("rpc_max_burst", "rpc_max_conns_per_client", "grpc_max_conns_per_client")
    shown["limits"] = [getattr(config.limits, name) for name in left + more]
    return shown


def sample(path: str) -> Any:
    if path in SAMPLES:
        return SAMPLES[path]
    default = default_of(path)
    match KEYS[path][0]:
        case Scalar("bool"):
            return not default
        case Scalar("int"):
            return 7
        case Scalar("float64"):
            return 7.5
        case Scalar("string"):
            return "9h" if isinstance(default, int) else "sample"
        case ListOf(Scalar("string")):
            return ["a"]
        case ListOf():
            return [{}]
        case spec:
            raise AssertionError(f"no sample of {path}: {spec}")


@cache
def plain() -> AgentConfig:
    return made()


def default_of(path: str) -> Any:
    sections = {"dns_config": "dns", "http_config": "http"}
    section, _, name = path.rpartition(".")
    record: Any = plain()
    if section:
        record = getattr(record, sections.get(section, section), None)
    return getattr(record, name, None)


@pytest.mark.long
@pytest.mark.parametrize("path", [p for p in WORKING if p not in ELSEWHERE])
def test_a_key_that_works_reaches_who_it_is_for(path: str) -> None:
    along = dict(ALONG.get(path, {}))
    dev = path not in NOT_DEV
    if not dev:
        along = {"data_dir": "/nowhere", "server": True} | along
    before = made(along, dev=dev)
    after = made(along, nested(path, sample(path)), dev=dev)
    assert given(before) != given(after)


@pytest.mark.long
def test_every_setting_is_read_somewhere() -> None:
    """Outside ``config`` and the page that shows all of them."""
    server = Path(pyconsul.__file__).parent
    read: set[str] = set()
    for file in server.rglob("*.py"):
        inside = file.relative_to(server)
        if inside.parts[0] == "config" or inside.name == "debug_config.py":
            continue
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Attribute):
                read.add(node.attr)
    known: dict[str, str] = {}
    for section in ("", "limits", "dns", "http", "cache", "performance", "ports"):
        record: Any = getattr(plain(), section) if section else plain()
        names = {"dns": "dns_config", "http": "http_config"}
        for one in fields(record):
            path = ".".join(filter(None, (names.get(section, section), one.name)))
            known[path] = one.name
    unread = {path for path, name in known.items() if name not in read}
    later = {path for path in unread if path in KEYS and KEYS[path][1] is not SUPPORTED}
    assert unread - later == set()


def test_every_key_that_works_says_what_it_does() -> None:
    assert [path for path in WORKING if not KEYS[path][0].about] == []


def said(**settings: Any) -> list[str]:
    quiet = set(plain().warnings)
    return [text for text in made(settings).warnings if text not in quiet]


def test_keys_of_later_features_are_taken_and_told_of() -> None:
    assert plain().warnings == ()
    (told,) = said(ui_config={"metrics_provider": "a"})
    assert told == (
        'config key "ui_config.metrics_provider" has no effect: '
        "pyconsul does not implement metrics in the web UI"
    )
    assert said(verify_incoming=True, verify_outgoing=True, **CERTIFICATES) == []


def test_what_is_off_or_as_it_would_be_is_not_told_of() -> None:
    assert said(acl={"enabled": False, "default_policy": "allow"}) == []
    assert said(ports={"https": -1}, verify_incoming=False) == []
    assert said(primary_datacenter="dc1", peering={"enabled": False}) == []


def test_enterprise_keys_are_told_of_in_consuls_words() -> None:
    (told,) = said(dns_config={"prefer_namespace": True})
    assert told == (
        '"dns_config.prefer_namespace" is a Consul Enterprise configuration '
        "and will have no effect"
    )


def test_a_read_replica_must_be_a_server() -> None:
    assert said(read_replica=True, server=True) == []
    (warning,) = said(read_replica=True, server=False)
    assert warning == "read_replica has no effect without 'server = true'"
