"""Build a validated ``AgentConfig`` from flags and configuration files.

Errors use Consul's messages (see ``validation.py``). This module opens no sockets; the
host name and addresses are passed in as ``HostFacts``.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import fields
from typing import Any, cast

from msgspec.structs import replace

from pyconsul import CONSUL_VERSION
from pyconsul.config.addresses import AddressResolver, HostFacts
from pyconsul.config.audit import audit_config
from pyconsul.config.definitions import (
    CHECK_STATES,
    check_from_config,
    raise_config_errors,
    service_from_config,
)
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.model import (
    AclAdvice,
    AgentConfig,
    CacheConfig,
    DnsConfig,
    Gossip,
    HttpConfig,
    Limits,
    Performance,
    Ports,
)
from pyconsul.config.schema import SCHEMA
from pyconsul.config.sources import merge, parse_text, read_sources
from pyconsul.config.tls import issues_agent_certificates
from pyconsul.config.unsupported import unsupported_key_warnings
from pyconsul.config.validation import is_cidr, validate, warnings
from pyconsul.config.zeroes import with_zero_meanings
from pyconsul.types.areas import DeclaredArea
from pyconsul.types.durations import (
    DNS_TTL_S_MAX,
    SECOND,
    DurationError,
    parse_duration,
)
from pyconsul.types.errors import ConfigError
from pyconsul.types.operator import DEFAULT_AUTOPILOT, AutopilotConfig
from pyconsul.types.records import Locality
from pyconsul_client.mesh.intentions import DefaultPolicy

_DOWN_POLICIES = ("allow", "deny", "extend-cache", "async-cache")

_DEV_GOSSIP = {
    "gossip_interval": "100ms",
    "probe_interval": "100ms",
    "probe_timeout": "100ms",
    "suspicion_mult": 3,
}
_DEV: Mapping[str, Any] = {
    "bind_addr": "127.0.0.1",
    "server": True,
    "log_level": "DEBUG",
    "disable_keyring_file": True,
    "ports": {"grpc": 8502},
    "performance": {"raft_multiplier": 1},
    "gossip_lan": dict(_DEV_GOSSIP),
    "gossip_wan": dict(_DEV_GOSSIP),
}
_ACL_TOKENS = {
    "acl_token": "default",
    "acl_agent_token": "agent",
    "acl_agent_master_token": "agent_recovery",
    "acl_master_token": "initial_management",
    "acl_replication_token": "replication",
}
_RENAMED_TOKENS = {"master": "initial_management", "agent_master": "agent_recovery"}


def build(
    flags: ParsedFlags, host: HostFacts, told: Mapping[str, Any] | None = None
) -> AgentConfig:
    """Build the agent configuration; raise ``ConfigError`` if it is invalid.

    ``told`` holds the settings that servers sent through auto-config. The agent's own
    flags and files override them.
    """
    messages: list[str] = []
    dev = bool(flags.options.get("dev"))
    merged: dict[str, Any] = {}
    if dev:
        merge(merged, dict(_DEV))
    merge(merged, flags.lists)
    kind = str(flags.options.get("config_format", ""))
    if kind not in ("", "hcl", "json"):
        raise ConfigError("-config-format must be either 'hcl' or 'json'")
    for source in read_sources(flags.sources, kind, messages.append):
        merge(merged, source)
    merge(merged, flags.scalars)
    for text in flags.hcl:
        form = "json" if text.lstrip().startswith("{") else "hcl"
        merge(merged, parse_text(text, form, "flag.hcl", messages.append))
    if default := flags.options.get("default_data_dir"):
        merged["data_dir"] = merged.get("data_dir") or default
    merged = with_zero_meanings(merged, SCHEMA)
    if told:
        merged = _over_received(merged, told)
    result_fields = _Builder(merged, dev, host, messages).finish()
    result_fields["config_sources"] = tuple(flags.sources)
    return AgentConfig(**result_fields)


def _over_received(own: dict[str, Any], told: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the agent's own settings, under either of their names, over ``told``."""
    merged = deepcopy(dict(told))
    acl: dict[str, Any] = merged.get("acl", {})
    for section, key, legacy_key in (
        (acl, "default_policy", "acl_default_policy"),
        (acl, "down_policy", "acl_down_policy"),
        (acl, "token_ttl", "acl_ttl"),
        (acl.get("tokens", {}), "agent", "acl_agent_token"),
    ):
        if own.get(legacy_key):
            section.pop(key, None)
    merge(merged, own)
    return merged


