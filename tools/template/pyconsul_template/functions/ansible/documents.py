"""Ansible's filters for JSON and YAML, which follow Python's libraries and not Go's."""

from __future__ import annotations

import json
from collections.abc import Iterable
from datetime import date, datetime
from typing import Any, cast

import msgspec
import yaml
from jinja2 import Undefined

from pyconsul_support.formats.yaml_load import DEPTH_MAX, NODES_MAX, hint_for
from pyconsul_template.functions.helpers import parse_json

INDENT_MAX = 16
_yaml: Any = yaml
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_DUMPER = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
_ANSIBLE_OPTIONS = ("preprocess_unsafe", "vault_to_text")
"""Options for types that exist only in Ansible."""


def _plain(value: object) -> Any:
    if isinstance(value, Undefined):
        return str(value)
    if isinstance(value, str):
        return "".join(value)  # A subclass, such as Markup.
    return list(cast("Iterable[Any]", value))


def from_json(value: Any) -> Any:
    """Parse JSON; an empty string gives an empty map."""
    return parse_json(str(value))


fromjson = from_json


def to_json(value: Any, **options: Any) -> str:
    """Encode a value with the options of ``json.dumps``."""
    if not 0 <= (indent := options.get("indent") or 0) <= INDENT_MAX:
        raise ValueError(f"indent {indent} is not between 0 and {INDENT_MAX}")
    for name in _ANSIBLE_OPTIONS:
        options.pop(name, None)
    plain = msgspec.to_builtins(value, str_keys=True, enc_hook=_plain)
    return json.dumps(plain, **options)


def to_nice_json(
    value: Any, indent: int = 4, sort_keys: bool = True, **options: Any
) -> str:
    """Return indented JSON."""
    return to_json(value, indent=indent, sort_keys=sort_keys, **options)


def to_yaml(value: Any, **options: Any) -> str:
    """Encode a value with the options of PyYAML's ``dump``."""
    plain = msgspec.to_builtins(value, builtin_types=(date, datetime), enc_hook=_plain)
    options = {"allow_unicode": True, "default_flow_style": None} | options
    return _yaml.dump(plain, None, _DUMPER, **options)


def to_nice_yaml(value: Any, indent: int = 4, **options: Any) -> str:
    """Return YAML in block style."""
    return to_yaml(value, indent=indent, **{"default_flow_style": False} | options)


def from_yaml_all(value: Any) -> Any:
    """Parse all documents of a YAML text. Other values are returned unchanged."""
    if not isinstance(value, str):
        return value
    try:
        _check_size(str(value))
        return list(_yaml.load_all(str(value), _LOADER))
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        error.problem = f"{error.problem}{hint_for(value, line)}"
        raise


def from_yaml(value: Any) -> Any:
    """Parse the first document of a YAML text."""
    return next(iter(from_yaml_all(value)), None) if isinstance(value, str) else value


def _check_size(text: str) -> None:
    """Reject deep nesting, and aliases that expand to too many values."""
    count = 0
    sizes: dict[str | None, int] = {}
    starts: list[tuple[str | None, int]] = []
    for event in _yaml.parse(text, _LOADER):
        anchor = getattr(event, "anchor", None)
        if isinstance(event, yaml.CollectionStartEvent):
            starts.append((anchor, count))
            sizes[anchor] = NODES_MAX  # An alias inside its own anchor is infinite.
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, start = starts.pop()
            sizes[anchor] = count - start
            continue
        count += sizes.get(anchor, 1) if isinstance(event, yaml.AliasEvent) else 1
        if len(starts) > DEPTH_MAX:
            raise ValueError(f"nested deeper than {DEPTH_MAX}")
        if count > NODES_MAX:
            raise ValueError(f"over {NODES_MAX} values")
