"""Read YAML as Go's ``yaml.v2`` does, using PyYAML's event parser.

This module determines the type of each scalar itself, because the Go and Python
libraries parse numbers differently. YAML tags can produce only plain data, never
arbitrary objects. Each use of an alias counts toward the size limit, because a few
lines of aliases can expand to a billion values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, cast

import yaml
from yaml.events import (
    AliasEvent,
    DocumentStartEvent,
    MappingEndEvent,
    NodeEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
)

from pyconsul_support.formats.gobase64 import decode_leniently

from ..secret_values import quotable

DEPTH_MAX = 60
NODES_MAX = 1_000_000
_INT = re.compile(r"[-+]?(?:0|[1-9][0-9_]*|0x[0-9a-fA-F_]+|0o?[0-7_]+|0b[01_]+)")
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9][0-9_]*(?:\.[0-9_]*)?)(?:[eE][-+]?[0-9]+)?")
_TRUE = ("true", "True", "TRUE", "yes", "Yes", "YES", "on", "On", "ON")
_FALSE = ("false", "False", "FALSE", "no", "No", "NO", "off", "Off", "OFF")
_WORDS: dict[str, Any] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), None),
    **dict.fromkeys(_TRUE, True),
    **dict.fromkeys(_FALSE, False),
    **dict.fromkeys((".inf", ".Inf", "+.inf"), float("inf")),
    **dict.fromkeys(("-.inf", "-.Inf"), float("-inf")),
    **dict.fromkeys((".nan", ".NaN"), float("nan")),
}
_TAG = "tag:yaml.org,2002:"
_TYPES: dict[str, Any] = {
    "null": type(None),
    "bool": bool,
    "int": int,
    "float": (int, float),
}


class YamlError(ValueError):
    """The text is not valid YAML; the message matches Go's and gives the line."""


def parse_yaml(
    text: str, read: Callable[[ScalarEvent], Any] | None = None, *, strict: bool = False
) -> Any:
    """Parse the first document of a YAML text; an empty document gives ``{}``.

    ``read`` is an optional function that converts each YAML scalar to a Python value,
    and replaces the default conversion. Raises YamlError if the text is invalid.

    ``strict`` rejects what would be dropped, namely additional documents and custom
    tags, and returns ``None`` for an empty document.
    """
    try:
        reader = _Reader(text, read or scalar, allows_tags=not strict)
        value = reader.document()
        if strict:
            reader.expect_end()
    except yaml.MarkedYAMLError as error:
        failure = _error(error.problem_mark or error.context_mark, error.problem)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        failure = YamlError(f"yaml: line {line}: {error.reason}")
    except UnicodeEncodeError as error:
        line = text.count("\n", 0, error.start) + 1
        failure = YamlError(f"yaml: line {line}: invalid Unicode character")
    except YamlError as error:
        failure = error
    else:
        return {} if value is None and not strict else value
    line = int(str(failure).removeprefix("yaml: line ").partition(":")[0])
    raise YamlError(f"{failure}{hint_for(text, line)}")


def hint_for(text: str, number: int) -> str:
    """Return the end of the message for an error in the line ``number``, or ``""``."""
    line = "".join(text.split("\n")[number - 1 : number])
    if line.lstrip(" ").startswith("\t"):
        return "; indent with spaces instead of tabs"
    if line.startswith("```"):
        return "; remove the Markdown code fence"
    if "\xa0" in text:
        number = text.count("\n", 0, text.index("\xa0")) + 1
        return f"; line {number} has a non-breaking space"
    return ""


def _error(mark: Any, what: str | None) -> YamlError:
    return YamlError(f"yaml: line {mark.line + 1 if mark else 1}: {what}")


