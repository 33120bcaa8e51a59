"""Decode the free-form ``Arguments`` of an extension into a struct.

As in the rest of a config entry, keys ignore case and underscores, and an HCL block
arrives as a list of maps.
"""

from __future__ import annotations

import contextlib
import re
from typing import Any, cast

import msgspec

from pyconsul.entry_kinds.malformed import maps_in
from pyconsul.entry_kinds.proxies import UINT32_MAX
from pyconsul.types.durations import DurationError, parse_duration
from pyconsul.types.wire_fields import Field, Plain, wire_fields

_DURATION_MAX = (1 << 63) - 1
_NOT_UTF8 = re.compile(r"[\ud800-\udfff]")
_EXPECTED = {
    "str": "a string",
    "bool": "true or false",
    "int": f"a number from 0 to {UINT32_MAX}",
    "duration": 'a duration, such as "1s"',
}


def decode[S: msgspec.Struct](struct: type[S], given: Any, unknown: list[str]) -> S:
    """Return the arguments as a struct; raises ``ValueError`` for an invalid value.

    The paths of unknown keys are appended to ``unknown``.
    """
    fields = _struct(wire_fields(struct), given or {}, "", unknown)
    try:
        return msgspec.convert(fields, struct)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def plain_key(key: object) -> str:
    """Return a key in lower case and without underscores."""
    return str(key).lower().replace("_", "")


def merged_blocks(value: Any) -> Any:
    """Return a list of maps as one map, and any other value unchanged."""
    blocks = maps_in(value)
    if blocks and len(blocks) == len(value):
        return {key: item for block in blocks for key, item in block.items()}
    return value


def _map(value: Any, where: str) -> Plain:
    if not isinstance(merged := merged_blocks(value), dict):
        raise ValueError(f"{where or 'Arguments'} must be a map")
    return cast(Plain, merged)


def _struct(
    fields: tuple[Field, ...], given: Any, where: str, unknown: list[str]
) -> Plain:
    known = {plain_key(field.name): field for field in fields}
    result: Plain = {}
    for key, value in _map(given, where).items():
        field = known.get(plain_key(key))
        path = f"{where}.{field.name if field else key}".removeprefix(".")
        if field is None:
            unknown += [path] if value else []
        elif field.form == "list" and value is not None:
            items = cast("list[Any]", value) if isinstance(value, list) else [value]
            result[field.name] = [
                _item(field, item, f"{path}[{at}]", unknown)
                for at, item in enumerate(items)
            ]
        elif field.form == "map" and value is not None:
            result[field.name] = {
                name: _item(field, item, f"{path}.{name}", unknown)
                for name, item in _map(value, path).items()
            }
        elif value is not None:
            result[field.name] = _item(field, value, path, unknown)
    return result


def _item(field: Field, value: Any, where: str, unknown: list[str]) -> Any:
    if isinstance(field.of, tuple):
        return _struct(field.of, value or {}, where, unknown)
    if field.of == "any":
        return value
    if (result := scalar(field.of, value)) is None:
        raise ValueError(f"{where} must be {_EXPECTED[field.of]}")
    return result


def scalar(of: str, value: Any) -> Any:
    """Return a ``str``, ``bool``, ``int`` or ``duration``, or ``None`` if invalid."""
    if of == "str":
        return value if isinstance(value, str) and not _NOT_UTF8.search(value) else None
    if of == "bool":
        truths = {"true": True, "false": False}
        return truths.get(str(value).lower()) if isinstance(value, str | bool) else None
    if isinstance(value, str):
        with contextlib.suppress(ValueError, DurationError):
            value = parse_duration(value) if of == "duration" else int(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    most = _DURATION_MAX if of == "duration" else UINT32_MAX
    return int(value) if 0 <= value <= most and value == int(value) else None


def check_choice(path: str, value: str, *choices: str) -> None:
    """Raise ``ValueError`` unless the argument at ``path`` is one of the choices."""
    if value not in choices:
        listed = " or ".join(f'"{choice}"' for choice in choices if choice)
        raise ValueError(f'{path} must be {listed}, not "{value}"')
