"""What is said of keys that were set and have no effect; the schema has which."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

from pyconsul.config.key_types import ENTERPRISE, WORKS, KeySupport, Obj
from pyconsul.config.schema import SCHEMA

_OWN_WORDS = frozenset({"read_replica"})


def idle_warnings(raw: Mapping[str, Any], defaults: Mapping[str, Any]) -> Iterator[str]:
    """Yield what to say of keys that were set and have no effect.

    A key that is switched off (false, empty, no port) or as in ``defaults`` is
    passed over.
    """
    for path, value, fate in sorted(_given(raw, SCHEMA, ""), key=lambda one: one[0]):
        if not value or (isinstance(value, int | float) and value < 0):
            continue
        if fate.kind == "later" and defaults.get(path) != value:
            yield (
                f'config key "{path}" has no effect: '
                f"{fate.reason} is not part of this version"
            )
        elif fate is ENTERPRISE and path not in _OWN_WORDS:
            yield (
                f'"{path}" is a Consul Enterprise configuration and will have no effect'
            )


def _given(
    value: Mapping[str, Any], spec: Obj, before: str
) -> Iterator[tuple[str, Any, KeySupport]]:
    for key, inner in value.items():
        row = spec.fields[key]
        if isinstance(row, Obj) and isinstance(inner, dict) and row.fate is WORKS:
            yield from _given(cast("dict[str, Any]", inner), row, f"{before}{key}.")
        else:
            yield before + key, inner, row.fate
