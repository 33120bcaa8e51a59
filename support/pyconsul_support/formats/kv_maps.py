"""Flatten nested JSON or YAML maps into KV pairs; each nested map is a key prefix.

Numbers and booleans keep their source text at every depth, so 1.10 does not become 1.1,
nor 0123 become 83.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, NoReturn, cast

if TYPE_CHECKING:
    from yaml.events import ScalarEvent

DEPTH_MAX = 200
_JSON_LITERAL = re.compile(
    r"true|false|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
)
_JSON_TOKEN = re.compile(r'("(?:[^"\\]|\\.)*")(\s*:)?|[{}]|NaN|-?Infinity')
_encode = json.JSONEncoder(ensure_ascii=False).encode


class SourceScalar:
    """A non-string JSON or YAML scalar, together with its original text."""

    __slots__ = ("text", "value")

    def __init__(self, text: str, value: object) -> None:
        self.text = text
        self.value = value


def source_scalar(event: ScalarEvent) -> object:
    """Convert a YAML scalar to a Python value, and keep its source text.

    A string or null is returned directly. Any other value, such as the number ``1.10``,
    is returned as a ``SourceScalar`` that holds both the value and the text.
    """
    from .yaml_load import scalar

    value = scalar(event)
    if value is None or isinstance(value, str):
        return value
    return SourceScalar(event.value, value)


def flatten_keys(value: object, key: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield a nested map as ``(key, value)`` pairs, joining keys with slashes.

    ``key`` is the prefix of all keys. A list is encoded as one JSON value.
    """
    if isinstance(value, dict):
        for name, inner in cast("dict[str, object]", value).items():
            yield from flatten_keys(inner, f"{key}/{name}" if key else name)
        return
    if isinstance(value, str):
        text = value
    elif isinstance(value, SourceScalar):
        text = value.text
    elif value is None:
        text = ""
    else:
        text = _as_json(value)
    yield key, text.encode("utf-8", "surrogateescape")


def _as_json(value: object) -> str:
    """Encode a value as JSON. A spelling that JSON lacks, such as NO, is a string."""
    if isinstance(value, SourceScalar):
        return (
            value.text if _JSON_LITERAL.fullmatch(value.text) else _encode(value.text)
        )
    if isinstance(value, list):
        return f"[{', '.join(map(_as_json, cast('list[object]', value)))}]"
    if isinstance(value, dict):
        items = cast("dict[str, object]", value).items()
        members = (f"{_encode(name)}: {_as_json(inner)}" for name, inner in items)
        return f"{{{', '.join(members)}}}"
    return _encode(value)


def plain(value: object) -> object:
    """Recursively replace ``SourceScalar`` wrappers with their parsed values."""
    if isinstance(value, SourceScalar):
        return value.value
    if isinstance(value, dict):
        items = cast("dict[str, object]", value).items()
        return {name: plain(inner) for name, inner in items}
    if isinstance(value, list):
        return [plain(inner) for inner in cast("list[object]", value)]
    return value


def parse_yaml_map(text: str) -> object:
    """Parse YAML for ``flatten_keys``; return ``None`` if it has no data.

    Raises ValueError, with the line, if any part of the text would be lost.
    """
    from .yaml_load import parse_yaml

    return parse_yaml(text, source_scalar, strict=True)


class _AmbiguousJsonError(Exception):
    """Python's parser accepts the text, but a key is repeated or a value is NaN."""


def parse_json_map(text: str) -> object:
    """Parse JSON for ``flatten_keys``; raise ValueError, with the line."""
    try:
        document = json.loads(
            text,
            object_pairs_hook=_json_object,
            parse_int=_json_number,
            parse_float=_json_number,
            parse_constant=_json_constant,
        )
    except json.JSONDecodeError as error:
        reason = error.msg.removesuffix(" at").removesuffix(" starting")
        reason = reason[0].lower() + reason[1:]
        if text.startswith(("//", "/*"), error.pos):
            reason = "JSON has no comments"
        elif text.startswith("```", error.pos):
            reason += "; remove the Markdown code fence"
        raise ValueError(f"line {error.lineno}: {reason}") from None
    except _AmbiguousJsonError:
        raise ValueError(_locate_ambiguity(text)) from None
    except RecursionError:
        raise ValueError("nested too deeply") from None
    _check_depth(document)
    return document


def _check_depth(document: object) -> None:
    """Reject what Python's parser accepts but ``flatten_keys`` cannot recurse into."""
    level = [document]
    for _ in range(DEPTH_MAX):
        below: list[object] = []
        for value in level:
            if isinstance(value, dict):
                below += cast("dict[str, object]", value).values()
            elif isinstance(value, list):
                below += cast("list[object]", value)
        if not (level := below):
            return
    raise ValueError("nested too deeply")


def _json_object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise _AmbiguousJsonError
    return members


def _json_number(text: str) -> SourceScalar:
    return SourceScalar(text, json.loads(text))


def _json_constant(_: str) -> NoReturn:
    raise _AmbiguousJsonError


def _locate_ambiguity(text: str) -> str:
    """Return the error message with its line, which the parser's hooks do not get."""
    objects: list[set[str]] = []
    for token in _JSON_TOKEN.finditer(text):
        reason = ""
        if token[0] == "{":
            objects.append(set())
        elif token[0] == "}":
            objects.pop()
        elif token[1] is None:
            reason = f"{token[0]} is not a JSON value"
        elif token[2]:
            name = json.loads(token[1])
            if name in objects[-1]:
                reason = f"key {token[1]} already set in map"
            objects[-1].add(name)
        if reason:
            line = text.count("\n", 0, token.start()) + 1
            return f"line {line}: {reason}"
    raise AssertionError("the parser and the scan disagree")
