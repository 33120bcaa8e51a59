"""Parse KV import files: ``kv export`` output or a plain map, in JSON or YAML."""

from __future__ import annotations

import json
from collections.abc import Collection
from difflib import get_close_matches
from typing import NamedTuple, cast

from pyconsul.config.json_text import JsonTextError, loads
from pyconsul.types.durations import TTL_MAX, TTL_MIN
from pyconsul_support.formats.durations import parse_duration
from pyconsul_support.formats.gobase64 import decode
from pyconsul_support.formats.kv_maps import (
    SourceScalar,
    flatten_keys,
    parse_json_map,
    parse_yaml_map,
)
from pyconsul_support.system.text_file import decoded

_FLAGS_END = 1 << 64
_FIELDS = frozenset(("key", "value", "flags", "ttl"))
_METADATA = frozenset((
    *("namespace", "partition", "session", "expiresat"),
    *("createindex", "modifyindex", "lockindex"),
))  # fmt: skip
"""The other fields of Consul's exports and of the KV API's responses."""


class Entry(NamedTuple):
    """A KV entry to import."""

    key: str
    flags: int
    value: bytes
    ttl: str = ""


def entries(data: bytes) -> list[Entry]:
    """Return the KV entries in a file; raise ``ValueError`` if it is invalid."""
    try:
        text = decoded(data)
        if not text.strip():  # The message begins like Consul's.
            raise ValueError(
                "unexpected end of JSON input: the data is empty; check the command "
                "that has written it, or use [] for no keys"
            )
        given = _parse(text)
    except ValueError as error:
        raise _unmarshal_error(str(error)) from None
    if given is None:
        return []
    if given and isinstance(given, dict):
        values: dict[str, bytes] = {}
        for key, value in flatten_keys(cast("object", given)):
            if key in values:
                raise _unmarshal_error(f'key "{key}" is set twice')
            values[key] = value
        return [Entry(key, 0, value) for key, value in values.items()]
    if isinstance(given, list):
        return [_entry(item) for item in cast("list[object]", given)]
    raise _unmarshal_error("expected a list of entries or a map of keys")


def _unmarshal_error(why: str) -> ValueError:
    return ValueError(f"Cannot unmarshal data: {why}")


def _parse(text: str) -> object:
    """Parse a JSON or YAML document.

    Scalars such as numbers become ``SourceScalar`` objects, which preserve their
    original spelling.
    """
    try:
        parsed = loads(text, number=lambda word: SourceScalar(word, json.loads(word)))
    except JsonTextError:
        if text.lstrip()[:1] in ("{", "["):
            raise
        parsed = _parse_yaml(text)
        if parsed is None:
            return {}
        if not isinstance(parsed, (dict, list)):
            raise
        return cast("object", parsed)
    # An export is read as Consul reads it, but a map must not repeat a key.
    return parse_json_map(text) if isinstance(parsed, dict) else parsed


def _parse_yaml(text: str) -> object:
    try:
        return parse_yaml_map(text)
    except ValueError:
        if not (rest := text.lstrip()).startswith(("//", "/*")):
            raise
        line = text.count("\n", 0, len(text) - len(rest)) + 1
        raise ValueError(f"line {line}: JSON has no comments") from None


def _entry(item: object) -> Entry:
    """Parse one entry of ``kv export`` output, whose value is base64-encoded."""
    if not isinstance(item, dict):
        raise _unmarshal_error("an entry is not an object")
    fields = {
        str(name).lower(): value
        for name, value in cast("dict[object, object]", item).items()
    }
    key, value = fields.get("key") or "", fields.get("value") or ""
    number = fields.get("flags") or 0
    if isinstance(number, SourceScalar):
        number = number.value
    if not isinstance(key, str) or not isinstance(value, str):
        raise _unmarshal_error("key and value must be strings")
    if type(number) is not int or not 0 <= number < _FLAGS_END:
        raise _unmarshal_error("flags must be an unsigned 64-bit integer")
    ttl = fields.get("ttl", "")
    if not isinstance(ttl, str) or (ttl and not _is_duration(ttl)):
        raise _unmarshal_error(
            f'the ttl of key {key} must be a duration from 1s to 87600h, such as "30m"'
        )
    _reject_misspelled(key, fields)
    for scope in ("namespace", "partition"):
        if fields.get(scope) not in (None, "", "default"):
            raise ValueError(
                f"Cannot import key {key}: {scope}s are not supported; remove its "
                f'"{scope}" field to write it to the default {scope}'
            )
    try:
        return Entry(key, number, decode(value), ttl)
    except ValueError as error:
        text = f"Error base 64 decoding value for key {key}: {error}"
        raise ValueError(text) from None


def _reject_misspelled(key: str, names: Collection[str]) -> None:
    """Reject an unknown field that probably stands for a missing one."""
    missing = _FIELDS.difference(names)
    for name in sorted(set(names) - _FIELDS - _METADATA):
        if meant := get_close_matches(name, missing) or sorted(
            missing & {"key", "value"}
        ):
            raise _unmarshal_error(
                f'entry "{key}" has the unknown field "{name}" and no "{meant[0]}"'
            )


def _is_duration(text: str) -> bool:
    try:
        return TTL_MIN <= parse_duration(text, days=True) <= TTL_MAX
    except ValueError:
        return False
