"""Configuration checks that run before startup and in ``pyconsul validate``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul.agent.cluster.bootstrap_entries import BootstrapEntries
from pyconsul.agent.join_providers import DiscoverError, is_provider, parse_entry
from pyconsul.agent.local.from_files import validate_definitions
from pyconsul.agent.watches.plans import read_watches
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import StartError
from pyconsul_client.watches.plans import WatchPlan


def validate_config(config: AgentConfig, warnings: list[str]) -> list[WatchPlan]:
    """Validate an agent configuration and return its parsed watch definitions.

    Warnings are appended to ``warnings``. Raises ``StartError`` if the configuration is
    invalid.
    """
    plans = read_watches(config.watches, warnings)
    _validate_policies(config)
    BootstrapEntries(config)
    validate_definitions(config)
    return plans


def validate_join_entries(config: AgentConfig) -> None:
    """Raise ``StartError`` for a cloud auto-join entry that can never find an address.

    Only ``pyconsul validate`` calls this. A running agent logs such an entry on every
    join attempt instead, because its other entries can still succeed.
    """
    entries = {
        "retry_join": config.retry_join,
        "retry_join_wan": config.retry_join_wan,
        "start_join": config.start_join,
        "start_join_wan": config.start_join_wan,
        "auto_config.server_addresses": config.raw.get("auto_config", {}).get(
            "server_addresses", ()
        ),
    }
    for key, texts in entries.items():
        for text in filter(is_provider, texts):
            try:
                parse_entry(text)
            except DiscoverError as error:
                raise StartError(f"{key}: {error}") from None


def _validate_policies(config: AgentConfig) -> None:
    """Raise ``StartError`` for an invalid ACL default policy or down policy."""
    acl: Mapping[str, Any] = config.raw.get("acl") or {}
    kind = "server" if config.server else "client"
    down = ("allow", "deny", "extend-cache", "async-cache")
    for name, known in (("default", ("allow", "deny")), ("down", down)):
        policy = acl.get(f"{name}_policy") or config.raw.get(f"acl_{name}_policy")
        if policy and policy not in known:
            raise StartError(
                f"Failed to start Consul {kind}: Unsupported {name} ACL policy: "
                f"{policy}"
            )
