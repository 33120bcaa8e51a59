"""Validate a parsed configuration file against the schema and normalize its keys.

Keys are matched case-insensitively. Unknown keys and wrong types are rejected with
Consul's error messages, which include the path of the field.
"""

from __future__ import annotations

import re
from typing import Any, cast

from pyconsul.config.key_hints import suggest_key
from pyconsul.config.key_types import (
    SUPPORTED,
    ListOf,
    MapOf,
    Obj,
    Opaque,
    Scalar,
    Spec,
)
from pyconsul.config.schema import SCHEMA
from pyconsul.types.errors import ConfigError, multi_error
from pyconsul_support.redaction import HIDDEN
from pyconsul_support.secrecy import Secrecy, quote_in_error
from pyconsul_support.secret_values import is_secret_setting, quotable
from pyconsul_support.system.secret_sources import (
    SecretReader,
    find_reference,
    is_path_setting,
)

_MAX_HINTS = 10
"""The number of unknown keys that get a suggestion. Each takes milliseconds."""


def decode(
    raw: Any, source: str, kind: str = "json", secrets: SecretReader | None = None
) -> dict[str, Any]:
    """Return ``raw`` with canonical keys; raise ``ConfigError`` if it is invalid.

    ``source`` is the file name to show in errors. ``kind`` is the file's format
    (``json`` or ``hcl``), which determines the type names in errors. ``secrets``
    reads the strings that are given as references to a variable or a file.
    """
    if raw is None:
        return {}
    decoder = _Decoder(kind == "hcl", secrets or SecretReader())
    value = decoder.value(raw, SCHEMA, "")
    if decoder.problems:
        count = len(decoder.problems)
        lines = "\n".join("* " + text for text in decoder.problems)
        raise ConfigError(
            f"failed to parse {source}: {count} error(s) decoding:\n\n{lines}"
        )
    if decoder.unknown:
        problems = [f"invalid config key {key}" for key in decoder.unknown]
        raise ConfigError(f"failed to parse {source}: {multi_error(problems)}")
    return cast("dict[str, Any]", value)


