"""Rename the top-level keys of early consul-template and envconsul versions."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from pyconsul_support.settings import schema

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values


def upgraded(
    values: Values,
    name: str,
    warn: Callable[[str], object],
    keys: Mapping[str, tuple[str, ...]],
) -> Values:
    """Return a configuration file's values with the deprecated keys renamed.

    ``keys`` maps each deprecated key to the keys that replace it.
    If the file sets both a deprecated key and its replacement, the replacement takes
    precedence.
    """
    result = schema.with_lower_keys(values, keys)
    moved: Values = {}
    for key, paths in keys.items():
        if key not in result or (key == "consul" and not isinstance(result[key], str)):
            continue
        advice = f"set {', '.join(paths)}" if paths else "it has no effect"
        warn(f"{name}: the top-level key {key} is deprecated; {advice}")
        value = result.pop(key)
        for path in paths:
            schema.put(moved, path, value)
    for key, block in moved.items():
        # The schema merges repeated blocks in order.
        given: Any = result.get(key, [])
        result[key] = [block, *schema.as_list(given)]
    return result
