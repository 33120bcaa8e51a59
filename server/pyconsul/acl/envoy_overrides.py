"""Find the settings that pass raw configuration to Envoy.

An escape-hatch override such as ``envoy_public_listener_json`` can hold any Envoy
filter, including Lua code that then runs in the proxy. Writing one needs
``mesh:write``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

Overrides = set[tuple[str, str]]
"""The normalized name and the value of each override."""


def envoy_overrides(settings: object) -> Overrides:
    """Return the overrides at any depth of a ``Proxy`` block or a config entry.

    Names match in any letter case and with or without underscores, because Consul
    agents read both ``envoy_cluster_json`` and ``EnvoyClusterJSON``. Envoy extensions
    also count.
    """
    return {(name, str(value)) for _, name, value in _find(settings)}


def entry_overrides(fields: object) -> str:
    """Return a line for each override or extension of a config entry, with its place.

    The order of upstreams and of keys does not matter, but that of extensions does.
    """
    lines: list[str] = []
    for place, name, value in sorted(_find(fields), key=lambda found: found[:2]):
        for item in cast("list[Any]", value if isinstance(value, list) else [value]):
            if isinstance(item, dict):  # Versions of Consul store other empty fields.
                item = {k: v for k, v in cast("dict[Any, Any]", item).items() if v}
            lines.append(repr((place, name, _canonical(item))))
    return "\n".join(lines)


def only_keeps(new: str, stored: str) -> bool:
    """Compare two results of ``entry_overrides``; ``new`` may only omit lines."""
    remaining = iter(stored.splitlines())
    return all(line in remaining for line in new.splitlines())


def _find(settings: object) -> Iterator[tuple[int, str, Any]]:
    """Yield a hash of each override's place, its normalized name and its value."""
    pending: list[tuple[object, object]] = [("", settings)]
    while pending:
        parent, block = pending.pop()
        if isinstance(block, list | tuple):
            pending += [(parent, item) for item in cast("list[Any]", block)]
        elif isinstance(block, dict):
            fields = cast("dict[Any, Any]", block)
            upstream = map(fields.get, ("Name", "Peer"))
            place = parent, *(one if isinstance(one, str) else "" for one in upstream)
            for key, value in fields.items():
                if name := value and _override_name(key):
                    yield hash(place), name, value
                elif key != "Meta":
                    pending.append((key, value))


def _canonical(value: Any) -> Any:
    """Sort keys, and undo Consul's conversion of whole numbers to floats."""
    if isinstance(value, dict):
        fields = cast("dict[Any, Any]", value)
        return {key: _canonical(fields[key]) for key in sorted(fields, key=repr)}
    if isinstance(value, list):
        return [_canonical(item) for item in cast("list[Any]", value)]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _override_name(key: object) -> str:
    """Return the normalized name of an override, or ``""`` for another setting."""
    text = key.decode(errors="replace") if isinstance(key, bytes) else str(key)
    name = text.casefold().replace("_", "")
    is_override = name.startswith("envoy") and name.endswith(
        ("json", "jsontpl", "extensions")
    )
    return name if is_override else ""
