"""Warnings about configuration keys that the schema marks as having no effect."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

from pyconsul.config.key_types import (
    ENTERPRISE,
    NOT_IMPLEMENTED,
    SUPPORTED,
    KeySupport,
    Obj,
)
from pyconsul.config.schema import SCHEMA

_WARNED_ELSEWHERE = frozenset({"read_replica"})


def unsupported_key_warnings(
    raw: Mapping[str, Any], defaults: Mapping[str, Any]
) -> Iterator[str]:
    """Yield a warning for each unimplemented or Enterprise key that is set.

    There is no warning for a key whose value is false, empty or negative. There is also
    no warning for an unimplemented key whose value equals its entry in ``defaults``.
    """
    for path, value, support in sorted(
        _set_keys(raw, SCHEMA, ""), key=lambda one: one[0]
    ):
        if not value or (isinstance(value, int | float) and value < 0):
            continue
        if support.kind == NOT_IMPLEMENTED and defaults.get(path) != value:
            yield (
                f'config key "{path}" has no effect: '
                f"pyconsul does not implement {support.reason}"
            )
        elif support is ENTERPRISE and path not in _WARNED_ELSEWHERE:
            yield (
                f'"{path}" is a Consul Enterprise configuration and will have no effect'
            )


def _set_keys(
    value: Mapping[str, Any], spec: Obj, prefix: str
) -> Iterator[tuple[str, Any, KeySupport]]:
    for key, inner in value.items():
        row = spec.fields[key]
        if (
            isinstance(row, Obj)
            and isinstance(inner, dict)
            and row.support is SUPPORTED
        ):
            yield from _set_keys(cast("dict[str, Any]", inner), row, f"{prefix}{key}.")
        else:
            yield prefix + key, inner, row.support
