"""Write JSON-like data as YAML in the layout of Go's ``yaml.v2``, using PyYAML.

Go's emitter is derived from libyaml, so the choice of quotes and the line folding are
left to libyaml. This module reproduces what Go decides before it calls its emitter: the
key order, and which strings must be quoted so that they are not read as another type.
"""

from __future__ import annotations

import base64
import functools
import math
import re
from collections.abc import Iterator
from typing import Any, cast

DEPTH_MAX = 100

_OTHER_TYPES = re.compile(
    r"|~|null|Null|NULL|true|True|TRUE|false|False|FALSE|yes|Yes|YES|no|No|NO"
    r"|on|On|ON|off|Off|OFF|y|Y|n|N|[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)"
    r"|[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}"
    r"([Tt ][0-9]{1,2}:[0-9]{1,2}:[0-9]{1,2}(\.[0-9]+)?(Z|[-+][0-9]{2}:[0-9]{2})?)?"
    r"|[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9_]*)?"
)
_NUMBER = re.compile(
    r"[-+]?(0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][01]+"
    r"|(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?)"
)
_BINARY = "tag:yaml.org,2002:binary"


class Ordered(dict[Any, Any]):
    """A dict whose keys ``to_yaml`` writes in their order and with their types."""


def to_yaml(value: Any) -> str:
    """Encode a value as YAML with sorted keys and no trailing newline.

    Raises ``ValueError`` if the data is nested too deeply.
    """
    # Imported late: template engines register this function but rarely call it.
    import yaml
    from yaml import events

    def scalar(value: Any) -> yaml.Event:
        if not isinstance(value, str):
            return events.ScalarEvent(None, None, (True, True), _plain(value))
        if any("\ud800" <= char <= "\udfff" for char in value):
            raw = value.encode("utf-8", "surrogateescape")
            text = base64.b64encode(raw).decode()
            return events.ScalarEvent(None, _BINARY, (False, False), text)
        style = "|" if "\n" in value else '"' if _is_other_type(value) else None
        return events.ScalarEvent(None, None, (True, True), value, style=style)

    def node(value: Any, depth: int) -> Iterator[yaml.Event]:
        if depth > DEPTH_MAX:
            raise ValueError(f"to_yaml: nested deeper than {DEPTH_MAX}")
        if isinstance(value, dict):
            pairs = cast("dict[Any, Any]", value)
            keys = list(pairs)
            if not isinstance(value, Ordered):
                pairs = {str(key): item for key, item in pairs.items()}
                keys = sorted(pairs, key=functools.cmp_to_key(_compared))
            yield events.MappingStartEvent(None, None, True, flow_style=False)
            for key in keys:
                yield scalar(key)
                yield from node(pairs[key], depth + 1)
            yield events.MappingEndEvent()
        elif isinstance(value, list):
            yield events.SequenceStartEvent(None, None, True, flow_style=False)
            for item in cast("list[Any]", value):
                yield from node(item, depth + 1)
            yield events.SequenceEndEvent()
        else:
            yield scalar(value)

    def document() -> Iterator[yaml.Event]:
        yield events.StreamStartEvent()
        yield events.DocumentStartEvent(explicit=False)
        yield from node(value, 0)
        yield events.DocumentEndEvent(explicit=False)
        yield events.StreamEndEvent()

    dumper = getattr(yaml, "CDumper", yaml.SafeDumper)
    text: str = cast("Any", yaml).emit(document(), Dumper=dumper, allow_unicode=True)
    return text.removesuffix("\n...\n").rstrip("\n")


def _plain(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case float() if not math.isfinite(value):
            return ".nan" if math.isnan(value) else ".inf" if value > 0 else "-.inf"
        case _:
            return repr(value)


def _is_other_type(text: str) -> bool:
    """Return whether YAML would read this string, unquoted, as a different type."""
    if _OTHER_TYPES.fullmatch(text):
        return True
    if text[0] not in "+-.0123456789":
        return False
    return _NUMBER.fullmatch(text.replace("_", "")) is not None


def _compared(a: str, b: str) -> int:
    """Compare two map keys in natural order; the result is negative if ``a`` is first.

    Letters sort after other characters, and runs of digits sort by numeric value.
    """
    for at, (left, right) in enumerate(zip(a, b, strict=False)):
        if left == right:
            continue
        if left.isalpha() != right.isalpha():
            return -1 if right.isalpha() else 1
        if left.isalpha():
            return -1 if left < right else 1
        first = second = 0
        if "0" in (left, right):
            # Zeros are significant after a nonzero digit.
            digits = re.search(r"[0-9]*\Z", a[:at])
            if digits is not None and digits[0].strip("0"):
                first = second = 1
        left_number, right_number = _digits(a, at), _digits(b, at)
        first = int(f"{first}{left_number}")
        second = int(f"{second}{right_number}")
        if first != second:
            return -1 if first < second else 1
        if len(left_number) != len(right_number):
            return -1 if len(left_number) < len(right_number) else 1
        return -1 if left < right else 1
    return len(a) - len(b)


def _digits(text: str, at: int) -> str:
    """Return the run of digits at offset ``at``, limited to 1000 digits."""
    match = re.compile(r"[0-9]{0,1000}").match(text, at)
    return match[0] if match else ""