class _Decoder:
    def __init__(self, hcl: bool, secrets: SecretReader) -> None:
        self._secrets = secrets
        self._hcl = hcl
        self.problems: list[str] = []
        self.unknown: list[str] = []

    def value(self, raw: Any, spec: Spec, path: str) -> Any:
        match spec:
            case Opaque():
                if spec.has_secrets:
                    raw = self._with_secrets(raw, path)
                block = _unwrap_blocks(raw) if self._hcl else raw
                return self._block(block, path) if spec.support is SUPPORTED else block
            case Scalar(name):
                if name == "string" and (reference := find_reference(raw)):
                    return self._with_secrets(reference, path)
                return self._scalar(raw, spec, path)
            case ListOf(item):
                return [
                    self.value(element, item, f"{path}[{at}]")
                    for at, element in enumerate(self._list(raw, path))
                    if element is not None
                ]
            case MapOf(item):
                # Labelled blocks, such as `sink "name" { ... }`, can be repeated.
                read = self._block if isinstance(item, Obj) else self._mapping
                return {
                    key: self.value(element, item, f"{path}[{key}]")
                    for key, element in read(raw, path).items()
                    if element is not None
                }
            case Obj():
                return self._object(raw, spec, path)

    def _with_secrets(self, raw: Any, path: str) -> Any:
        try:
            return self._secrets.read_all(raw, as_path=is_path_setting(path))
        except ValueError as error:
            self.problems.append(f"'{path}': {error}")
            return {}

    def _object(self, raw: Any, spec: Obj, path: str) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key, item in self._mapping(raw, path).items():
            lower = key.lower()
            name = spec.aliases.get(lower, lower)
            inner = spec.fields.get(name)
            if inner is None:
                self._reject_key(key, spec, path)
            elif item is not None:
                here = f"{path}.{name}" if path else name
                result[name] = self.value(item, inner, here)
        return result

    def _reject_key(self, key: str, spec: Obj, path: str) -> None:
        hint = suggest_key(key, spec) if len(self.unknown) < _MAX_HINTS else ""
        key = quotable(key)
        self.unknown.append((f"{path}.{key}" if path else key) + hint)

    def _block(self, raw: Any, path: str) -> dict[str, Any]:
        """Return a free-form configuration object, merging repeated HCL blocks."""
        merged: dict[str, Any] = {}
        for part in cast("list[Any]", raw) if isinstance(raw, list) else [raw]:
            merged |= self._mapping(part, path)
        return merged

    def _list(self, raw: Any, path: str) -> list[Any]:
        if isinstance(raw, list):
            return cast("list[Any]", raw)
        got = "map" if isinstance(raw, dict) else self._type(raw)
        self.problems.append(
            f"'{path}': source data must be an array or slice, got {got}"
        )
        return []

    def _mapping(self, raw: Any, path: str) -> dict[str, Any]:
        if isinstance(raw, list) and len(cast("list[Any]", raw)) == 1:
            raw = cast("list[Any]", raw)[0]  # An HCL block parses as a one-item list.
        if isinstance(raw, dict):
            return cast("dict[str, Any]", raw)
        got = "slice" if isinstance(raw, list) else self._type(raw)
        self.problems.append(f"'{path}' expected a map, got '{got}'")
        return {}

    def _scalar(self, raw: Any, spec: Scalar, path: str) -> Any:
        name = spec.name
        whole = isinstance(raw, int) and not isinstance(raw, bool)
        real = isinstance(raw, float)
        if name == "string" and isinstance(raw, str):
            return raw
        if name == "bool" and isinstance(raw, bool):
            return raw
        if name == "int" and (whole or (real and float(raw).is_integer())):
            return int(raw)
        if name == "float64" and (whole or real):
            return float(raw)
        # The key of a free-form map, as in ``meta[password]``, is not in the schema.
        entry = re.findall(r"\[([^][]*)]$", path) if name == "string" else []
        shown = _go_format(raw, spec.secrecy, entry)
        self.problems.append(
            f"'{path}' expected type '{name}', got unconvertible type "
            f"'{self._type(raw)}', value: '{shown}'"
        )
        return None

    def _type(self, raw: object) -> str:
        """Return the Go type name that Consul reports for a parsed value."""
        if isinstance(raw, bool):
            return "bool"
        if isinstance(raw, str):
            return "string"
        if isinstance(raw, int):
            return "int" if self._hcl else "float64"
        if isinstance(raw, float):
            return "float64"
        if isinstance(raw, dict):
            return "map[string]interface {}"
        if self._hcl and isinstance(raw, list):
            items = cast("list[Any]", raw)
            if items and all(isinstance(item, dict) for item in items):
                return "[]map[string]interface {}"
        return "[]interface {}"


def _go_format(raw: Any, secrecy: Secrecy, keys: list[str]) -> str:
    """Format a value as Go's ``%v`` does, without secrets.

    ``keys`` leads to the value, and has only the keys that the schema does not know.
    """
    if isinstance(raw, bool):
        return "true" if raw else "false"
    if secrecy is Secrecy.SECRET or is_secret_setting(keys):
        return HIDDEN
    if isinstance(raw, float):
        return quote_in_error(f"{raw:g}", secrecy)
    if isinstance(raw, list):
        items = (_go_format(item, secrecy, keys) for item in cast("list[Any]", raw))
        return "[" + " ".join(items) + "]"
    if isinstance(raw, dict):
        given = cast("dict[str, Any]", raw)
        pairs = (
            f"{quotable(key)}:{_go_format(given[key], secrecy, [*keys, key])}"
            for key in sorted(given)
        )
        return "map[" + " ".join(pairs) + "]"
    return "<nil>" if raw is None else quote_in_error(str(raw), secrecy)


def _unwrap_blocks(raw: Any) -> Any:
    if isinstance(raw, list):
        items = cast("list[Any]", raw)
        if len(items) == 1 and isinstance(items[0], dict):
            return _unwrap_blocks(items[0])
        return [_unwrap_blocks(item) for item in items]
    if isinstance(raw, dict):
        return {
            key: _unwrap_blocks(item)
            for key, item in cast("dict[str, Any]", raw).items()
        }
    return raw