class _Reader:
    """Builds Python values from the parser events of one YAML document."""

    def __init__(
        self, text: str, read: Callable[[ScalarEvent], Any], *, allows_tags: bool
    ) -> None:
        self._scalar = read
        self._allows_tags = allows_tags
        # Without libyaml, fall back to PyYAML's slower pure-Python parser.
        loader = getattr(yaml, "CLoader", yaml.SafeLoader)
        self._events: Iterator[Any] = cast("Any", yaml).parse(text, loader)
        self._anchors: dict[str, tuple[Any, int, int]] = {}
        """Each anchor's value, node count and nesting depth."""
        self._keys: list[str] = []
        self._nodes = 0
        self._deepest = 0

    def document(self) -> Any:
        for event in self._events:
            if isinstance(event, DocumentStartEvent):
                return self._node(next(self._events), 0)
        return None

    def expect_end(self) -> None:
        for event in self._events:
            # A final "---" starts an empty document, which loses nothing.
            if isinstance(event, NodeEvent) and getattr(event, "value", True):
                what = (
                    "only one document is allowed; move each document to its own file, "
                    "or remove the --- line to join them"
                )
                raise _error(event.start_mark, what)

    def _count(self, event: Any, nodes: int, depth: int) -> None:
        self._nodes += nodes
        self._deepest = max(self._deepest, depth)
        if depth > DEPTH_MAX:
            raise _error(event.start_mark, f"nested deeper than {DEPTH_MAX}")
        if self._nodes > NODES_MAX:
            raise _error(event.start_mark, f"over {NODES_MAX} values")

    def _node(self, event: Any, depth: int) -> Any:
        if isinstance(event, AliasEvent):
            if event.anchor not in self._anchors:
                anchor = quotable(event.anchor or "", self._keys)
                what = f"unknown anchor '{anchor}' referenced"
                raise _error(event.start_mark, what)
            value, nodes, levels = self._anchors[event.anchor]
            self._count(event, nodes, depth + levels)
            return value
        if not self._allows_tags and (event.tag or "").startswith("!"):
            # The parser would drop !include, or the start of the text "!secret word".
            raise _error(event.start_mark, "tags are not supported; quote the value")
        before, deepest = self._nodes, self._deepest
        self._deepest = depth
        self._count(event, 1, depth)
        if isinstance(event, ScalarEvent):
            value = self._convert(event)
        elif isinstance(event, SequenceStartEvent):
            value = self._list(depth + 1)
        else:
            value = self._map(depth + 1)
        if event.anchor:
            levels = self._deepest - depth
            self._anchors[event.anchor] = value, self._nodes - before, levels
        self._deepest = max(self._deepest, deepest)
        return value

    def _convert(self, event: Any) -> Any:
        try:
            return self._scalar(event)
        except YamlError as error:
            shown = quotable(event.value, self._keys)
            text = str(error).replace(f"`{event.value}`", f"`{shown}`")
            raise YamlError(text) from None

    def _list(self, depth: int) -> list[Any]:
        items: list[Any] = []
        while not isinstance(event := next(self._events), SequenceEndEvent):
            items.append(self._node(event, depth))
        return items

    def _map(self, depth: int) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        merged: list[Any] = []
        while not isinstance(event := next(self._events), MappingEndEvent):
            if not isinstance(event, ScalarEvent):
                raise _error(event.start_mark, "invalid map key: not a scalar")
            key: str = event.value
            self._keys.append(key)
            value = self._node(next(self._events), depth)
            self._keys.pop()
            if key == "<<" and event.implicit[0]:
                merged += value if isinstance(value, list) else [value]
            elif key in mapping:
                raise _error(event.start_mark, f'key "{key}" already set in map')
            else:
                mapping[key] = value
        inherited: dict[str, Any] = {}
        for extra in reversed(merged):
            if not isinstance(extra, dict):
                what = "map merge requires map or sequence of maps as the value"
                raise _error(event.start_mark, what)
            inherited |= cast("dict[str, Any]", extra)
        return inherited | mapping if inherited else mapping


def scalar(event: Any) -> Any:
    """Convert a YAML scalar event to a Python value, honouring its tag."""
    text: str = event.value
    if event.implicit[0]:
        return _plain(text)
    name = (event.tag or "").removeprefix(_TAG)
    if name == "binary":
        try:
            return decode_leniently(text).decode("utf-8", "surrogateescape")
        except ValueError:  # A non-ASCII letter is not a ``binascii.Error``.
            what = "!!binary value contains invalid base64 data"
            raise _error(event.start_mark, what) from None
    if name not in _TYPES:
        return text
    value: Any = _plain(text)
    if not isinstance(value, _TYPES[name]):
        raise _error(event.start_mark, f"cannot decode `{text}` as a !!{name}")
    return float(value) if name == "float" else value


def _plain(text: str) -> Any:
    """Resolve an unquoted scalar to null, a boolean, a number or a string."""
    if text in _WORDS:
        return _WORDS[text]
    if not (text[0].isdigit() or text[0] in "+-."):
        return text
    if len(text) < 40 and _INT.fullmatch(text):
        plain = text.replace("_", "")
        if re.fullmatch(r"[-+]?0[0-7]+", plain):
            return int(plain, 8)
        # A base prefix without digits, such as ``0x_``, is a string.
        return text if plain.lstrip("+-") in ("0x", "0o", "0b") else int(plain, 0)
    if len(text) < 400 and _FLOAT.fullmatch(text):
        return float(text.replace("_", ""))
    return text