class _Builder:
    def __init__(
        self, raw: dict[str, Any], dev: bool, host: HostFacts, messages: list[str]
    ) -> None:
        self._raw = raw
        self._dev = dev
        self._host = host
        self._warnings = messages
        self._problems: list[str] = []

    def finish(self) -> dict[str, Any]:
        raw = self._raw
        result_fields = self._section(AgentConfig, "")
        result_fields |= self._sections()
        result_fields["services"] = tuple(
            service_from_config(self._with_known_status(service), self._problems)
            for service in raw.get("services", [])
        )
        result_fields["checks"] = tuple(
            check_from_config(self._with_known_status(check), self._problems)
            for check in raw.get("checks", [])
        )
        telemetry = raw.get("telemetry", {})
        result_fields["prometheus_retention"] = self._duration(
            "telemetry.prometheus_retention_time",
            telemetry.get("prometheus_retention_time", "0s"),
        )
        result_fields["acl_token_ttl"] = self._acl_ttl()
        self._problems += [
            f"allow_write_http_from: invalid cidr: {text}"
            for text in raw.get("http_config", {}).get("allow_write_http_from", ())
            if not is_cidr(text)
        ]
        raise_config_errors(self._problems)
        addresses = AddressResolver(raw, self._host)
        result_fields |= addresses.fields()
        self._warnings += addresses.warnings
        result_fields |= self._derived()
        result_fields["default_intention"] = self._default_intention(result_fields)
        if result_fields["acl_down_policy"] not in _DOWN_POLICIES:
            self._warnings.append(
                f'acl.down_policy: "{result_fields["acl_down_policy"]}" is not one of '
                f"{', '.join(_DOWN_POLICIES)}; using deny"
            )
            result_fields["acl_down_policy"] = "deny"
        if result_fields["audit"].enabled and not result_fields["acl_enabled"]:
            self._warnings.append(
                "audit.enabled: the audit log cannot identify callers, because "
                "acl.enabled is false"
            )
        if self._dev:
            result_fields["data_dir"] = ""
        expect = int(raw.get("bootstrap_expect", 0))
        if expect == 1:
            self._warnings.append(
                "BootstrapExpect is set to 1; this is the same as Bootstrap mode."
            )
            result_fields |= {"bootstrap": True, "bootstrap_expect": 0}
        validate(result_fields, raw, expect, self._host.max_files)
        self._warnings += warnings(result_fields, raw, expect)
        self._warnings += unsupported_key_warnings(raw)
        result_fields["warnings"] = tuple(self._warnings)
        return result_fields

    def _derived(self) -> dict[str, Any]:
        """Return the ``AgentConfig`` fields that cannot be copied directly from a key.

        For example, ``node_name`` defaults to the host name, and ``primary_datacenter``
        can come from either of two configuration keys.
        """
        raw = self._raw
        server = bool(raw.get("server", False))
        datacenter = str(raw.get("datacenter", "dc1")).lower()
        acl: Mapping[str, Any] = raw.get("acl", {})
        advice: Mapping[str, Any] = acl.get("advice") or {}
        primary = raw.get("primary_datacenter") or raw.get("acl_datacenter")
        tokens = {
            name: str(raw[key]) for key, name in _ACL_TOKENS.items() if raw.get(key)
        }
        given = cast("dict[str, Any]", acl.get("tokens", {}))
        ui: Mapping[str, Any] = raw.get("ui_config", {})
        ui_dir = str(raw.get("ui_dir") or ui.get("dir") or "")
        built_in = self._dev and "ui" not in raw and not ui_dir
        dashboard = ui.get("dashboard_url_templates", {}).get("service", "").strip()
        if dashboard and not dashboard.lower().startswith(("http://", "https://")):
            dashboard = ""
            self._warnings.append(
                "ui_config.dashboard_url_templates.service has no effect, because it "
                "does not start with http:// or https://"
            )
        tokens |= {
            _RENAMED_TOKENS.get(name, name): value
            for name, value in given.items()
            if isinstance(value, str) and value
        }
        return {
            "node_name": str(raw.get("node_name") or self._host.hostname).strip(),
            "datacenter": datacenter,
            "primary_datacenter": str(primary or datacenter).lower(),
            "node_id": str(raw.get("node_id", "")).lower(),
            "version": raw.get("version") or CONSUL_VERSION,
            "locality": Locality(**raw.get("locality", {})) or None,
            "dev_mode": self._dev,
            "server": server,
            "domain": str(raw.get("domain", "consul")).rstrip(".") + ".",
            "log_level": str(raw.get("log_level", "INFO")).upper(),
            "leave_on_terminate": raw.get("leave_on_terminate", not server),
            "skip_leave_on_interrupt": raw.get("skip_leave_on_interrupt", server),
            "ui": bool(raw.get("ui") or ui.get("enabled", built_in)),
            "ui_dir": ui_dir,
            "service_dashboard_url": dashboard,
            "acl_enabled": bool(acl.get("enabled") or raw.get("acl_datacenter")),
            "acl_default_policy": acl.get("default_policy")
            or raw.get("acl_default_policy")
            or "allow",
            "acl_down_policy": acl.get("down_policy")
            or raw.get("acl_down_policy")
            or "extend-cache",
            "acl_key_lists": bool(
                acl.get("enable_key_list_policy")
                or raw.get("acl_enable_key_list_policy")
            ),
            "acl_advice": AclAdvice(
                enabled=bool(advice.get("enabled")),
                max_names=advice.get("max_names", AclAdvice().max_names),
            ),
            "acl_advice_shadow": advice.get("shadow") or "",
            "acl_keeps_tokens": bool(acl.get("enable_token_persistence")),
            "acl_copies_tokens": bool(
                acl.get("enable_token_replication") or raw.get("enable_acl_replication")
            ),
            "acl_tokens": tokens,
            # Agent certificates are signed by the service mesh CA.
            "connect_enabled": issues_agent_certificates(raw)
            or bool(raw.get("connect", {}).get("enabled", True)),
            "wan_through_gateways": bool(
                raw.get("connect", {}).get("enable_mesh_gateway_wan_federation")
            ),
            "peering_enabled": raw.get("peering", {}).get("enabled", True),
            "central_service_config": raw.get("enable_central_service_config", True),
            "raw": raw,
        }

    def _acl_ttl(self) -> int:
        """Return the shortest of the ACL token, policy and role cache TTLs.

        One ACL cache entry covers a token with its policies and roles, so only one TTL
        can apply.
        """
        acl = self._raw.get("acl", {})
        ttls = {
            "token_ttl": acl.get("token_ttl") or self._raw.get("acl_ttl") or "30s",
            **{key: acl[key] for key in ("policy_ttl", "role_ttl") if acl.get(key)},
        }
        return min(self._duration(f"acl.{key}", ttl) for key, ttl in ttls.items())

    def _default_intention(self, fields: Mapping[str, Any]) -> DefaultPolicy:
        policy = self._raw.get("default_intention_policy", "")
        if policy not in ("", "allow", "deny"):
            raise_config_errors(
                [f'default_intention_policy must be "allow" or "deny", not "{policy}"']
            )
        has_acls = fields["acl_enabled"]
        by_acls = fields["acl_default_policy"] if has_acls else "allow"
        return DefaultPolicy((policy or by_acls) == "allow", has_acls, bool(policy))

    def _with_known_status(self, raw: Mapping[str, Any]) -> dict[str, Any]:
        """Copy a service or check, with ``critical`` for each unknown initial status.

        Consul starts with any status in a file (observed).
        """
        copy = dict(raw)
        for key in ("check", "connect", "sidecar_service"):
            if raw.get(key):
                copy[key] = self._with_known_status(raw[key])
        if raw.get("checks"):
            copy["checks"] = [*map(self._with_known_status, raw["checks"])]
        if (status := raw.get("status")) and status not in CHECK_STATES:
            name = raw.get("id") or raw.get("name", "")
            self._warnings.append(
                f'check[{name}].status: "{status}" is not passing, warning or '
                "critical, so the check starts as critical"
            )
            copy["status"] = "critical"
        return copy

    def _sections(self) -> dict[str, Any]:
        limits = self._section(Limits, "limits")
        limits["is_rpc_client_timeout_set"] = "rpc_client_timeout" in limits
        requests = self._raw.get("limits", {}).get("request_limits", {})
        limits |= {f"request_limits_{key}": value for key, value in requests.items()}
        return {
            "ports": Ports(**self._ports()),
            "limits": Limits(**limits),
            "dns": DnsConfig(**self._dns()),
            "http": HttpConfig(**self._section(HttpConfig, "http_config")),
            "cache": CacheConfig(**self._section(CacheConfig, "cache")),
            "performance": Performance(**self._section(Performance, "performance")),
            "areas": tuple(DeclaredArea(**one) for one in self._raw.get("areas", ())),
            "audit": audit_config(self._raw.get("audit", {})),
            "autopilot": self._autopilot(),
            "gossip_lan": Gossip(**self._section(Gossip, "gossip_lan")),
            "gossip_wan": Gossip(**self._section(Gossip, "gossip_wan")),
        }

    def _section(self, record: type[Any], name: str) -> dict[str, Any]:
        """Return the values for a dataclass from one section of the configuration.

        ``record`` is the dataclass, and ``name`` is the section's key, or ``""`` for
        the top level. Only keys that match a field of the dataclass are returned.
        Duration strings are converted to nanoseconds, and lists to tuples.
        """
        given: Mapping[str, Any] = self._raw.get(name, {}) if name else self._raw
        result: dict[str, Any] = {}
        for field in fields(record):
            if field.name not in given:
                continue
            value = given[field.name]
            path = f"{name}.{field.name}" if name else field.name
            if field.type == "int" and isinstance(value, str):
                value = self._duration(path, value)
            elif isinstance(value, list):
                value = tuple(cast("list[Any]", value))
            result[field.name] = value
        return result

    def _autopilot(self) -> AutopilotConfig:
        given = dict(self._raw.get("autopilot", {}))
        for name in ("last_contact_threshold", "server_stabilization_time"):
            if isinstance(given.get(name), str):
                given[name] = self._duration(f"autopilot.{name}", given[name])
        return replace(DEFAULT_AUTOPILOT, **given)

    def _duration(self, path: str, text: str) -> int:
        try:
            return parse_duration(text)
        except DurationError as error:
            self._problems.append(f'{path}: invalid duration: "{text}": {error}')
            return 0

    def _ports(self) -> dict[str, Any]:
        ports = self._section(Ports, "ports")
        for name, port in ports.items():
            if port > 65535:
                self._problems.append(f"ports.{name}: invalid port: {port}")
            ports[name] = port if port > 0 else -1
        return ports

    def _dns(self) -> dict[str, Any]:
        given = self._raw.get("dns_config", {})
        dns = self._section(DnsConfig, "dns_config")
        dns["service_ttl"] = {
            name: self._duration(f'dns_config.service_ttl["{name}"]', text)
            for name, text in given.get("service_ttl", {}).items()
        }
        soa: Mapping[str, int] = given.get("soa", {})
        seconds = {f"soa.{name}": value for name, value in soa.items()}
        seconds |= {
            f'service_ttl["{name}"]': ttl // SECOND
            for name, ttl in dns["service_ttl"].items()
        }
        seconds["node_ttl"] = dns.get("node_ttl", 0) // SECOND
        self._problems += [
            f"dns_config.{name}: must be between 0 and {DNS_TTL_S_MAX}s, not {value}s"
            for name, value in seconds.items()
            if not 0 <= value <= DNS_TTL_S_MAX
        ]
        return dns | {f"soa_{name}": value for name, value in soa.items()}
