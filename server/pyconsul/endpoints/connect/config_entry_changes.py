"""Checks of a config entry write that depend on the stored entries.

A restored snapshot can contain fields that pyconsul does not implement. A write can
keep such a field, so that reading, editing and writing an entry loses nothing.
"""

from __future__ import annotations

import re
from typing import cast

from pyconsul.endpoints.context import Context
from pyconsul.types.config_entries import (
    ConfigEntry,
    NewerField,
    Plain,
    is_zero,
    newer_fields,
)
from pyconsul.types.config_entry_kinds import KINDS
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.mesh import PERMISSIVE

_LIST_INDEX = re.compile(r"\[[0-9]+\]")


def check_newer_fields(server: Context, entry: ConfigEntry) -> None:
    """Validate the fields of ``entry`` that were added after Consul 1.10.

    Raise ``ConsulError`` if the write gives an unsupported field a new value, or turns
    on permissive mTLS although the ``mesh`` entry does not allow it.
    """
    stored = _stored_fields(server, entry.kind, entry.name)
    newer = list(newer_fields(KINDS[entry.kind], entry.fields))
    _check_supported(newer, list(newer_fields(KINDS[entry.kind], stored)))
    if entry.fields.get("MutualTLSMode") == PERMISSIVE != stored.get("MutualTLSMode"):
        mesh = _stored_fields(server, "mesh", "mesh")
        if not mesh.get("AllowEnablingPermissiveMutualTLS"):
            raise ConsulError(
                "cannot set MutualTLSMode=permissive: first set "
                "AllowEnablingPermissiveMutualTLS = true in the mesh config entry"
            )


def _stored_fields(server: Context, kind: str, name: str) -> Plain:
    row = server.state.config_entry(kind, name).value
    return {} if row is None else row.record.fields


def _check_supported(wanted: list[NewerField], stored: list[NewerField]) -> None:
    kept = [_comparable(one) for one in stored if not one.has_effect]
    for one in wanted:
        if one.definition is None or one.has_effect:
            continue
        if _comparable(one) not in kept:
            raise BadRequestError(
                f"Bad request: cannot set {one.path}: pyconsul does not support "
                f"{one.definition.unsupported}; remove the field"
            )
        kept.remove(_comparable(one))


def _comparable(field: NewerField) -> tuple[str, object]:
    """Return a config entry field's path and value in a form that can be compared.

    The caller compares a stored field with the same field in a new write. List indexes
    are removed from the path, because the write might reorder list items. Zero values
    are removed from the value, because clients omit them.
    """
    return _LIST_INDEX.sub("", field.path), _without_zero_values(field.value)


def _without_zero_values(value: object) -> object:
    if isinstance(value, list):
        return [_without_zero_values(item) for item in cast("list[object]", value)]
    if isinstance(value, dict):
        return {
            name: _without_zero_values(member)
            for name, member in cast(Plain, value).items()
            if not is_zero(member)
        }
    return value
