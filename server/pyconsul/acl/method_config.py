"""Decode the ``Config`` map of an auth method into a typed struct."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from pyconsul.types.errors import ConsulError


def read[T: msgspec.Struct](given: Mapping[str, Any] | None, kind: type[T]) -> T:
    """Decode an auth method's ``Config`` map into the struct type ``kind``.

    As in Consul, field names are case-insensitive, and a string is accepted in place of
    a one-element list, a number or a boolean. Auth methods that were created in Consul
    might depend on these rules. Raises ``ConsulError`` if the map is invalid.
    """
    fields = {info.encode_name.lower(): info for info in msgspec.structs.fields(kind)}
    known: dict[str, Any] = {}
    for name, value in (given or {}).items():
        field = fields.get(name.lower())
        if field is None:
            raise ConsulError(f"error decoding config: '' has invalid keys: {name}")
        if value:
            is_scalar = field.type == list[str] and isinstance(value, str)
            known[field.encode_name] = [value] if is_scalar else value
    try:
        return msgspec.convert(known, kind, strict=False)
    except msgspec.ValidationError as error:
        raise ConsulError(f"error decoding config: {error}") from None
