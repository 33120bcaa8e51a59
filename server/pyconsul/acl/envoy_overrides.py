"""Find the settings that pass raw configuration to Envoy.

An escape-hatch override such as ``envoy_public_listener_json`` can hold any Envoy
filter, including Lua code that then runs in the proxy. Writing one needs
``mesh:write``.
"""

from __future__ import annotations

from typing import Any, cast

Overrides = set[tuple[str, str]]
"""The normalized name and the value of each override."""


def envoy_overrides(settings: object) -> Overrides:
    """Return the overrides at any depth of a ``Proxy`` block or a config entry.

    Names match in any letter case and with or without underscores, because Consul
    agents read both ``envoy_cluster_json`` and ``EnvoyClusterJSON``. Envoy extensions
    also count.
    """
    overrides: Overrides = set()
    pending = [settings]
    while pending:
        block = pending.pop()
        if isinstance(block, list | tuple):
            pending += cast("list[Any]", block)
        elif isinstance(block, dict):
            for key, value in cast("dict[Any, Any]", block).items():
                if name := value and _override_name(key):
                    overrides.add((name, str(value)))
                elif key != "Meta":
                    pending.append(value)
    return overrides


def _override_name(key: object) -> str:
    """Return the normalized name of an override, or ``""`` for another setting."""
    text = key.decode(errors="replace") if isinstance(key, bytes) else str(key)
    name = text.casefold().replace("_", "")
    is_override = name.startswith("envoy") and name.endswith(
        ("json", "jsontpl", "extensions")
    )
    return name if is_override else ""
