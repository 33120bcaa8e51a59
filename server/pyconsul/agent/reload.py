"""Configuration reload: which settings are reloadable and which need a restart."""

from __future__ import annotations

import logging
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any

from pyconsul.agent.api.info import FullAgent
from pyconsul.agent.cluster.delegate import AgentDelegate
from pyconsul.agent.listeners import Listeners
from pyconsul.agent.logs.output import LogOutput
from pyconsul.agent.metrics.settings import telemetry_settings
from pyconsul.agent.tls_files import AgentTls
from pyconsul.agent.watches.configured import ConfiguredWatches
from pyconsul.agent.watches.plans import read_watches
from pyconsul.config.model import AgentConfig, Limits
from pyconsul.types.errors import StartError

log = logging.getLogger("agent")
RELOADABLE = frozenset(
    {
        "acl_advice_shadow",
        "acl_tokens",
        "areas",
        "auto_reload_config",
        "cache",
        "checks",
        "config_sources",
        "discard_check_output",
        "discovery_max_stale",
        "dns",
        "limits",
        "log_level",
        "node_meta",
        "primary_gateways",
        "primary_gateways_interval",
        "raft_snapshot_interval",
        "raft_snapshot_threshold",
        "raft_trailing_logs",
        "recursors",
        "remote_exec_commands",
        "services",
        "warnings",
        "watches",
    }
)
"""The ``AgentConfig`` fields that a reload applies."""
RELOADABLE_LIMITS = frozenset(
    {
        "http_max_conns_per_client",
        "is_rpc_client_timeout_set",
        "rpc_client_timeout",
        "rpc_max_burst",
        "rpc_max_conns_per_client",
        "rpc_rate",
        "request_limits_mode",
        "request_limits_read_rate",
        "request_limits_write_rate",
    }
)
_TLS = frozenset(
    {
        *("ca_file", "ca_path", "cert_file", "key_file", "tls"),
        *("tls_cipher_suites", "tls_min_version"),
        *("verify_incoming", "verify_incoming_https", "verify_incoming_rpc"),
        *("verify_outgoing", "verify_server_hostname", "server_name"),
        "enable_agent_tls_for_checks",
    }
)
_RELOADABLE_RAW = frozenset({"config_entries", "telemetry", "watches"}) | _TLS
_SHOWN = {
    "dns": "dns_config",
    "http": "http_config",
    "acl_tokens": "acl.tokens",
    "acl_advice": "acl.advice",
}
_DERIVED = frozenset(
    {"raw", "prometheus_retention", "node_id", "dev_mode"}
    | {"auto_config_servers", "service_dashboard_url"}
)


def with_reloadable_settings(old: AgentConfig, fresh: AgentConfig) -> AgentConfig:
    """Return ``old`` with its reloadable settings replaced by those in ``fresh``."""
    limits = {name: getattr(fresh.limits, name) for name in RELOADABLE_LIMITS}
    changes = {name: getattr(fresh, name) for name in RELOADABLE - {"limits"}}
    if fresh.disable_remote_exec and fresh.remote_exec_commands is None:
        # Remote execution stays enabled until a restart, so it must stay restricted.
        del changes["remote_exec_commands"]
    raw = {key: value for key, value in old.raw.items() if key not in _RELOADABLE_RAW}
    raw |= {key: value for key, value in fresh.raw.items() if key in _RELOADABLE_RAW}
    return replace(old, **changes, limits=replace(old.limits, **limits), raw=raw)


def needs_restart(old: AgentConfig, fresh: AgentConfig) -> list[str]:
    """Return the changed configuration keys that take effect only after a restart.

    The keys are sorted.
    """
    changed: list[str] = []
    for field in fields(AgentConfig):
        name = field.name
        if name in _DERIVED or (name in RELOADABLE and name != "limits"):
            continue
        before, now = getattr(old, name), getattr(fresh, name)
        if before != now:
            changed += _differing(name, before, now)
    seen = {spec.name for spec in fields(AgentConfig)}
    sections = {"limits", "dns_config", "http_config", "acl", "service", "check"}
    for key in old.raw.keys() | fresh.raw.keys():
        if key in seen or key in sections or key in _RELOADABLE_RAW or key in changed:
            continue
        if old.raw.get(key) != fresh.raw.get(key):
            changed.append(key)
    return sorted(set(changed))


def _differing(name: str, before: Any, now: Any) -> list[str]:
    shown = _SHOWN.get(name, name)
    if not is_dataclass(before):
        return [shown]
    skip = RELOADABLE_LIMITS if isinstance(before, Limits) else frozenset[str]()
    return [
        f"{shown}.{part.name}"
        for part in fields(before)
        if part.name not in skip
        and getattr(before, part.name) != getattr(now, part.name)
    ]


@dataclass(slots=True, kw_only=True)
class Reloader:
    """Applies a reloaded configuration to the running components."""

    agent: FullAgent
    output: LogOutput
    watches: ConfiguredWatches
    listeners: Listeners
    delegate: AgentDelegate
    tls: AgentTls

    def reload(self, old: AgentConfig, fresh: AgentConfig) -> AgentConfig:
        """Apply a new configuration and return the configuration now in effect.

        On ``ConsulError``, the previous configuration stays in effect.
        """
        self.output.reopen()
        warning_texts: list[str] = []
        plans = read_watches(fresh.watches, warning_texts)
        config = with_reloadable_settings(old, fresh)
        # Steps that can fail come first; agent.reconfigure rolls itself back.
        try:
            tls = self.tls.load(config)
        except StartError as error:
            raise StartError(f"Failed reloading tls configuration: {error}") from None
        self.agent.reconfigure(config)
        for text in (*fresh.warnings, *warning_texts):
            log.warning("%s", text)
        later = needs_restart(old, fresh)
        if later:
            log.warning(
                "Changed settings that take effect at the next start only: keys=%s",
                ",".join(later),
            )
        self.output.set_level(config.log_level)
        self.watches.configure(plans)
        self.tls.apply(tls)
        self.listeners.reconfigure(config)
        self.delegate.reconfigure(config)
        self.agent.telemetry.use_filter(
            telemetry_settings(config.raw, config.prometheus_retention)
        )
        self.agent.sync.trigger()
        return config
