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
from pyconsul_support.settings.values import as_list
from pyconsul_support.vault_login import LOGIN_FIELDS


def unsupported_key_errors(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield an error for each Enterprise key that is unsafe to ignore."""
    for path, value, support in _set_keys(raw, SCHEMA, ""):
        if support is ENTERPRISE_DEFAULT_ONLY and value and value != "default":
            yield (
                f'"{path}" is a Consul Enterprise feature that pyconsul does not '
                "implement; remove the key"
            )


def _plain_keys(block: object) -> dict[str, Any]:
    parts = [cast("dict[str, Any]", p) for p in as_list(block) if isinstance(p, dict)]
    return {key.replace("_", "").lower(): part[key] for part in parts for key in part}


def unsupported_key_warnings(raw: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each unimplemented or Enterprise key that is set.

    There is no warning for a key whose value is false, empty or negative.
    """
    connect: Mapping[str, Any] = raw.get("connect", {})
    ca_config = _plain_keys(connect.get("ca_config"))
    if connect.get("ca_provider") == "vault" and "authmethod" in ca_config:
        ignored = "connect.ca_config.auth_method has no effect"
        if ca_config.get("token"):
            yield f"{ignored}, because token is set too; remove one of them"
        elif str(_plain_keys(ca_config["authmethod"]).get("type")) not in LOGIN_FIELDS:
            yield (
                f"{ignored}: the Vault CA provider cannot log in with this type; use "
                f"one of {', '.join(LOGIN_FIELDS)}, or set token instead"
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
