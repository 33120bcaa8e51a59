"""Warnings and errors for the configuration keys that pyconsul does not support."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

from pyconsul.config.key_types import (
    ENTERPRISE,
    ENTERPRISE_DEFAULT_ONLY,
    NOT_IMPLEMENTED,
    SUPPORTED,
    KeySupport,
    Obj,
)
from pyconsul.config.schema import SCHEMA

_LOGINS = {"authmethod", "token"}


def unsupported_key_errors(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each Enterprise key that is unsafe to ignore."""
    for path, value, support in _set_keys(raw, SCHEMA, ""):
        if support is ENTERPRISE_DEFAULT_ONLY and value and value != "default":
            yield (
                f'"{path}" is a Consul Enterprise feature that pyconsul does not '
                "implement; remove the key"
            )


def unsupported_key_warnings(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each unimplemented or Enterprise key that is set.

    There is no warning for a key whose value is false, empty or negative.
    """
    connect: Mapping[str, Any] = raw.get("connect", {})
    ca_config: Mapping[str, Any] = connect.get("ca_config") or {}
    ca_keys = {key.replace("_", "").lower() for key in ca_config if ca_config[key]}
    if connect.get("ca_provider") == "vault" and ca_keys >= _LOGINS:
        yield (
            "connect.ca_config.auth_method has no effect, because token is set too; "
            "remove one of them"
        )
    if connect.get("ca_provider") == "aws-pca":
        yield (
            'connect.ca_provider = "aws-pca": pyconsul does not support the AWS '
            'Private CA, so a new cluster cannot issue certificates; use "consul" or '
            '"vault"'
        )
    for path, value, support in sorted(
        _set_keys(raw, SCHEMA, ""), key=lambda item: item[0]
    ):
        if not value or (isinstance(value, int | float) and value < 0):
            continue
        if support.kind == NOT_IMPLEMENTED:
            yield (
                f'config key "{path}" has no effect: '
                f"pyconsul does not implement {support.reason}"
            )
        elif support.kind == ENTERPRISE.kind:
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
