"""Generate the configuration reference, ``docs/reference/configuration-keys.md``.

Descriptions come from ``schema.py`` and defaults from ``model.py``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Any

from pyconsul.config.flags import AGENT_FLAGS
from pyconsul.config.key_types import (
    SUPPORTED,
    KeySupport,
    ListOf,
    MapOf,
    Obj,
    Scalar,
    Spec,
)
from pyconsul.config.model import (
    AgentConfig,
    CacheConfig,
    DnsConfig,
    HttpConfig,
    Limits,
    Performance,
    Ports,
)
from pyconsul.config.schema import SCHEMA
from pyconsul.types.durations import format_duration
from pyconsul.types.operator import DEFAULT_AUTOPILOT
from pyconsul_support.settings.meanings import NO_LIMIT, UNSET

_RECORDS: dict[str, Any] = {
    "": AgentConfig(node_name=""),
    "autopilot": DEFAULT_AUTOPILOT,
    "cache": CacheConfig(),
    "dns_config": DnsConfig(),
    "http_config": HttpConfig(),
    "limits": Limits(),
    "performance": Performance(),
    "ports": Ports(),
}
_WHOLE = frozenset({"service", "check"})
"""The keys whose nested fields are not listed in the reference. Each gets one table
row.
"""
_TYPES = {"string": "string", "bool": "boolean", "int": "integer", "float64": "number"}

_ZEROES = {UNSET: " A zero or empty value is unset.", NO_LIMIT: " 0 means no limit."}

_TOPICS = {
    "Node identity and data directory": (
        "data_dir datacenter disable_host_node_id locality node_id node_meta "
        "node_name pid_file version*"
    ),
    "Addresses and ports": (
        "addresses advertise_addr* bind_addr client_addr ports serf_lan serf_wan "
        "tagged_addresses unix_sockets"
    ),
    "Joining and leaving a cluster": (
        "advertise_reconnect_timeout leave_on_terminate reconnect_timeout* "
        "rejoin_after_leave retry_interval retry_join retry_max "
        "skip_leave_on_interrupt start_join"
    ),
    "Servers, bootstrapping and Raft": (
        "bootstrap* performance raft_* read_replica server server_rejoin_age_max"
    ),
    "Autopilot": "autopilot",
    "Gossip and network segments": (
        "disable_coordinates gossip_* protocol segment* serf_*_allowed_cidrs"
    ),
    "Gossip encryption": "disable_keyring_file encrypt*",
    "WAN federation": (
        "areas federation_* primary_* retry_*_wan start_join_wan translate_wan_addrs"
    ),
    "ACLs": "acl* enable_acl_replication",
    "Audit log": "audit",
    "TLS and mTLS": "ca_* cert_file key_file tls* verify_*",
    "Auto-encrypt and auto-config": "auto_config auto_encrypt",
    "Services and health checks": (
        "check* discard_check_output enable_agent_tls_for_checks "
        "enable_*script_checks server_name service*"
    ),
    "Service mesh, CA and config entries": (
        "config_entries connect default_intention_policy "
        "enable_central_service_config enable_xds_load_balancing peering xds"
    ),
    "DNS": "alt_domain dns_config domain recursors",
    "HTTP API, blocking queries and caching": (
        "*_query_time cache disable_http_unprintable_char_filter discovery_max_stale "
        "http_config rpc use_streaming_backend"
    ),
    "Rate limiting, size limits and timeouts": "limits",
    "Sessions, watches and remote execution": (
        "disable_remote_exec keep_leases remote_exec_commands session_ttl_min watches"
    ),
    "Web UI": "ui*",
    "Logging and debugging": "enable_debug enable_syslog log_* syslog_facility",
    "Telemetry and metrics": "telemetry",
    "Other keys": "*",
}
"""Maps each heading of the reference to glob patterns for the top-level keys under it.
A key goes under the first heading that matches.
"""

_HEAD = """\
# Configuration keys

This page lists every key of an agent's configuration file.
[Configuring an agent](configuration.md) explains how files and flags are merged.
`make docs` generates this page from the schema.

A dotted name is a nested key: `ports.http` is `ports { http = 8500 }` in HCL.
Durations are strings such as `"1h30m"`, `"10s"` or `"250ms"`. Some keys are accepted
only for compatibility with Consul:

- *not implemented*: the key's feature is missing. The agent logs a warning at startup
  if the key is set.
- *Enterprise*: the key belongs to Consul Enterprise. The agent logs a warning at
  startup if the key is set.
- *no effect*: the key does not apply to pyconsul, for the reason given.
"""
_COLUMNS = "| Key | Flag | Type | Default | Description |\n|---|---|---|---|---|\n"


def leaves(
    spec: Spec = SCHEMA, path: str = "", support: KeySupport = SUPPORTED
) -> Iterator[tuple[str, Spec, KeySupport]]:
    """Yield the dotted path, type and support status of each configuration key.

    Nested objects are expanded to their keys, and the results are sorted by path.
    """
    support = spec.support if support is SUPPORTED else support
    if not isinstance(spec, Obj) or path in _WHOLE:
        yield path, spec, support
        return
    for name in sorted(spec.fields):
        yield from leaves(
            spec.fields[name], f"{path}.{name}" if path else name, support
        )


def table() -> str:
    """Return the configuration reference as Markdown, grouped by topic."""
    flags: dict[str, str] = {}
    for name, flag in AGENT_FLAGS.items():
        flags.setdefault(flag.key, f"`-{name}`")
    rows: dict[str, list[str]] = {topic: [] for topic in _TOPICS}
    for path, spec, support in leaves():
        details = (
            f"{_default(path, spec)} | {spec.about}{_ZEROES.get(spec.zero, '')}"
            if support is SUPPORTED
            else f" | *{support.kind}*: {support.reason}"
        )
        rows[_topic(path)].append(
            f"| `{path}` | {flags.get(path, '')} | {_type(spec)} | {details} |\n"
        )
    return _HEAD + "".join(
        f"\n## {topic}\n\n{_COLUMNS}{''.join(lines)}" for topic, lines in rows.items()
    )


def _topic(path: str) -> str:
    key = path.partition(".")[0]
    return next(
        topic
        for topic, patterns in _TOPICS.items()
        if any(fnmatchcase(key, pattern) for pattern in patterns.split())
    )


def _type(spec: Spec) -> str:
    if isinstance(spec, Scalar):
        return spec.unit or _TYPES[spec.name]
    return "list" if isinstance(spec, ListOf) else "map"


def _default(path: str, spec: Spec) -> str:
    section, _, name = path.rpartition(".")
    value = getattr(_RECORDS.get(section), name, None)
    if spec.default or value is None or isinstance(spec, ListOf | MapOf):
        return spec.default
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(spec, Scalar) and spec.unit == "duration":
        return format_duration(value)
    if isinstance(value, float) and math.isinf(value):
        return "no limit"
    return f"{value:g}" if isinstance(value, float) else str(value)
